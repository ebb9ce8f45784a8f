//! `hfcache import`.

mod mirror;
mod occupant;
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
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::{ImportFor, RepoAt, RepoKind};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::units::list;
use mirror::{Mirrored, Mirroring};
use placement::{Placer, own_name};
use report::{ImportedRepo, LINES_MAX, explain_all, some_of};
use session::Session;

#[derive(Debug, Args)]
#[command(
    after_help = "DIR is a cache, a folder or a git clone with the files of a repository, or a tree that has these at any depth. \
    It may be in use, and is not changed. Each cache and folder gets a name by which jobs load it. You can repeat an import: \
    it continues where it was interrupted, and takes in what has changed.\n\n\
    If root imports all of DIR, the directory `imported` of the mount gets an exact mirror of it, with its owners and \
    permissions. The exit status is 1 unless the two agree. Without a mirror, it is 1 if anything of value is left out.\n\n\
    A repository has no more readers than its source, unless the Hub confirms that its content is public, or you choose \
    its readers. The summary and --dry-run say who can read each repository.\n\n\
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
    /// Assume that each revision has all its files, even if DIR has no list of them. Wrong after `load_dataset`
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
        let placer = Placer::new(&self, to.clone(), of_cluster, node.is_some())?;
        let bar = progress_bar(0, "importing")?;
        let node = node.as_ref();
        let mut session = Session {
            command: &self,
            to,
            node,
            placer,
            bar,
            done: Vec::new(),
            mirror: None,
            is_mirrored: false,
        };
        let result = self.import(&from, &mut session);
        session.bar.finish_and_clear();
        let (mirrored, done) = (result?, &session.done);
        let differences = mirrored.iter().flat_map(|mirrored| &mirrored.differences);
        let differences: Vec<_> = differences
            .map(|(path, reason)| {
                ImportedRepo::new(&path.display(), Err(std::io::Error::other(reason.clone())))
            })
            .collect();
        if self.options.json {
            print_json(&done.iter().chain(&differences).collect::<Vec<_>>())?;
            done.iter().for_each(ImportedRepo::print_notes);
        } else if self.options.quiet {
            done.iter().filter(|repo| repo.error.is_none()).try_for_each(|repo| print(&repo.repo))?;
            explain_all(done);
            explain_all(&differences[..differences.len().min(LINES_MAX)]);
        } else {
            self.print_text(&session)?;
            explain_all(&differences[..differences.len().min(LINES_MAX)]);
            mirrored.iter().try_for_each(|mirrored| self.print_mirrored(mirrored))?;
            let bad: Vec<_> = done
                .iter()
                .filter(|repo| repo.failed() && !repo.is_harmless)
                .map(|repo| &repo.repo)
                .collect();
            if !bad.is_empty() {
                let some = count(bad.len() as u64, "repository is", "repositories are");
                print(escape(&format!("{some} not complete, so keep the source: {}", some_of(&bad))))?;
            }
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
        Ok(u8::from(!differences.is_empty() || done.iter().any(|repo| repo.failed() && !repo.is_harmless)))
    }

    /// Gives the names first, because the mirror then shares the data of their files.
    fn import(&self, from: &Path, session: &mut Session<'_>) -> Result<Option<Mirrored>> {
        if let Some(node) = session.node
            && self.name.is_none()
            && self.repos.is_empty()
            && from.is_dir()
            && !stored::is_in_cluster(from)?
        {
            let Self { in_place, update_refs, complete, user, group, public, .. } = self;
            let options = format!("{:?}", (in_place, update_refs, complete, user, group, public));
            session.mirror = Mirroring::begin(node, from, *in_place, options)?;
        }
        let is_mirror = session.node.is_some_and(|node| from.starts_with(node.mount().join(IMPORTED)));
        session.is_mirrored =
            session.mirror.is_some() || is_mirror && self.name.is_none() && self.repos.is_empty();
        session.import_all()?;
        session.settle_orphans()?;
        session.mirror.take().map(|mirror| mirror.finish(self.dry_run, &session.bar)).transpose()
    }

    fn chosen_readers(&self) -> Result<Option<ImportFor>> {
        Ok(match (&self.user, &self.group) {
            (Some(user), _) => Some(ImportFor::User(Database::Passwd.id(user)?)),
            (_, Some(group)) => Some(ImportFor::Group(Database::Group.id(group)?)),
            _ => self.public.then_some(ImportFor::Everybody),
        })
    }

    fn print_text(&self, Session { done, placer, .. }: &Session<'_>) -> Result<()> {
        let names = ReaderNames::of(done.iter().map(|repo| &repo.readers));
        let is_short = done.len() <= LINES_MAX || self.dry_run;
        for repo in done.iter().filter(|repo| repo.error.is_none() && (is_short || !repo.is_unchanged)) {
            let copied = match repo.copied {
                0 if self.in_place => format!("{} in place", count(repo.files, "file", "files")),
                0 if repo.refs.is_empty() => "nothing new".into(),
                0 => "nothing to copy".into(),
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
        explain_all(done);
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
        placer.summary(public as u64).into_iter().try_for_each(print)?;
        let unnamed: Vec<_> =
            done.iter().filter(|repo| repo.failed() && repo.is_harmless).map(|repo| &repo.repo).collect();
        if !unnamed.is_empty() {
            print(escape(&format!("Only the mirror has all files of {}.", some_of(&unnamed))))?;
        }
        Ok(())
    }

    fn print_mirrored(
        &self,
        Mirrored { path, files, changed, removed, left, histories, differences }: &Mirrored,
    ) -> Result<()> {
        let (path, files) = (path.display(), count(*files, "file", "files"));
        if *left > 0 {
            let some = count(*left, "file", "files");
            let keeps = if self.dry_run { "would keep any copy that it has" } else { "keeps its copy" };
            note(&format!("the cluster {keeps} of {some} that the source has lost"));
        }
        if *histories > 0 {
            let some = count(*histories, "git history is", "git histories are");
            print(format!("{some} only in the mirror; a name loads the files that are checked out."))?;
        }
        let work = format!("{changed} new or changed, {removed} removed");
        let places = count(differences.len() as u64, "place", "places");
        print(escape(&match (self.dry_run, differences.is_empty()) {
            (true, true) => format!("The mirror {path} would have {files}: {work}."),
            (false, true) => format!("The mirror {path} agrees with the source. It has {files}: {work}."),
            (true, false) => format!("The mirror {path} would differ from the source in {places}."),
            (false, false) => {
                format!("The mirror {path} differs from the source in {places}, so keep the source.")
            }
        }))
    }
}
