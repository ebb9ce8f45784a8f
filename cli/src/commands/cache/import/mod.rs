//! `hfcache import`.

mod audience;
mod folders;

use super::managed;
use super::managed::changes::ManagedCache;
use super::readers::ReaderNames;
use super::{CacheOptions, describe_not_moved, for_import, node_with_cache, select, stored};
use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use audience::Audience;
use hfcache_base::seam::views::outside_view;
use hfcache_cache::{
    FoundCache, FoundRepo, FoundTree, ImportOptions, Imported, NotMovedReason, PlainCache, PlainImport,
};
use hfcache_gateway::Importer;
use hfcache_layout::{ImportFor, ReaderList, RepoAt, RepoId};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::units::list;
use std::collections::BTreeMap;

#[derive(Debug, Args)]
#[command(
    after_help = "DIR is a cache with directories like `models--org--name`, one of these, a folder from `hf download --local-dir`, \
    a git clone, any folder with the files of a repository, or a tree of such folders named ORG/NAME. It may be in use, and is not changed. Each file is checked against \
    its hash, if anything tells that; damaged ones are refused and reported, and the exit status is 1. What the cache has already \
    is not copied again, so you can repeat an interrupted import. What the owner of DIR may not read is refused, also for root.\n\n\
    Everybody can read what you import, except folders that are closed unlike their neighbours, and downloads that the Hub keeps \
    closed. Without a gateway, only a card can show that a model is gated, and nothing shows that it is private. The summary \
    and --dry-run say who can read each repository. An import never changes the readers of one that exists.\n\n\
    With a gateway, every user can import what the Hub has published, and a folder becomes the commit of the Hub that has its \
    files. Its path in hub/.by-name keeps these files, through the branch `by-name`.\n\n\
    EXAMPLES:\n  \
    hfcache import ~/.cache/huggingface/hub --dry-run\n  \
    hfcache import /scratch/hub org/name datasets/org/name\n  \
    hfcache import /home/carol/.cache/huggingface/hub lab/model --user carol\n  \
    hfcache import ./checkpoint --as alice/thesis"
)]
pub struct ImportCommand {
    /// The other cache, or a folder
    #[arg(value_name = "DIR")]
    from: PathBuf,
    /// Only these repositories: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// The name of the repository in a folder
    #[arg(long = "as", value_name = "REPO", conflicts_with = "repos")]
    name: Option<RepoAt>,
    /// Move branches that exist in this cache, too
    #[arg(long)]
    update_refs: bool,
    /// The other cache has all files of each revision, also where it has no list of them
    #[arg(long)]
    complete: bool,
    /// Only you and this user may read the new repositories (name or ID)
    #[arg(long, value_name = "USER", group = "readers")]
    user: Option<String>,
    /// Only this group may read them (name or ID)
    #[arg(long, value_name = "GROUP", group = "readers")]
    group: Option<String>,
    /// Everybody may read them, also those that are private or gated elsewhere
    #[arg(long, group = "readers")]
    public: bool,
    /// Only show what would be imported, without checking hashes
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// Each repository, or why it cannot be read.
type Sources = Vec<(RepoId, std::io::Result<FoundRepo>)>;

/// What happened to a repository.
#[derive(Serialize)]
struct ImportedRepo {
    repo: String,
    copied: u64,
    bytes: u64,
    files: u64,
    refs: Vec<String>,
    kept_refs: Vec<String>,
    partial_refs: Vec<String>,
    /// Other branches that have not moved.
    stayed_refs: BTreeMap<String, NotMovedReason>,
    /// Commits of which nobody knows all files.
    unlisted: Vec<String>,
    /// How many files had no hash to check.
    unchecked: u64,
    /// Files that do not belong to the repository.
    skipped: Vec<String>,
    refused: Vec<RefusedFile>,
    /// Who can read it; `null` is everybody.
    readers: Option<ReaderList>,
    /// Why the import stopped.
    error: Option<String>,
    #[serde(skip)]
    notes: Vec<String>,
}

#[derive(Serialize)]
struct RefusedFile {
    commit: String,
    path: String,
    reason: String,
}

impl ImportedRepo {
    fn new(repo: &RepoId, result: std::io::Result<Imported>) -> Self {
        let (done, error) = match result {
            Ok(done) => (done, None),
            Err(e) => (Imported::default(), Some(e.to_string())),
        };
        let refused = done.refused.into_iter();
        let refused =
            refused.map(|file| RefusedFile { commit: file.commit, path: file.path, reason: file.reason });
        Self {
            repo: repo.to_string(),
            copied: done.copied,
            bytes: done.bytes,
            files: done.linked,
            refs: done.refs,
            kept_refs: done.kept_refs,
            partial_refs: done.partial_refs,
            stayed_refs: done.stayed.into_iter().collect(),
            unlisted: done.unlisted,
            unchecked: done.unchecked,
            skipped: done.skipped,
            refused: refused.collect(),
            readers: None,
            error,
            notes: done.notes,
        }
    }

    const fn failed(&self) -> bool {
        self.error.is_some() || !self.refused.is_empty()
    }
}

impl ImportCommand {
    pub fn run(self) -> Result<u8> {
        let to = self.options.open()?;
        let node = managed(&to)?;
        let to = for_import(to, node.as_ref());
        let from = self.from.canonicalize().with_context(|| format!("open {}", self.from.display()))?;
        if outside_view(&from) == to.path() {
            bail!("{} is the cache to import into", from.display());
        }
        let is_published = node.is_some() && from.starts_with(to.path());
        if is_published && from.parent().is_some_and(|dir| dir.ends_with("snapshots")) {
            bail!(
                "{0} is a snapshot of the cache already. To publish it with what you have added, \
                 run `hf upload YOU/NAME {0}`",
                from.display()
            );
        }
        if is_published && outside_view(&from) != from && self.name.is_none() && self.repos.is_empty() {
            bail!("{} is in the cache already; --as ORG/NAME imports it under another name", from.display());
        }
        if let Some(at) = self.repos.iter().chain(&self.name).find(|at| at.revision.is_some()) {
            bail!("{at}: only whole repositories can be imported; leave out @REVISION");
        }
        let mut audience =
            Audience::new(self.chosen_readers()?, node.clone().or_else(|| node_with_cache(to.path())));
        let mut done = Vec::new();
        let mut plans = Vec::new();
        for (id, found) in self.find(&self.from, &to)? {
            let plan = found.and_then(|mut found| {
                let target = to.find(&id)?;
                // Older nodes only know the first question.
                let check = |node: &ManagedCache| match node.ask(&target.id, Action::Check) {
                    Ok(_) => Ok(Importer::Owner),
                    Err(_) => node.ask(&target.id, Action::CheckImport).map(|_| Importer::Guest),
                };
                let importer =
                    node.as_ref().map_or(Ok(Importer::Owner), check).map_err(std::io::Error::other)?;
                if self.complete {
                    found.assume_complete();
                }
                let readers = audience.decide(&mut found, &target, importer)?;
                Ok((PlainImport::plan(found, &target)?, readers))
            });
            plan.map_or_else(|e| done.push(ImportedRepo::new(&id, Err(e))), |plan| plans.push(plan));
        }
        let options = ImportOptions { update_refs: self.update_refs };
        let bar = progress_bar(plans.iter().map(|(plan, _)| plan.bytes()).sum(), "importing")?;
        for (plan, planned) in plans {
            let repo = plan.repo().clone();
            let result =
                if self.dry_run { plan.preview(options) } else { plan.run(options, &|n| bar.inc(n)) };
            let mut imported = ImportedRepo::new(&repo, result);
            let stored = to.repo(repo).readers().ok().flatten().filter(|_| !self.dry_run);
            imported.readers = stored.map_or(planned.list, |readers| readers.list());
            if imported.error.is_none() {
                imported.notes.extend(planned.notes);
            }
            if self.dry_run && planned.is_on_hub {
                // The node would get the lists from there.
                imported.unlisted.clear();
            }
            done.push(imported);
        }
        bar.finish_and_clear();
        if self.options.json {
            print_json(&done)?;
            done.iter().for_each(ImportedRepo::print_notes);
        } else if self.options.quiet {
            done.iter().filter(|repo| repo.error.is_none()).try_for_each(|repo| print(&repo.repo))?;
            done.iter().for_each(ImportedRepo::explain);
        } else {
            self.print_text(&done, &audience)?;
        }
        if done.iter().any(|repo| !repo.refused.is_empty())
            && PlainCache::found_in(&from).is_some()
            && stored::is_in_cluster(&from).unwrap_or(false)
        {
            note(&format!(
                "only the copies on this node may be damaged; `hfcache verify --cache {}` repairs those",
                from.display()
            ));
        }
        Ok(u8::from(done.iter().any(ImportedRepo::failed)))
    }

    fn chosen_readers(&self) -> Result<Option<ImportFor>> {
        Ok(match (&self.user, &self.group) {
            (Some(user), _) => Some(ImportFor::User(Database::Passwd.id(user)?)),
            (_, Some(group)) => Some(ImportFor::Group(Database::Group.id(group)?)),
            _ => self.public.then_some(ImportFor::Everybody),
        })
    }

    /// `None` unless the source is a tree of folders that has the repositories which were named.
    fn find_in_tree(&self, from: &Path) -> Result<Option<Sources>> {
        let tree = if self.name.is_none() { FoundTree::at(from)? } else { None };
        let Some(FoundTree { mut repos, others }) = tree else { return Ok(None) };
        if self.repos.is_empty() {
            for path in others {
                note(&format!(
                    "skipped {}, which does not look like a folder ORG/NAME; --as imports it",
                    path.display()
                ));
            }
        } else {
            if let Some(at) = self.repos.iter().find(|at| repos.iter().all(|(id, _)| *id != at.id)) {
                // A single name has always been taken for that of the whole folder.
                return if self.repos.len() == 1 { Ok(None) } else { bail!("it has no folder {at}") };
            }
            repos.retain(|(id, _)| self.repos.iter().any(|at| at.id == *id));
        }
        let read = |(id, path): (RepoId, PathBuf)| {
            let found = FoundRepo::in_folder(&from.join(&path), Some(id.clone()));
            (id, found.and_then(|mut found| found.keep_readers_in(from, &path).map(|()| found)))
        };
        Ok(Some(repos.into_iter().map(read).collect()))
    }

    fn find(&self, from: &Path, to: &PlainCache) -> Result<Sources> {
        let doing = || format!("read {}", from.display());
        let Some(cache) = PlainCache::found_in(from) else {
            if let Some(all) = self.find_in_tree(from).with_context(doing)? {
                return Ok(all);
            }
            let name = match self.repos.as_slice() {
                [only] => Some(only),
                _ => self.name.as_ref(),
            };
            let found = FoundRepo::in_folder(from, name.map(|at| at.id.clone())).with_context(doing)?;
            return Ok(vec![(found.id.clone(), Ok(found))]);
        };
        if cache.path().canonicalize()? == to.path() {
            bail!("{} is the cache to import into", cache.path().display());
        }
        if self.name.is_some() {
            bail!(
                "{} is a cache; with --as, name the directory of one repository in it",
                cache.path().display()
            );
        }
        for name in if self.repos.is_empty() { cache.others().with_context(doing)? } else { Vec::new() } {
            note(&format!("skipped {name}, which is no repository"));
        }
        let source = FoundCache::new(&cache).with_context(doing)?;
        let mut all = Vec::new();
        for repo in select(&cache, &self.repos)? {
            match source.repo(&repo.id) {
                Ok(found) if found.is_empty() && self.repos.is_empty() => {
                    note(&format!("skipped {}, which has no files", repo.id));
                }
                found => all.push((repo.id, found)),
            }
        }
        if all.is_empty() {
            bail!("there is nothing to import in {}", from.display());
        }
        Ok(all)
    }

    fn print_text(&self, done: &[ImportedRepo], audience: &Audience) -> Result<()> {
        let names = ReaderNames::of(done.iter().map(|repo| &repo.readers));
        for repo in done.iter().filter(|repo| repo.error.is_none()) {
            let copied = match repo.copied {
                0 => "nothing new".into(),
                files => format!("{}, {}", count(files, "new file", "new files"), bytes(repo.bytes)),
            };
            let refs = if repo.refs.is_empty() { String::new() } else { format!("; {}", list(&repo.refs)) };
            let readers = if audience.is_cluster() {
                format!("; for {}", names.some(&repo.readers))
            } else {
                String::new()
            };
            print(escape(&format!("{}  {copied}{refs}{readers}", repo.repo)))?;
        }
        done.iter().for_each(ImportedRepo::explain);
        let good = done.iter().filter(|repo| !repo.failed()).count() as u64;
        let copied = bytes(done.iter().map(|repo| repo.bytes).sum());
        let did = if self.dry_run { "Would import" } else { "Imported" };
        let not = match done.len() as u64 - good {
            0 => String::new(),
            bad => format!(" {} not complete.", count(bad, "repository is", "repositories are")),
        };
        print(format!("{did} {}, {copied}.{not}", count(good, "repository", "repositories")))?;
        let public = done.iter().filter(|repo| repo.error.is_none() && repo.readers.is_none()).count();
        audience.summary(public as u64, self.dry_run).into_iter().try_for_each(print)
    }
}

impl ImportedRepo {
    fn print_notes(&self) {
        self.notes.iter().for_each(|text| note(&format!("{}: {text}", self.repo)));
    }

    /// Says on stderr what was not imported.
    fn explain(&self) {
        self.print_notes();
        if let Some(error) = &self.error {
            note(&format!("{}: {error}", self.repo));
        }
        for file in &self.refused {
            let commit = file.commit.get(..8).unwrap_or(&file.commit);
            note(&format!("refused {}@{commit}  {}: {}", self.repo, file.path, file.reason));
        }
        if !self.skipped.is_empty() {
            note(&format!("{}: skipped what does not belong to it: {}", self.repo, list(&self.skipped)));
        }
        if self.unchecked > 0 {
            let files = count(self.unchecked, "file has", "files have");
            note(&format!("{}: {files} no known hash, so earlier damage was not checked for", self.repo));
        }
        if !self.kept_refs.is_empty() {
            let refs = list(&self.kept_refs);
            note(&format!("{}: {refs} not changed, because it exists; --update-refs moves it", self.repo));
        }
        for (name, reason) in &self.stayed_refs {
            note(&format!("{}: {name} not changed, because {}", self.repo, describe_not_moved(*reason)));
        }
        if !self.unlisted.is_empty() {
            note(&format!(
                "{}: the other cache has no list of files, so without a gateway it may only load offline; if no file is \
                 missing, repeat with --complete",
                self.repo
            ));
        }
        if !self.partial_refs.is_empty() {
            let refs = list(&self.partial_refs);
            note(&format!("{}: {refs} not changed, because files were refused", self.repo));
        }
    }
}
