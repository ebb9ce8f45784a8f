//! `hfcache import`.

mod links;
mod placement;
mod report;
mod session;

use super::managed;
use super::readers::ReaderNames;
use super::{CacheOptions, for_import, node_with_cache, stored};
use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use hfcache_base::seam::views::outside_view;
use hfcache_cache::PlainCache;
use hfcache_layout::{ImportFor, RepoAt, RepoKind};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::units::list;
use placement::{Placer, own_name};
use report::ImportedRepo;
use session::Session;

#[derive(Debug, Args)]
#[command(
    after_help = "DIR is a cache, a folder or a git clone with the files of a repository, or a tree that has these at any depth. \
    It may be in use, and is not changed. Each folder appears with the same files below hub/.by-name. For a tree, the directory `imported` of the \
    mount gets links that have the old paths. If anything of value is left out, the exit status is 1. You can repeat an import: \
    it continues where it was interrupted, and takes in what has changed.\n\n\
    Everybody can read what you import, with two exceptions: a repository stays private if its permissions \
    are stricter than those of the others in DIR, or if a gateway finds that it is private or gated on the \
    Hub. The summary and --dry-run say who can read each repository.\n\n\
    With --in-place, only names and hashes are stored. The first job that opens a file brings it into the cluster, through a storage node that \
    sees DIR.\n\n\
    EXAMPLES:\n  \
    hfcache import ~/.cache/huggingface/hub --dry-run\n  \
    hfcache import /lustre/models --in-place\n  \
    hfcache import /scratch/hub org/name datasets/org/name\n  \
    hfcache import /home/carol/.cache/huggingface/hub lab/model --user carol\n  \
    hfcache import ./checkpoint --as alice/thesis"
)]
pub struct ImportCommand {
    /// A cache, a folder, or a tree of them
    #[arg(value_name = "DIR")]
    from: PathBuf,
    /// Only these repositories: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// The name of the repository in a folder
    #[arg(long = "as", value_name = "REPO", conflicts_with = "repos")]
    name: Option<RepoAt>,
    /// Leave the files in DIR, and read each one from there when a job needs it
    #[arg(long)]
    in_place: bool,
    /// Move branches that exist in this cache, too
    #[arg(long)]
    update_refs: bool,
    /// Assume that each revision has all its files, even if DIR has no list of them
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
    /// Only show what would be imported
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: CacheOptions,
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
        if self.in_place {
            let node =
                node.as_ref().context("--in-place needs a managed cache; see `hfcache managed --help`")?;
            if stored::is_in_cluster(&from).unwrap_or(false) {
                bail!("{} is in a mount of hfcache; leave out --in-place", from.display());
            }
            let tree = from.to_str().context("the path of the directory is not UTF-8")?;
            node.ask(&own_name(RepoKind::Model, tree)?, Action::CheckInPlace(tree.to_owned()))?;
        }
        let of_cluster = node.clone().or_else(|| node_with_cache(to.path()));
        let placer =
            Placer::new(to.clone(), self.chosen_readers()?, of_cluster, node.is_some(), self.update_refs);
        let bar = progress_bar(0, "importing")?;
        let mut session = Session {
            command: &self,
            to,
            node,
            placer,
            bar,
            done: Vec::new(),
            targets: Default::default(),
            links: None,
        };
        let result = session.import_all();
        session.bar.finish_and_clear();
        result?;
        let done = &session.done;
        if self.options.json {
            print_json(&done)?;
            done.iter().for_each(ImportedRepo::print_notes);
        } else if self.options.quiet {
            done.iter().filter(|repo| repo.error.is_none()).try_for_each(|repo| print(&repo.repo))?;
            done.iter().for_each(ImportedRepo::explain);
        } else {
            self.print_text(&session)?;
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

    fn print_text(&self, Session { done, placer, links, .. }: &Session<'_>) -> Result<()> {
        let names = ReaderNames::of(done.iter().map(|repo| &repo.readers));
        for repo in done.iter().filter(|repo| repo.error.is_none()) {
            let copied = match repo.copied {
                0 if self.in_place => format!("{} in place", count(repo.files, "file", "files")),
                0 => "nothing new".into(),
                files => format!("{}, {}", count(files, "new file", "new files"), bytes(repo.bytes)),
            };
            let refs = if repo.refs.is_empty() { String::new() } else { format!("; {}", list(&repo.refs)) };
            let readers = if placer.is_cluster() {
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
        let public = done.iter().filter(|repo| repo.error.is_none() && repo.readers.is_none()).count();
        let repos = count(good, "repository", "repositories");
        print(if self.in_place {
            format!("{did} {repos} in place.")
        } else {
            format!("{did} {repos}, {copied}.")
        })?;
        placer.summary(public as u64, self.dry_run).into_iter().try_for_each(print)?;
        if let Some(links) = links {
            print(escape(&format!("The old paths are below {}.", links.display())))?;
        }
        let bad: Vec<String> =
            done.iter().filter(|repo| repo.failed()).map(|repo| repo.repo.clone()).collect();
        if !bad.is_empty() {
            let some = count(bad.len() as u64, "repository is", "repositories are");
            print(escape(&format!("{some} not complete, so keep the source: {}", list(&bad))))?;
        }
        Ok(())
    }
}
