//! `hfcache warm`.

use super::bring::{bring, require_here};
use super::{LockOption, Patterns, require_commit, select};
use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use crate::parse::locked;
use hfcache_base::InodeId;
use hfcache_cache::cache::directory::wait;
use hfcache_cache::wanted::lacking::files_had;
use hfcache_cache::{Lacking, PlainCache, PlainRepo};
use hfcache_layout::paths::{BLOBS, SNAPSHOTS};
use hfcache_layout::{HUB, Pinned, RepoAt, RepoId, words};
use hfcache_node::data::config::Config;
use hfcache_node::data::registry;
use hfcache_node::handlers::cache::changes::Action;
use hfcache_node::handlers::cache::warm::{ListedOrder, Orders, Warm, WarmProgress, WarmedNode};
use hfcache_node::mount::paths::resolve;
use hfcache_node::units::list;
use indicatif::ProgressBar;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::str::FromStr;

/// Most files of a commit that fit into a request.
const FILES_MAX: usize = 100_000;

#[derive(Debug, Args)]
#[command(
    after_help = "Nodes copy a file to their own disk when they read it for the first time. This command does so in advance. Copies \
    outlast restarts, but those that nobody uses are deleted when their space is needed. `hfcache ls --copies` shows who has one.\n\n\
    With --keep, the command returns at once, and leaves a standing order: these nodes fetch everything in the directory or \
    repository, also later files, and evict none of it for other copies. New and replaced nodes whose names match catch up by \
    themselves.\n\n\
    The cluster must know the repositories; `hfcache pull` downloads new ones. Without --keep, what a revision lacks is downloaded first, such as evicted files or the rest of its weights. The path of a commit means that revision. Outside of snapshots, links in directories are not followed.\n\n\
    EXAMPLES:\n  \
    hfcache warm org/model                           on this node\n  \
    hfcache warm org/model@v1.0 --nodes node1,node2 --include '*.safetensors'\n  \
    hfcache warm /hf/data/images datasets/org/rows --nodes all\n  \
    hfcache warm org/model --nodes 'gpu*' --keep\n  \
    hfcache warm --list"
)]
pub struct WarmCommand {
    /// Repositories (org/name, datasets/org/name, with @REVISION), or paths in the mount, which must begin with a
    /// slash or a dot
    #[arg(value_name = "REPO|PATH", required_unless_present_any = ["list", "lock"])]
    targets: Vec<Target>,
    #[command(flatten)]
    lock: LockOption,
    /// Names, IDs or patterns of nodes, or `all`; only for root [default: this node]
    #[arg(long, value_name = "NODE")]
    nodes: Vec<String>,
    /// Keep the copies on these nodes up to date, with a standing order
    #[arg(long, group = "orders", conflicts_with_all = ["include", "exclude", "lock"])]
    keep: bool,
    /// End a standing order; the copies stay until their space is needed
    #[arg(long, group = "orders", conflicts_with_all = ["include", "exclude", "nodes", "lock"])]
    forget: bool,
    /// Show the standing orders, and the share that each node has
    #[arg(long, group = "orders", conflicts_with_all = ["include", "exclude", "nodes", "targets", "lock"])]
    list: bool,
    #[command(flatten)]
    patterns: Patterns,
    /// Print nothing unless something fails
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    #[command(flatten)]
    client: Client,
}

#[derive(Clone, Debug)]
enum Target {
    Repo(RepoAt),
    Path(PathBuf),
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with(['/', '.']) { Ok(Self::Path(text.into())) } else { text.parse().map(Self::Repo) }
    }
}

/// The repository of a cache to which a path leads, and the names below its directory.
fn in_repository(path: &Path) -> Result<Option<(RepoId, Vec<String>)>> {
    let names: Vec<String> = resolve(path)?.iter().map(|name| name.to_string_lossy().into_owned()).collect();
    let repo_at = |at: usize| Some((RepoId::from_directory(names[at].as_bytes())?, names[at + 1..].to_vec()));
    Ok((1..names.len()).filter(|at| names[at - 1] == HUB).find_map(repo_at))
}

/// Whether a path leads to a file or directory in a snapshot, or through its link to a blob.
fn is_of_commit(path: &Path) -> Result<bool> {
    let names = in_repository(path)?.map(|(_, names)| names).unwrap_or_default();
    Ok(names.len() > 1 && [SNAPSHOTS, BLOBS].contains(&names[0].as_str()))
}

/// Adds the files at a path in a snapshot. Opening them brings those that are absent.
fn open_all(path: &Path, files: &mut BTreeMap<InodeId, u64>) -> Result<()> {
    let context = || format!("open {}", path.display());
    if path.is_dir() {
        return path.read_dir().with_context(context)?.try_for_each(|entry| open_all(&entry?.path(), files));
    }
    if files.len() >= FILES_MAX {
        bail!("these are too many files to name them; warm the directory of their repository");
    }
    let about = std::fs::File::open(path).and_then(|file| file.metadata()).with_context(context)?;
    files.insert(InodeId(about.ino()), about.len());
    Ok(())
}

impl WarmCommand {
    pub fn run(mut self) -> Result<u8> {
        let in_lock = self.lock.cached_targets(|| self.cache())?;
        self.targets.extend(in_lock.into_iter().map(Target::Repo));
        if self.keep || self.forget || self.list {
            return self.orders();
        }
        for target in &mut self.targets {
            if let Target::Path(path) = target
                && let Some((id, [part, commit])) =
                    in_repository(path)?.as_ref().map(|(id, names)| (id, &names[..]))
                && part == SNAPSHOTS
            {
                *target = Target::Repo(RepoAt { id: id.clone(), revision: Some(commit.clone()) });
            }
        }
        let is_here = self.bring_all()?;
        let bar =
            if self.quiet || self.client.json { ProgressBar::hidden() } else { progress_bar(0, "copying")? };
        let reply = self.client.ask_with(self.request()?, &bar, |now: WarmProgress| {
            bar.set_length(now.of);
            bar.set_position(now.done);
        })?;
        let warmed: Vec<WarmedNode> = parse(reply.clone())?;
        if self.client.json {
            print_json(&reply)?;
        }
        for WarmedNode { node, name, error, .. } in &warmed {
            if let Some(error) = error {
                note(&format!("{name} ({node}): {error}"));
            }
        }
        let complete: Vec<_> = warmed.iter().filter(|node| node.error.is_none()).collect();
        if is_here
            && !self.client.json
            && !self.quiet
            && let Some(first) = complete.first()
        {
            print(format!(
                "{} are on the disks of {}.",
                bytes(first.bytes),
                count(complete.len() as u64, "node", "nodes")
            ))?;
        }
        Ok(u8::from(!is_here || complete.len() < warmed.len()))
    }

    fn cache(&self) -> Result<PlainCache> {
        let mount = match self.client.data {
            // Only root can read the configuration.
            Some(_) => match self.client.mount() {
                Ok(mount) => mount,
                Err(_) => Config::load(&self.client.data_dir()?)?.mount.point,
            },
            None => registry::only()?.mount,
        };
        Ok(PlainCache::new(mount.join(HUB)))
    }

    fn repo(&self, at: &RepoAt) -> Result<PlainRepo> {
        let found = select(&self.cache()?, std::slice::from_ref(at));
        let hint = || format!("for the directory, write ./{at}");
        let found = if Path::new(&at.to_string()).is_dir() { found.with_context(hint) } else { found };
        found?.pop().context("find the repository")
    }

    fn nodes(&self) -> Vec<String> {
        // An empty value stays, so that the node refuses it.
        let split = |typed: &String| {
            Some(words(typed)).filter(|all| !all.is_empty()).unwrap_or_else(|| vec![typed.clone()])
        };
        self.nodes.iter().flat_map(split).collect()
    }

    /// The repository and the commit that a name means.
    fn commit(&self, at: &RepoAt) -> Result<(PlainRepo, String)> {
        let (repo, at) = (self.repo(at)?, &locked(at));
        let commit = require_commit(&repo, at, at.revision.as_deref().unwrap_or("main"))?;
        Ok((repo, commit))
    }

    /// Has the node download what the repositories lack. Returns whether that has succeeded. If not, the files that
    /// are stored are still worth copying.
    fn bring_all(&self) -> Result<bool> {
        let mut is_here = true;
        for target in &self.targets {
            let Target::Repo(at) = target else { continue };
            let (repo, commit) = self.commit(at)?;
            let only = self.patterns.is_given().then(|| self.unfetched(&repo, &commit)).transpose()?;
            if only.as_ref().is_some_and(BTreeSet::is_empty) {
                continue;
            }
            if let Err(error) = bring(&self.client, &repo.id, Action::Bring { commit, only }, self.quiet) {
                note(&format!("files of {at} are missing: {error:#}. `hfcache pull {at}` gets all of them"));
                is_here = false;
            }
        }
        Ok(is_here)
    }

    /// The files that a commit lacks and the patterns choose. Absent ones come back when they are copied.
    fn unfetched(&self, repo: &PlainRepo, commit: &str) -> Result<BTreeSet<String>> {
        let (list, had) = (wait(repo.repo.tree(commit))?, wait(files_had(&repo.repo, commit))?);
        let Lacking { needed, optional, .. } = Lacking::new(repo.id.kind, list.as_deref(), &had);
        let mut paths = &needed | &optional;
        let names: Vec<&str> = had.keys().chain(&paths).map(String::as_str).collect();
        let is_wanted = self.patterns.matcher(&names)?;
        paths.retain(|path| !had.contains_key(path) && is_wanted(path));
        Ok(paths)
    }

    /// Builds the request for the node. For a repository, it lists each file that this user may read, once.
    fn request(&self) -> Result<Warm> {
        let mut files = BTreeMap::new();
        let mut paths = Vec::new();
        for target in &self.targets {
            match target {
                Target::Path(_) if self.patterns.is_given() => {
                    bail!("--include and --exclude only apply to repositories")
                }
                Target::Path(path) if is_of_commit(path)? => open_all(path, &mut files)?,
                Target::Path(path) => paths.push(resolve(path)?),
                Target::Repo(at) => {
                    let (repo, commit) = self.commit(at)?;
                    let all = repo.files(&commit).with_context(|| format!("list the files of {at}"))?;
                    let absent = repo.absent_files(&commit)?;
                    let names = all.iter().map(|file| &file.path).chain(absent.iter().map(|(path, _)| path));
                    let is_wanted = self.patterns.matcher(&names.map(String::as_str).collect::<Vec<_>>())?;
                    let wanted = all.into_iter().filter(|file| is_wanted(&file.path));
                    files.extend(wanted.map(|file| (InodeId(file.inode.1), file.size)));
                    for (path, place) in absent.into_iter().filter(|(path, _)| is_wanted(path)) {
                        let about = place.metadata().with_context(|| {
                            format!("{path} of {at} was evicted, and no gateway can get it; import it again")
                        })?;
                        files.insert(InodeId(about.ino()), about.len());
                    }
                    if files.len() > FILES_MAX {
                        bail!(
                            "{at} has too many files to name them; warm its directory: {}",
                            repo.dir().display()
                        );
                    }
                }
            }
        }
        if files.is_empty() && paths.is_empty() {
            bail!("no file matches");
        }
        Ok(Warm { files: files.into_iter().collect(), paths, nodes: self.nodes(), user: None })
    }

    fn orders(&self) -> Result<u8> {
        let path = |target: &Target| match target {
            Target::Path(path) => resolve(path),
            Target::Repo(at) if at.revision.is_some() => {
                bail!("an order covers all that the cluster has of {}; leave out the revision", at.id)
            }
            Target::Repo(at) if self.keep && self.repo(at)?.is_absent(None) => {
                bail!(
                    "{at} was evicted, and an order only covers what is stored; `hfcache pull {at}` gets it again"
                )
            }
            Target::Repo(at) => {
                let repo = self.repo(at)?;
                if self.keep {
                    require_here(&repo, &Pinned::All)
                        .with_context(|| format!("an order only covers what is stored of {at}"))?;
                }
                resolve(repo.dir())
            }
        };
        let paths = self.targets.iter().map(path).collect::<Result<_>>()?;
        let request = Orders { paths, nodes: self.keep.then(|| self.nodes()), by_name: false };
        if self.quiet { self.client.ask(request).map(|_| 0) } else { self.client.show(request, describe) }
    }
}

fn describe(orders: Vec<ListedOrder>) -> String {
    if orders.is_empty() {
        return "no standing orders; leave one with `hfcache warm REPO --nodes NODES --keep`".into();
    }
    let mut lines = Vec::new();
    for ListedOrder { path, patterns, nodes } in orders {
        lines.push(format!(
            "{path}, on {}{}",
            list(patterns),
            if nodes.is_empty() { ": no node has such a name yet" } else { "" }
        ));
        for node in nodes {
            let share = node.percent.map_or_else(|| "?".into(), |percent| format!("{percent}%"));
            let error = node.error.map(|error| format!(": {error}")).unwrap_or_default();
            lines.push(format!("  {share:>4}  {} ({}){error}", node.name, node.node));
        }
    }
    join_lines(lines)
}
