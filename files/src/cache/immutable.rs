//! Published content of a managed cache never changes. So it is read without a lease, and the kernel keeps
//! its names and attributes for minutes. It can only be removed, or become private. A node with a lease tells
//! the kernel of that before it takes effect, and one without as soon as it hears of it.
//!
//! The top of the mount and the names in it are never cached for long. So each use of a path still reaches
//! this node, which refuses if it has been cut off for too long.

use super::notifier::{Name, Notification};
use super::{Cache, Entry, FoundName, LATE};
use crate::Files;
use crate::env::Lease;
use hfcache_base::handover::Topic;
use hfcache_base::meta::{Applied, Attr, Change};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{InodeId, Result, versioned};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(300);
/// A result may reach the kernel this much later on a machine that is overloaded.
const MARGIN: Duration = Duration::from_secs(30);
/// Further names are cached like all others.
const NAMES_MAX: usize = 4_096;

/// Decides by the path from the top of the mount, with a slash before each name. It is only asked about what
/// is in a directory that it has accepted.
pub type IsImmutable = fn(&[u8], &Attr) -> bool;

/// A note of what the kernel has cached as immutable, for the next process, which has to invalidate it.
#[derive(Serialize, Deserialize)]
pub(crate) struct ImmutableNote {
    pub(crate) ino: InodeId,
    pub(crate) names: Vec<Name>,
}

versioned!(11: ImmutableNote);

#[derive(Default)]
struct Kept {
    path: Vec<u8>,
    names: Vec<Name>,
    until: MonotonicTime,
}

#[derive(Default)]
struct Registry {
    inodes: BTreeMap<InodeId, Kept>,
    names: BTreeMap<Name, InodeId>,
    /// What to invalidate once more, and when: a result that was on its way may have brought it back.
    repeats: BTreeMap<InodeId, (Vec<Name>, MonotonicTime)>,
}

impl Registry {
    /// Returns its names.
    fn remove(&mut self, ino: InodeId) -> Option<Vec<Name>> {
        let names = self.inodes.remove(&ino)?.names;
        for name in &names {
            if self.names.get(name) == Some(&ino) {
                self.names.remove(name);
            }
        }
        Some(names)
    }

    fn children(&self, dir: InodeId) -> impl Iterator<Item = InodeId> {
        self.names.range((dir, Vec::new())..).take_while(move |(name, _)| name.0 == dir).map(|(_, ino)| *ino)
    }
}

#[derive(Default)]
pub(super) struct Immutable {
    /// The top of the mount, and the rule that says what is immutable.
    rule: OnceLock<(InodeId, IsImmutable)>,
    registry: Mutex<Registry>,
}

impl Files {
    /// Says what never changes below `root`. Of that, only what [`Files::serve_in_outages`] allows counts.
    pub fn cache_immutable(&self, root: InodeId, rule: IsImmutable) -> Result<()> {
        let immutable = &self.cache.immutable;
        for (_, ImmutableNote { ino, names }) in self.env.handover.all(Topic::Immutable)? {
            immutable.registry.lock().repeats.insert(ino, (names, MonotonicTime::default()));
        }
        immutable.rule.get_or_init(|| (root, rule));
        Ok(())
    }

    /// Like [`crate::env::Env::view_of`], but needs no lease if the inode, or the one with this name in it,
    /// is immutable. Only for the mount: eviction relies on exact reads by the node itself.
    pub(crate) async fn view_for_load<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl Fn(&dyn MetaView, Lease) -> Result<T>,
    ) -> Result<T> {
        if self.for_cache
            && let Some(result) =
                self.env.view_now(&read).or_else(|| self.cache.view_immutable(ino, name, &read))
        {
            return result;
        }
        self.env.view_of(ino, name, read).await
    }

    /// Like [`Files::entry`], with long lifetimes if it is immutable.
    pub(crate) fn lasting_entry(
        &self,
        view: &dyn MetaView,
        attr: Attr,
        lease: &Lease,
        name: Option<FoundName<'_>>,
    ) -> Entry {
        let mut entry = self.entry(attr, lease, name);
        if self.for_cache && self.cache.register(view, &entry.attr, name) {
            self.cache.prolong(&mut entry, lease, name);
        }
        entry
    }
}

impl Cache {
    /// The path of an inode that is registered, or of a name in it.
    fn path_of(&self, ino: InodeId, name: Option<&[u8]>) -> Option<Vec<u8>> {
        let (root, _) = self.immutable.rule.get()?;
        let mut path = Vec::new();
        if ino != *root {
            path.clone_from(&self.immutable.registry.lock().inodes.get(&ino)?.path);
        }
        if let Some(name) = name {
            path.push(b'/');
            path.extend(name);
        }
        Some(path)
    }

    fn is_immutable(&self, view: &dyn MetaView, path: &[u8], attr: &Attr) -> bool {
        let Some((root, rule)) = self.immutable.rule.get() else { return false };
        rule(path, attr)
            && !self.env.is_fenced()
            && !self.env.outage.has_begun()
            && self.env.may_serve(view, *root, None)
    }

    fn is_root(&self, ino: InodeId) -> bool {
        self.immutable.rule.get().is_some_and(|(root, _)| *root == ino)
    }

    /// Runs `read` on the last known state if the inode or name is immutable. A missing name gives `None`,
    /// because only a lease can tell that a name does not exist.
    fn view_immutable<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl Fn(&dyn MetaView, Lease) -> T,
    ) -> Option<T> {
        let path = self.path_of(ino, name)?;
        let lease = Lease { until: None, seen: self.env.seen() };
        let view = self.env.meta.read_stale();
        let attr = name.map_or_else(|| view.attr(ino), |name| view.lookup(ino, name)).ok()?;
        let value = self.is_immutable(view.as_ref(), &path, &attr).then(|| read(view.as_ref(), lease))?;
        (view.settles_at().is_none() && view.recalls().is_empty() && !view.is_incomplete()).then_some(value)
    }

    /// Returns whether it is immutable, and its changes are watched from now on.
    fn register(&self, view: &dyn MetaView, attr: &Attr, found: Option<FoundName<'_>>) -> bool {
        let ino = attr.ino;
        let path = self.path_of(found.map_or(ino, |found| found.dir), found.map(|found| found.name));
        let Some(path) = path.filter(|path| !path.is_empty() && self.is_immutable(view, path, attr)) else {
            return false;
        };
        let until = self.env.clock.now().after(TTL + MARGIN);
        let mut registry = self.immutable.registry.lock();
        let Registry { inodes, names, .. } = &mut *registry;
        let Some(FoundName { dir, name, .. }) = found else {
            return inodes.get_mut(&ino).map(|kept| kept.until = until).is_some();
        };
        let name = (dir, name.to_vec());
        let is_full = names.len() >= NAMES_MAX && !names.contains_key(&name);
        if is_full || !self.is_root(dir) && !inodes.contains_key(&dir) {
            return false;
        }
        // A light member only hears of a name while it keeps the directory.
        inodes.entry(dir).or_default().until = until;
        let kept = inodes.entry(ino).or_insert_with(|| Kept { path, ..Kept::default() });
        kept.until = until;
        if !kept.names.contains(&name) {
            kept.names.push(name.clone());
            let record = ImmutableNote { ino, names: kept.names.clone() };
            self.env.handover.put(Topic::Immutable, &ino.0.to_be_bytes(), &record);
        }
        names.insert(name, ino);
        true
    }

    /// Extends the lifetimes of an immutable entry. As in [`Cache::lifetimes`], the checks for changes come
    /// after the registration.
    fn prolong(&self, entry: &mut Entry, lease: &Lease, name: Option<FoundName<'_>>) {
        let keeps_name = name.is_some_and(|name| {
            !self.is_root(name.dir)
                && self.front().is_some_and(super::FrontCache::keeps_names)
                && !self.names.is_changed_here(name.dir, self.now_ms())
                && !self.names.is_changing()
        });
        if self.env.seen() != lease.seen {
            return;
        }
        entry.attr_ttl = TTL;
        if keeps_name {
            entry.name_ttl = TTL;
        }
    }

    fn invalidate(&self, ino: InodeId, names: &[Name]) {
        if let Some(front) = self.front() {
            front.attr_changed(ino);
            for name in names.iter().filter(|name| front.keeps_names() && !self.is_root(name.0)) {
                let _nobody_waits = self.notifier.send(Notification::Doubtful(name.clone()));
            }
        }
    }

    fn invalidate_twice(&self, ino: InodeId, names: Vec<Name>) {
        self.invalidate(ino, &names);
        let mut registry = self.immutable.registry.lock();
        let (all, due) = registry.repeats.entry(ino).or_default();
        all.retain(|name| !names.contains(name));
        all.extend(names);
        *due = self.env.clock.now().after(LATE);
    }

    /// Makes the front end ask again about these inodes and everything below them.
    pub(crate) fn release_immutable(&self, mut inodes: Vec<InodeId>) {
        while let Some(ino) = inodes.pop() {
            let mut registry = self.immutable.registry.lock();
            let Some(names) = registry.remove(ino) else { continue };
            inodes.extend(registry.children(ino));
            drop(registry);
            self.invalidate_twice(ino, names);
        }
    }

    /// A name is about to change. Returns whether the front end may have it for long.
    pub(super) fn release_name(&self, name: &Name) -> bool {
        let ino = self.immutable.registry.lock().names.get(name).copied();
        self.release_immutable(Vec::from_iter(ino));
        ino.is_some() && !self.is_root(name.0)
    }

    pub(super) fn immutable_names(&self, ino: InodeId) -> Vec<Name> {
        self.immutable.registry.lock().inodes.get(&ino).map(|kept| kept.names.clone()).unwrap_or_default()
    }

    pub(crate) fn immutable_inodes(&self) -> Vec<InodeId> {
        self.immutable.registry.lock().inodes.keys().copied().collect()
    }

    /// Checks whether changes affect what is cached as immutable. Call this for all changes, once they can be
    /// read.
    pub(crate) fn check_immutable(&self, batch: &[Applied]) {
        let Some((_, rule)) = self.immutable.rule.get() else { return };
        for change in batch.iter().flat_map(|applied| &applied.changes) {
            let Some(ino) = change.inode() else { continue };
            let path = self.immutable.registry.lock().inodes.get(&ino).map(|kept| kept.path.clone());
            let Some(path) = path else { continue };
            let stays = match change {
                Change::Inode { data: false, .. } | Change::Entry { .. } => {
                    self.env.meta.read_stale().attr(ino).is_ok_and(|attr| rule(&path, &attr))
                }
                Change::LockGranted { .. } | Change::Recall { .. } | Change::LocksReturned(_) => continue,
                _ => false,
            };
            if stays {
                self.invalidate_twice(ino, Vec::new());
            } else {
                self.release_immutable(vec![ino]);
            }
        }
    }

    /// Repeats invalidations, and forgets what has expired.
    pub(crate) fn sweep_immutable(&self) {
        if self.front().is_none() {
            return;
        }
        let now = self.env.clock.now();
        let due =
            Vec::from_iter(self.immutable.registry.lock().repeats.extract_if(.., |_, (_, due)| *due <= now));
        for (ino, (names, _)) in &due {
            self.invalidate(*ino, names);
        }
        let mut registry = self.immutable.registry.lock();
        let expired = registry.inodes.iter().filter(|(_, kept)| kept.until < now);
        let expired = Vec::from_iter(expired.map(|(ino, _)| *ino));
        for ino in &expired {
            registry.remove(*ino);
        }
        for ino in due.into_iter().map(|(ino, _)| ino).chain(expired) {
            if !registry.inodes.contains_key(&ino) {
                self.env.handover.remove(Topic::Immutable, &ino.0.to_be_bytes());
            }
        }
    }
}
