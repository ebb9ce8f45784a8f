//! Restores files from the trash.

use super::{TrashPages, cache_path, describe, is_below, is_in_own_repo, is_read_only, is_shown, tree_path};
use crate::handlers::exposure::{Destination, PRIVATE, REPLACED, check_directories, levels};
use crate::handlers::prelude::*;
use crate::mount::paths::{MountPaths, look_up, require};
use crate::units::escape;
use futures::future::OptionFuture;
use hfcache_base::InodeId;
use hfcache_base::access::{SEARCH, WRITE};
use hfcache_base::meta::{FileKind, NewNode, Op, Reply, Trashed};
use hfcache_base::seam::Meta;
use hfcache_base::seam::MetaView;
use hfcache_gateway::{EntryRestore, RestoreOptions, RestoredRepo};
use hfcache_layout::paths::{REMOVED, SNAPSHOTS};
use hfcache_layout::{HUB, RepoId, is_commit};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;

/// Maximum number of concurrent changes.
const CHANGES_MAX: usize = 64;
/// Maximum number of entries to restore with one command, which loads all of them first.
const RESTORE_MAX: usize = 1_000_000;
/// Most entries that an ordinary user restores at once, because users may run several commands.
const USER_RESTORE_MAX: usize = 100_000;

/// What `trash restore` has done, or would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// Restored files, including links and special files.
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Entries that could not be restored.
    pub failed: u64,
}

/// An entry that could not be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub path: String,
    pub why: String,
}

/// Splits a path into parent directory and name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|b| *b == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (&[], path),
    }
}

pub fn names(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|b| *b == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect()
}

/// The path that an entry of the trash had while it was in use. In a shared directory, `hfcache rm` moves a snapshot
/// aside before it deletes its files.
fn path_in_use(path: &[u8]) -> Vec<u8> {
    let mut names: Vec<&[u8]> = path.split(|b| *b == b'/').collect();
    let aside = names.windows(3).enumerate().find_map(|(at, names)| {
        let (commit, _) = std::str::from_utf8(names[2]).ok()?.split_once('.')?;
        let is_aside = RepoId::from_directory(names[0]).is_some() && names[1] == REMOVED.as_bytes();
        (is_aside && is_commit(commit)).then_some((at, commit))
    });
    if let Some((at, commit)) = aside {
        (names[at + 1], names[at + 2]) = (SNAPSHOTS.as_bytes(), commit.as_bytes());
    }
    names.join(&b'/')
}

/// Restores the newest version of a path with everything below it. Entries that cannot be restored are
/// reported as progress and counted; they are not an error.
#[derive(Serialize, Deserialize)]
pub struct Restore {
    pub path: PathBuf,
    /// `None` restores to the original path.
    pub to: Option<PathBuf>,
    pub dry_run: bool,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for Restore {
    const OP: &str = "trash-restore";
    type Reply = Restored;

    /// Users restore their own files, to directories where they could create them, and their repositories in
    /// a managed cache.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Restored> {
        let meta = node.meta.as_ref();
        let paths = &node.paths;
        let dry_run = self.dry_run;
        let user = self.user;
        if user.is_some() && node.config.mount.read_only {
            return Err(Error::new(Kind::ReadOnly, "the mount of this node is read-only; use another node"));
        }
        let from = tree_path(paths, &self.path)?;
        let to = self.to.map(|to| tree_path(paths, &to)).transpose()?;
        let most = if user.is_some() { USER_RESTORE_MAX } else { RESTORE_MAX };
        let writer = node.managed_writer()?;
        let options = RestoreOptions { dry_run, is_read_only: !node.may_change_cache() };
        if to.is_none()
            && let Some(path) = from.strip_prefix(cache_path(paths).as_slice())
        {
            let (user, path) = (user.clone().unwrap_or(User::SUPERUSER), String::from_utf8_lossy(path));
            if let Some(restored) = progress.during(writer.restore(&user, &path, options)).await? {
                return Ok(report(restored, paths, progress).await);
            }
        }
        let cache = writer.entry_restore(cache_path(paths), options).await?;
        let is_own = to.is_none() && is_in_own_repo(node, user.as_ref(), &from).await;
        let user = if is_own { None } else { user };
        let shown = |entry: &Trashed| {
            if is_own { is_read_only(entry) } else { is_shown(entry, paths, user.as_ref()) }
        };
        let mut newest = choose(meta, &from, to.is_none(), most, shown).await?;
        let shown = describe(paths, &from);
        if !newest.iter().any(|entry| is_below(&entry.path, &from)) {
            return Err(Error::new(
                Kind::NotFound,
                format!("{shown} is not in the trash; `hfcache trash ls` lists its contents"),
            ));
        }
        let mut done = Restored::default();
        if to.is_none() {
            let mut restored = RestoredRepo::default();
            let taken = progress
                .during(cache.take_over(&from, &shown, user.is_none(), &mut newest, &mut restored))
                .await;
            done = report(restored, paths, progress).await;
            taken?;
        }
        let (dirs, mut rest): (Vec<_>, Vec<_>) =
            newest.into_iter().partition(|t| t.attr.kind == FileKind::Directory);
        let groups = cache.in_order(&mut rest);
        let known = HashMap::new();
        let made = HashSet::new();
        let mut work = Restoring { cache, meta, paths, user, from, to, dry_run, progress, known, made, done };
        // Sorted by path, so each directory comes before its contents.
        for some in dirs.chunks(CHANGES_MAX) {
            for dir in some {
                work.directory(dir).await?;
            }
            progress.send(work.done).await;
        }
        for group in groups {
            for some in group.chunks(CHANGES_MAX) {
                work.files(some).await?;
                progress.send(work.done).await;
            }
        }
        let Restored { files, failed, .. } = work.done;
        if !dry_run {
            tracing::info!(path = %self.path.display(), files, failed, "restored from trash");
        }
        Ok(work.done)
    }
}

/// Sends the failures of what the cache has restored by itself, and counts them.
async fn report(restored: RestoredRepo, paths: &MountPaths, progress: &Progress) -> Restored {
    let RestoredRepo { files, directories, bytes, failed, refused } = restored;
    let done = Restored { files, directories, bytes, failed: (failed.len() + refused.len()) as u64 };
    for (path, why) in failed {
        let path = paths.mount.join(HUB).join(path);
        progress.send(Failed { path: escape(&path.to_string_lossy()), why }).await;
    }
    for (repo, why) in refused {
        progress.send(Failed { path: repo.to_string(), why }).await;
    }
    done
}

/// The highest directory above a path that is missing, or else the path itself.
async fn highest_missing<'a>(meta: &dyn Meta, path: &'a [u8]) -> Result<&'a [u8]> {
    let find = |view: &dyn MetaView| {
        let is_directory =
            |path: &[u8]| look_up(view, &names(path)).is_ok_and(|at| at.kind == FileKind::Directory);
        let mut top = path;
        while !split(top).0.is_empty() && !is_directory(split(top).0) {
            top = split(top).0;
        }
        Ok(top)
    };
    meta.read_recorded(QUORUM_TIMEOUT, find).await
}

/// The newest entry of each path at or below `from`, sorted by path. With `above`, also the deleted parent
/// directories.
async fn choose(
    meta: &dyn Meta,
    from: &[u8],
    above: bool,
    most: usize,
    is_shown: impl Fn(&Trashed) -> bool,
) -> Result<Vec<Trashed>> {
    let top = if above { highest_missing(meta, from).await? } else { from };
    let mut pages = TrashPages::near(meta, top, most).await?;
    let mut newest: BTreeMap<Vec<u8>, Trashed> = BTreeMap::new();
    loop {
        let page = pages.next().await?;
        if page.is_empty() {
            break;
        }
        for entry in page.into_iter().filter(&is_shown) {
            let on_the_way = above && entry.attr.kind == FileKind::Directory && is_below(from, &entry.path);
            if is_below(&entry.path, from) || on_the_way {
                newest.insert(path_in_use(&entry.path), entry);
            }
        }
        if newest.len() > most {
            return Err(Error::new(
                Kind::TooLarge,
                format!("more than {most} entries were deleted there; restore one subdirectory at a time"),
            ));
        }
    }
    // If the newest entry of a path is not a directory, skip the contents of an older directory with the same
    // name.
    let hidden: Vec<Vec<u8>> = newest
        .keys()
        .filter(|path| {
            let mut at = split(path).0;
            while !at.is_empty() && is_below(at, from) {
                if newest.get(at).is_some_and(|t| t.attr.kind != FileKind::Directory) {
                    return true;
                }
                at = split(at).0;
            }
            false
        })
        .cloned()
        .collect();
    for path in hidden {
        newest.remove(&path);
    }
    Ok(newest.into_values().collect())
}

struct Restoring<'a> {
    cache: EntryRestore,
    meta: &'a dyn Meta,
    paths: &'a MountPaths,
    /// `None` may do everything.
    user: Option<User>,
    from: Vec<u8>,
    to: Option<Vec<u8>>,
    dry_run: bool,
    progress: &'a Progress,
    /// Existing directories by path; `None` for one that a dry run would create.
    known: HashMap<Vec<u8>, Option<InodeId>>,
    /// The directories that were restored.
    made: HashSet<InodeId>,
    done: Restored,
}

impl Restoring<'_> {
    /// The path to restore an entry to.
    fn target(&self, path: &[u8]) -> Vec<u8> {
        let in_use = path_in_use(path);
        let Some(to) = &self.to else { return in_use };
        let path = if is_below(&in_use, &self.from) { &in_use } else { path };
        let below = path.get(self.from.len()..).unwrap_or_default();
        let below = below.strip_prefix(b"/").unwrap_or(below);
        match (to.is_empty(), below.is_empty()) {
            (true, _) => below.to_vec(),
            (_, true) => to.clone(),
            _ => [to, below].join(&b'/'),
        }
    }

    /// Looks up a directory; `Ok(None)` if a dry run would create it.
    async fn parent(&mut self, dir: &[u8]) -> Result<Option<InodeId>, Kind> {
        if let Some(known) = self.known.get(dir) {
            return Ok(*known);
        }
        let find = |view: &dyn MetaView| match &self.user {
            None => look_up(view, &names(dir)),
            Some(user) => self.paths.look_up_for(view, &names(dir), user),
        };
        let found = self.meta.read_known(find).await.map_err(|e| e.kind())?;
        if found.kind != FileKind::Directory {
            return Err(Kind::NotDirectory);
        }
        self.permit(found.ino, SEARCH).await?;
        self.known.insert(dir.to_vec(), Some(found.ino));
        Ok(Some(found.ino))
    }

    /// Creates the directories that are missing between `--to` and a path. The trash lacks those that were not
    /// deleted, or have been restored already. They may have been private, so only the user can enter the new ones.
    async fn make_way(&mut self, path: &[u8]) -> Result<(), Kind> {
        let Some(top) = self.to.as_ref().map(Vec::len) else { return Ok(()) };
        for end in (top..path.len()).filter(|end| path[*end] == b'/') {
            let dir = &path[..end];
            if self.parent(dir).await != Err(Kind::NotFound) {
                continue;
            }
            let (above, name) = split(dir);
            let made = match self.place(above).await? {
                Some(parent) if !self.dry_run => {
                    let User { uid, gids } = self.user.clone().unwrap_or(User::SUPERUSER);
                    let op = Op::Create {
                        parent,
                        name: name.to_vec(),
                        node: NewNode::Directory,
                        mode: 0o700,
                        umask: 0,
                        uid,
                        gid: gids.first().copied().unwrap_or(0),
                        exclusive: true,
                    };
                    match self.meta.commit(op).await.map_err(|e| e.kind())? {
                        Reply::Entry { attr, .. } => Some(attr.ino),
                        _ => return Err(Kind::Internal),
                    }
                }
                _ => None,
            };
            self.known.insert(dir.to_vec(), made);
            self.made.extend(made);
        }
        Ok(())
    }

    /// Fails if the user may not do all of `want` with a directory.
    async fn permit(&self, dir: InodeId, want: u32) -> Result<(), Kind> {
        let Some(user) = &self.user else { return Ok(()) };
        self.meta.read_known(|view| require(view, user, &view.attr(dir)?, want)).await.map_err(|e| e.kind())
    }

    /// Looks up a directory in which to create names.
    async fn place(&mut self, dir: &[u8]) -> Result<Option<InodeId>, Kind> {
        let found = self.parent(dir).await?;
        if let Some(dir) = found {
            self.permit(dir, WRITE).await?;
        }
        Ok(found)
    }

    /// Like [`Self::place`], for an entry at this path. Fails if that would open it to other users.
    async fn place_for(&mut self, entry: &Trashed, path: &[u8]) -> Result<Option<InodeId>, Kind> {
        self.make_way(path).await?;
        let Some(directory) = self.place(split(path).0).await? else { return Ok(None) };
        let levels = levels(path, self.to.as_deref());
        let is_restored = self.made.contains(&directory);
        let check = |view: &dyn MetaView| {
            let to = Destination { directory, levels, is_restored };
            check_directories(view, view.directory_of(entry.id.ino)?, &entry.attr, view, to)
        };
        self.meta.read_known(check).await.map_err(|e| e.kind())?;
        Ok(Some(directory))
    }

    /// Whether a managed cache refuses an entry at this path. Reports that.
    async fn is_refused(&mut self, entry: &Trashed, path: &[u8]) -> Result<bool> {
        let Some(reason) = self.cache.objection(path, &entry.attr).await? else { return Ok(false) };
        self.done.failed += 1;
        self.progress.send(Failed { path: describe(self.paths, path), why: reason }).await;
        Ok(true)
    }

    async fn directory(&mut self, entry: &Trashed) -> Result<()> {
        let path = self.target(&entry.path);
        let (above, name) = split(&path);
        // The root always exists.
        if name.is_empty() {
            return Ok(());
        }
        if let Err(kind) = self.make_way(&path).await {
            return self.failed(&path, kind).await;
        }
        let parent = match self.parent(above).await {
            Ok(parent) => parent,
            Err(kind) => return self.failed(&path, kind).await,
        };
        let there = OptionFuture::from(
            parent.map(|parent| self.meta.read_known(move |view| view.lookup(parent, name))),
        )
        .await;
        match there {
            Some(Ok(there)) if there.kind == FileKind::Directory => return Ok(()),
            Some(Ok(_)) => return self.failed(&path, Kind::Exists).await,
            Some(Err(e)) if e.kind() != Kind::NotFound => return Err(e),
            _ => {}
        }
        if let Err(kind) = self.place_for(entry, &path).await {
            return self.failed(&path, kind).await;
        }
        if self.is_refused(entry, &path).await? {
            return Ok(());
        }
        let made = match parent {
            Some(parent) if !self.dry_run => {
                let op = Op::Restore { id: entry.id, parent, name: name.to_vec() };
                match self.meta.commit(op).await {
                    Ok(Reply::Entry { attr, .. }) => Some(attr.ino),
                    Ok(other) => return Err(Error::new(Kind::Internal, format!("restore: {other:?}"))),
                    Err(e) if affects_one_entry(e.kind()) => return self.failed(&path, e.kind()).await,
                    Err(e) => return Err(e.context("restore")),
                }
            }
            _ => None,
        };
        self.known.insert(path, made);
        self.made.extend(made);
        self.done.directories += 1;
        Ok(())
    }

    async fn files(&mut self, entries: &[Trashed]) -> Result<()> {
        let mut tries = Vec::new();
        for entry in entries {
            let path = self.target(&entry.path);
            let parent = self.place_for(entry, &path).await;
            let name = split(&path).1.to_vec();
            if parent.is_ok() && self.is_refused(entry, &path).await? {
                continue;
            }
            let meta = self.meta;
            let id = entry.id;
            let dry_run = self.dry_run;
            tries.push(async move {
                let tried = match parent {
                    Err(kind) => Err(kind.into()),
                    Ok(None) => Ok(()),
                    Ok(Some(parent)) if dry_run => {
                        match meta.read_known(|view| view.lookup(parent, &name)).await {
                            Ok(_) => Err(Kind::Exists.into()),
                            Err(e) if e.kind() == Kind::NotFound => Ok(()),
                            Err(e) => Err(e),
                        }
                    }
                    Ok(Some(parent)) => meta.commit(Op::Restore { id, parent, name }).await.map(|_| ()),
                };
                (entry, path, tried)
            });
        }
        let tried = futures::future::join_all(tries).await;
        for (entry, path, tried) in tried {
            match tried {
                Ok(()) => {
                    self.done.files += 1;
                    self.done.bytes += entry.attr.size;
                }
                Err(e) if affects_one_entry(e.kind()) => self.failed(&path, e.kind()).await?,
                Err(e) => return Err(e.context("restore")),
            }
        }
        Ok(())
    }

    async fn failed(&mut self, path: &[u8], kind: Kind) -> Result<()> {
        self.done.failed += 1;
        self.progress.send(Failed { path: describe(self.paths, path), why: explain(kind).to_owned() }).await;
        Ok(())
    }
}

/// Why an entry cannot be restored.
pub const fn explain(kind: Kind) -> &'static str {
    match kind {
        Kind::Exists => "already exists",
        Kind::NotFound => {
            "its directory does not exist and is not in the trash, or the trash was just emptied"
        }
        Kind::NotDirectory => "its parent is not a directory any more",
        Kind::AccessDenied => "you may not create files in its directory",
        Kind::Quota => "it would exceed a directory's quota",
        Kind::Invalid => "the name is invalid",
        Kind::NameTooLong => "the name is too long",
        REPLACED => {
            "a directory above it was replaced by one that other users can access; give that its old owner and \
             permissions, or choose a place with --to"
        }
        PRIVATE => "a shared directory would let other users read it; choose another place with --to",
        _ => "too many links",
    }
}

/// Whether an error affects only one entry, so that the others can be restored.
pub const fn affects_one_entry(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Exists
            | Kind::NotFound
            | Kind::NotDirectory
            | Kind::AccessDenied
            | Kind::Quota
            | Kind::Invalid
            | Kind::NameTooLong
            | Kind::TooManyLinks
            | REPLACED
            | PRIVATE
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split() {
        assert_eq!(split(b"a/b/c"), (b"a/b".as_slice(), b"c".as_slice()));
        assert_eq!(split(b"a"), (b"".as_slice(), b"a".as_slice()));
        assert_eq!(names(b""), Vec::<Vec<u8>>::new());
    }
}
