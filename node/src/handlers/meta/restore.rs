//! Compares a directory in a backup with what is there now, and restores what is missing.
//!
//! The trash knows when each file was deleted, and still has it. So its files come first: those that were
//! deleted after the time to restore. Without them, everything that was created since the backup would be
//! missing, and everything that was deleted between the backup and that time would come back.

use super::deleted::Deleted;
use super::recreate::{content, has_permissions, recreate, set_permissions};
use crate::backups::OpenBackup;
use crate::handlers::exposure::{Destination, check_directories, check_sharing, levels};
use crate::handlers::prelude::*;
use crate::handlers::trash::restore::{Failed, affects_one_entry, explain, names, split};
use crate::handlers::trash::{describe, is_below, retention, tree_path};
use crate::mount::paths::{MountPaths, look_up};
use crate::units::utc;
use futures::future::join_all;
use hfcache_base::InodeId;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, FileKind, Op, Reply, Share, Timestamp, TrashId, Trashed};
use hfcache_base::seam::{Meta, MetaView};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;

/// Maximum number of concurrent changes.
const CHANGES_MAX: usize = 64;
/// The mode bits that let a program run as its owner or group.
const SET_ID: u32 = 0o6000;

/// Restores what was below a path at some time and is missing now. Entries that cannot be restored are
/// reported as progress and counted; they are not an error.
#[derive(Serialize, Deserialize)]
pub struct Restore {
    pub path: PathBuf,
    pub at: Timestamp,
    /// `None` restores to the original path.
    pub to: Option<PathBuf>,
    /// Whether to restore the owners and permissions of files that exist, too.
    pub permissions: bool,
    pub dry_run: bool,
}

/// What `meta restore` has done, or would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The time of the backup.
    pub backup: String,
    /// Newer backups that are damaged.
    pub damaged_backups: u64,
    /// Restored files, including links and special files.
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Existing entries whose owner and permissions were restored.
    pub permissions: u64,
    /// Files with other content than in the backup, and entries that were replaced. They were left as they
    /// are.
    pub changed: u64,
    /// Files and directories that are elsewhere now. They stay there.
    pub moved: u64,
    /// Entries that could not be restored.
    pub failed: u64,
    /// How many of them have no data any more.
    pub lost: u64,
    pub trash_retention: u64,
}

impl AdminRequest for Restore {
    const OP: &str = "meta-restore";
    type Reply = Restored;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Restored> {
        let meta = node.meta.as_ref();
        let paths = &node.paths;
        let from = tree_path(paths, &self.path)?;
        let to = self.to.map(|to| tree_path(paths, &to)).transpose()?;
        if from.is_empty() && to.is_some() {
            let reason = "--to needs a directory in the tree, not its root; restore one after the other";
            return Err(Error::new(Kind::Invalid, reason));
        }
        if self.at > node.clock.wall() {
            let reason = format!("{} is in the future; times that end with Z are in UTC", utc(self.at));
            return Err(Error::new(Kind::Invalid, reason));
        }
        let trash_retention = retention(meta).await?;
        let report = progress.clone();
        // Another backup may just be written.
        let backups = node.backups()?;
        let open = backups.open(self.at, move |records| report.try_send(records));
        let backup = progress.during(open).await?;
        let deleted = Deleted::find(meta, &backup, &from, to.is_none(), self.at).await?;
        let done = Restored {
            backup: utc(backup.file.time),
            damaged_backups: backup.damaged.len() as u64,
            trash_retention,
            ..Restored::default()
        };
        let shares = backup.content.view().shares()?.into_iter().collect();
        let permissions = self.permissions;
        let dry_run = self.dry_run;
        let later = Vec::new();
        let mut work = Work {
            meta,
            paths,
            backup,
            shares,
            deleted,
            from,
            to,
            permissions,
            dry_run,
            progress,
            later,
            made: HashSet::new(),
            done,
        };
        work.run().await?;
        if !dry_run {
            let Restored { files, failed, .. } = work.done;
            tracing::info!(path = %self.path.display(), at = utc(self.at), files, failed, "restored from a backup");
        }
        Ok(work.done)
    }
}

/// Where an entry comes from.
#[derive(Clone, Copy)]
enum Source {
    Trash(TrashId),
    /// The backup, with the directory that the entry is in there.
    Backup(InodeId),
    /// Another name of a file that exists, with the directory of that name in the backup.
    Link(InodeId),
    /// The owner and permissions of something that exists.
    Permissions,
}

/// What to do about an entry of the backup.
enum RestoreAction {
    /// The entry exists, with these attributes.
    Exists(Attr),
    /// The entry did not exist any more at the time to restore, or is elsewhere now.
    Skip,
    Restore(Source, Attr),
}

struct Item {
    /// The path in the tree where the item will be.
    target: Vec<u8>,
    /// `None` if a dry run would create it.
    parent: Option<InodeId>,
    attr: Attr,
    source: Source,
}

/// A directory in the backup, and the same one now.
struct Pair {
    path: Vec<u8>,
    then: InodeId,
    now: Option<InodeId>,
}

struct Work<'a> {
    meta: &'a dyn Meta,
    paths: &'a MountPaths,
    backup: OpenBackup,
    /// Shared directories in the backup.
    shares: BTreeMap<InodeId, Share>,
    deleted: Deleted,
    from: Vec<u8>,
    to: Option<Vec<u8>>,
    permissions: bool,
    dry_run: bool,
    progress: &'a Progress,
    /// What needs everything else first: links to files, and permissions that restoring changes.
    later: Vec<Item>,
    /// The directories that were restored.
    made: HashSet<InodeId>,
    done: Restored,
}

fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, name].join(&b'/') }
}

/// Whether an inode has the content that it had. The entries of directories are compared one by one.
fn has_content(now: &Attr, was: &Attr) -> bool {
    now.kind != FileKind::File || now.has_content_of(was)
}

/// Whether an inode was given to another user and was written to, so that it is not the old owner's any more.
fn has_new_owners_data(now: &Attr, was: &Attr) -> bool {
    now.uid != was.uid && !has_content(now, was)
}

/// Whether `now` may get the owner and permissions of `was`. New content never becomes a set-id program.
fn may_reset(now: &Attr, was: &Attr) -> bool {
    now.ino == was.ino && !has_new_owners_data(now, was) && (has_content(now, was) || was.mode & SET_ID == 0)
}

impl Work<'_> {
    /// The path to restore an entry to.
    fn target(&self, path: &[u8]) -> Vec<u8> {
        let Some(to) = &self.to else { return path.to_vec() };
        let below = path.get(self.from.len()..).unwrap_or_default();
        match below.strip_prefix(b"/").unwrap_or(below) {
            b"" => to.clone(),
            below => join(to, below),
        }
    }

    async fn run(&mut self) -> Result<()> {
        self.meta.catch_up(QUORUM_TIMEOUT).await?;
        let was_there = self.walk().await?;
        if !was_there && !self.deleted.after.keys().any(|path| is_below(path, &self.from)) {
            let shown = describe(self.paths, &self.from);
            return Err(Error::new(Kind::NotFound, format!("{shown} did not exist at that time")));
        }
        self.newer_than_backup().await?;
        let later = std::mem::take(&mut self.later);
        self.restore_all(later).await
    }

    /// Compares everything in the backup. Returns whether the path is in it.
    async fn walk(&mut self) -> Result<bool> {
        let names = names(&self.from);
        let mut at = Pair { path: Vec::new(), then: InodeId::ROOT, now: Some(InodeId::ROOT) };
        for (i, name) in names.iter().enumerate() {
            let was = match self.backup.content.view().lookup(at.then, name) {
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory) => return Ok(false),
                was => was?,
            };
            let is_last = i + 1 == names.len();
            if self.to.is_some() && !is_last {
                // Only needed to find the path in the backup.
                at = Pair { path: join(&at.path, name), then: was.ino, now: None };
                continue;
            }
            if let (Some(to), true) = (&self.to, is_last) {
                at.now = Some(self.existing_parent(to)?);
            }
            match self.entry(&at, name, was).await? {
                Some(next) => at = next,
                None => return Ok(true),
            }
        }
        let mut todo = vec![at];
        while let Some(dir) = todo.pop() {
            todo.extend(self.directory(&dir).await?);
            self.progress.try_send(&self.done);
        }
        Ok(true)
    }

    /// The directory that will contain the copy.
    fn existing_parent(&self, to: &[u8]) -> Result<InodeId> {
        let parent = split(to).0;
        let found = look_up(self.meta.read_stale().as_ref(), &names(parent));
        found.map(|attr| attr.ino).map_err(|e| match e.kind() {
            kind @ (Kind::NotFound | Kind::NotDirectory) => {
                Error::new(kind, format!("{} does not exist; create it first", describe(self.paths, parent)))
            }
            _ => e,
        })
    }

    /// Restores one entry if it is missing. Returns it if it is a directory with more to compare.
    async fn entry(&mut self, dir: &Pair, name: &[u8], was: Attr) -> Result<Option<Pair>> {
        let path = join(&dir.path, name);
        let then = was.ino;
        let is_directory = was.kind == FileKind::Directory;
        let now = match self.evaluate(&path, dir, was)? {
            RestoreAction::Skip => return Ok(None),
            RestoreAction::Exists(now) => Some((now.kind, Some(now.ino))),
            RestoreAction::Restore(source, attr) => {
                let item = Item { target: self.target(&path), parent: dir.now, source, attr };
                let kind = item.attr.kind;
                let restored = self.restore(&item).await;
                self.count(&item, restored).await?.map(|ino| (kind, ino))
            }
        };
        Ok(match now {
            Some((FileKind::Directory, now)) if is_directory => Some(Pair { path, then, now }),
            _ => None,
        })
    }

    /// Restores what is missing in a directory. Returns its subdirectories.
    async fn directory(&mut self, dir: &Pair) -> Result<Vec<Pair>> {
        let mut after = 0;
        let mut inside = Vec::new();
        loop {
            let rows = self.backup.content.view().readdir(dir.then, after, READDIR_PAGE)?;
            let Some(last) = rows.last() else { return Ok(inside) };
            after = last.cookie;
            let mut items = Vec::new();
            for row in rows {
                if row.attr.kind == FileKind::Directory {
                    inside.extend(self.entry(dir, &row.name, row.attr).await?);
                    continue;
                }
                let path = join(&dir.path, &row.name);
                if let RestoreAction::Restore(source, attr) = self.evaluate(&path, dir, row.attr)? {
                    items.push(Item { target: self.target(&path), parent: dir.now, source, attr });
                }
            }
            self.restore_all(items).await?;
        }
    }

    fn evaluate(&mut self, path: &[u8], dir: &Pair, was: Attr) -> Result<RestoreAction> {
        let view = self.meta.read_stale();
        let target = self.target(path);
        let parent = dir.now;
        if let Some(parent) = parent {
            match view.lookup(parent, split(&target).1) {
                Ok(now) => {
                    let is_same = now.ino == was.ino && has_content(&now, &was);
                    self.done.changed += u64::from(!is_same && self.to.is_none());
                    if self.permissions
                        && may_reset(&now, &was)
                        && !has_permissions(view.as_ref(), &self.backup.content.view(), was.ino)?
                    {
                        let source = Source::Permissions;
                        self.later.push(Item { target, parent: Some(parent), source, attr: was });
                    }
                    return Ok(RestoreAction::Exists(now));
                }
                Err(e) if e.kind() == Kind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        if let Some(entry) = self.deleted.after.remove(path) {
            return Ok(RestoreAction::Restore(Source::Trash(entry.id), entry.attr));
        }
        if self.deleted.before.contains(&was.ino) {
            return Ok(RestoreAction::Skip);
        }
        let elsewhere = match view.attr(was.ino) {
            Ok(now) => Some(now).filter(|now| now.nlink > 0 || self.deleted.inodes.contains(&was.ino)),
            Err(e) if e.kind() == Kind::NotFound => None,
            Err(e) => return Err(e),
        };
        drop(view);
        let Some(now) = elsewhere.filter(|_| self.to.is_none()) else {
            return Ok(RestoreAction::Restore(Source::Backup(dir.then), was));
        };
        if was.kind != FileKind::Directory && was.nlink > 1 && !has_new_owners_data(&now, &was) {
            self.later.push(Item { target, parent, source: Source::Link(dir.then), attr: was });
        } else {
            self.done.moved += 1;
        }
        Ok(RestoreAction::Skip)
    }

    /// Restores what the trash has and the backup does not: it was created in between.
    async fn newer_than_backup(&mut self) -> Result<()> {
        let left = std::mem::take(&mut self.deleted.after).into_iter();
        // Sorted by path, so each directory comes before its contents.
        let (dirs, files): (Vec<_>, Vec<_>) =
            left.partition(|(_, entry)| entry.attr.kind == FileKind::Directory);
        let mut needed = BTreeSet::new();
        for (path, _) in &files {
            let mut above = split(path).0;
            while !above.is_empty() && needed.insert(above) {
                above = split(above).0;
            }
        }
        let dirs: Vec<_> = dirs.into_iter().filter(|(path, _)| needed.contains(path.as_slice())).collect();
        for (path, entry) in dirs {
            let items = self.place(path, entry).into_iter().collect();
            self.restore_all(items).await?;
        }
        let items = files.into_iter().filter_map(|(path, entry)| self.place(path, entry)).collect();
        self.restore_all(items).await
    }

    /// Finds where an entry of the trash goes; `None` if something is there now.
    fn place(&self, path: Vec<u8>, entry: Trashed) -> Option<Item> {
        let target = self.target(&path);
        let view = self.meta.read_stale();
        // If it does not exist, restoring reports that. A dry run may only have pretended to create it.
        let parent = look_up(view.as_ref(), &names(split(&target).0)).map_or(InodeId(0), |dir| dir.ino);
        let exists = view.lookup(parent, split(&target).1).is_ok();
        let parent = Some(parent).filter(|parent| !self.dry_run || *parent != InodeId(0));
        let item = Item { target, parent, source: Source::Trash(entry.id), attr: entry.attr };
        (!exists).then_some(item)
    }

    async fn restore_all(&mut self, items: Vec<Item>) -> Result<()> {
        for some in items.chunks(CHANGES_MAX) {
            let tried = join_all(some.iter().map(|item| self.restore(item))).await;
            for (item, tried) in some.iter().zip(tried) {
                self.count(item, tried).await?;
            }
            self.progress.try_send(&self.done);
        }
        Ok(())
    }

    /// Fails if restoring an entry would open it to other users.
    fn check_exposure(&self, item: &Item) -> Result<()> {
        let Some(directory) = item.parent else { return Ok(()) };
        let now = self.meta.read_stale();
        let then = self.backup.content.view();
        let now = now.as_ref();
        let attr = &item.attr;
        let levels = levels(&item.target, self.to.as_deref());
        let to = Destination { directory, levels, is_restored: self.made.contains(&directory) };
        match item.source {
            Source::Trash(id) => check_directories(now, now.directory_of(id.ino)?, attr, now, to),
            Source::Link(was_in) => check_directories(&then, was_in, attr, now, to),
            Source::Backup(was_in) => {
                check_directories(&then, was_in, attr, now, to)?;
                check_sharing(attr, self.shares.get(&attr.ino).copied(), now, directory)
            }
            Source::Permissions => Ok(()),
        }
    }

    /// Returns `None` for what a dry run would restore.
    async fn restore(&self, item: &Item) -> Result<Option<InodeId>> {
        self.check_exposure(item)?;
        let name = split(&item.target).1;
        let Some(parent) = item.parent.filter(|_| !self.dry_run) else {
            if matches!(item.source, Source::Backup(_)) && item.attr.kind == FileKind::File {
                content(self.meta.read_stale().as_ref(), &self.backup.content.view(), item.attr.ino)?;
            }
            return Ok(None);
        };
        let op = match item.source {
            Source::Trash(id) => Op::Restore { id, parent, name: name.to_vec() },
            Source::Link(_) => Op::Link { ino: item.attr.ino, parent, name: name.to_vec() },
            Source::Permissions => {
                set_permissions(self.meta, &self.backup.content, &item.attr, item.attr.ino).await?;
                return Ok(Some(item.attr.ino));
            }
            Source::Backup(_) => {
                // Copies need it, too, or a shared directory above would open what only one group could read.
                let share = self.shares.get(&item.attr.ino).copied();
                let made = recreate(self.meta, &self.backup.content, &item.attr, share, parent, name);
                return made.await.map(Some);
            }
        };
        match self.meta.commit(op).await? {
            Reply::Entry { attr, .. } | Reply::Attr(attr) => Ok(Some(attr.ino)),
            other => {
                Err(Error::new(Kind::Internal, format!("unexpected reply to restoring a file: {other:?}")))
            }
        }
    }

    /// Counts a result. Returns `None` if the entry could not be restored; fails if others cannot be, either.
    async fn count(
        &mut self,
        item: &Item,
        tried: Result<Option<InodeId>>,
    ) -> Result<Option<Option<InodeId>>> {
        let kind = match tried {
            Ok(ino) => {
                if matches!(item.source, Source::Permissions) {
                    self.done.permissions += 1;
                } else if item.attr.kind == FileKind::Directory {
                    self.done.directories += 1;
                    self.made.extend(ino);
                } else {
                    self.done.files += 1;
                    self.done.bytes += item.attr.size;
                }
                return Ok(Some(ino));
            }
            Err(e) if e.kind() == Kind::NoData || affects_one_entry(e.kind()) => e.kind(),
            Err(e) => return Err(e.context("restore")),
        };
        self.done.failed += 1;
        self.done.lost += u64::from(kind == Kind::NoData);
        let reason = if kind == Kind::NoData { "its data does not exist any more" } else { explain(kind) };
        self.progress.send(Failed { path: describe(self.paths, &item.target), why: reason.into() }).await;
        Ok(None)
    }
}
