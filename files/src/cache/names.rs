//! Which names may be cached, and until when. When another node changes a name, the kernel is told to
//! invalidate just that one (docs/adr/0008-names-one-by-one.md).
//!
//! An invalidation needs the directory's lock, which the kernel holds while one of its own requests changes
//! the directory and waits for the cluster. The cluster in turn waits for this node to invalidate the name.
//! To avoid this deadlock, names are not cacheable in directories that this node changes, except those of
//! directories that are delegated to it: others have to ask for these first.

use super::notifier::{Name, Notification, Sent, all_sent};
use super::{Cache, FoundName, LATE, TTL_MAX};
use hfcache_base::meta::{Applied, Change, FileKind, Op, RenameMode};
use hfcache_base::placement::mix;
use hfcache_base::seam::Wait;
use hfcache_base::{InodeId, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long names in a directory stay uncacheable after this node changed it. Longer than the lifetime of any
/// cached name that is not immutable.
const REST_MS: u64 = 10_000;
/// Most names that may be cached.
const NAMES_MAX: usize = 1 << 17;
const SHARDS: usize = 64;
const SLOTS: usize = 1 << 16;

fn slot(dir: InodeId, name: &[u8]) -> usize {
    let mut hash = DefaultHasher::new();
    (dir.0, name).hash(&mut hash);
    hash.finish() as usize % SLOTS
}

/// Cached names of some inodes, and when each expires.
#[derive(Default)]
struct Shard {
    names: HashMap<InodeId, Vec<(Name, u64)>>,
    count: usize,
    /// Full at the last cleanup; no new one before this time.
    full: u64,
}

impl Shard {
    fn add(&mut self, ino: InodeId, name: Name, until: u64, now: u64) -> bool {
        let names = self.names.entry(ino).or_default();
        if let Some(known) = names.iter_mut().find(|(known, _)| *known == name) {
            known.1 = until.max(known.1);
            return true;
        }
        if self.count >= NAMES_MAX / SHARDS && !self.prune(now) {
            return false;
        }
        self.names.entry(ino).or_default().push((name, until));
        self.count += 1;
        true
    }

    /// Drops expired names. Returns whether there is space now.
    fn prune(&mut self, now: u64) -> bool {
        if now < self.full {
            return false;
        }
        self.names.retain(|_, names| {
            names.retain(|(_, until)| *until >= now);
            !names.is_empty()
        });
        self.count = self.names.values().map(Vec::len).sum();
        let room = self.count < NAMES_MAX / SHARDS;
        if !room {
            self.full = now + 100;
        }
        room
    }

    fn take(&mut self, ino: InodeId, which: impl Fn(&Name) -> bool) -> Vec<(Name, u64)> {
        let Some(names) = self.names.get_mut(&ino) else { return Vec::new() };
        let taken: Vec<_> = names.extract_if(.., |(name, _)| which(name)).collect();
        self.count -= taken.len();
        if names.is_empty() {
            self.names.remove(&ino);
        }
        taken
    }
}

/// All times are in milliseconds.
pub(super) struct CachedNames {
    shards: Box<[Mutex<Shard>]>,
    /// When each name expires, by its hash. Saves a lookup for names that are not cached.
    hints: Box<[AtomicU64]>,
    /// Until when the names in each directory are not cacheable, by the hash of the directory.
    changed_here: Box<[AtomicU64]>,
    /// Names are about to change: what is read now must not be cached.
    changing: AtomicBool,
    /// When the last cached name expires.
    until: AtomicU64,
    /// The whole state was replaced: no cached name is valid.
    void: AtomicBool,
    /// Names being changed by this node's own front end, which learns the result from the reply.
    own: Mutex<HashMap<Name, usize>>,
}

impl Default for CachedNames {
    fn default() -> Self {
        let slots = || (0..SLOTS).map(|_| AtomicU64::new(0)).collect();
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            hints: slots(),
            changed_here: slots(),
            changing: AtomicBool::new(false),
            until: AtomicU64::new(0),
            void: AtomicBool::new(false),
            own: Mutex::default(),
        }
    }
}

impl CachedNames {
    fn shard(&self, ino: InodeId) -> &Mutex<Shard> {
        &self.shards[mix(ino.0) as usize % SHARDS]
    }

    fn changes_here(&self, dir: InodeId) -> &AtomicU64 {
        &self.changed_here[mix(dir.0) as usize % SLOTS]
    }

    pub(super) fn is_changed_here(&self, dir: InodeId, now: u64) -> bool {
        self.changes_here(dir).load(Ordering::SeqCst) > now
    }

    /// Registers a name of an inode as cached; returns whether it may be cached. Check
    /// [`CachedNames::is_changing`] afterwards: a change sets that flag before it looks for cached names, so
    /// one side always sees the other.
    pub(super) fn add(&self, ino: InodeId, found: FoundName<'_>, until: u64, now: u64) -> bool {
        let FoundName { dir, name, is_own } = found;
        if !is_own && self.is_changed_here(dir, now) {
            return false;
        }
        if !self.shard(ino).lock().add(ino, (dir, name.to_vec()), until, now) {
            return false;
        }
        self.hints[slot(dir, name)].fetch_max(until, Ordering::SeqCst);
        self.until.fetch_max(until, Ordering::SeqCst);
        true
    }

    /// Whether what was just read may already be out of date.
    pub(super) fn is_changing(&self) -> bool {
        self.changing.load(Ordering::SeqCst)
    }

    fn hint(&self, (dir, name): (InodeId, &[u8]), now: u64) -> bool {
        self.hints[slot(dir, name)].load(Ordering::SeqCst) >= now
    }

    /// Records a rename: the kernel moves its dentry, which keeps its expiry time.
    fn moves(&self, ino: InodeId, from: (InodeId, &[u8]), to: (InodeId, &[u8]), now: u64) {
        let mut shard = self.shard(ino).lock();
        let until = shard
            .names
            .get(&ino)
            .into_iter()
            .flatten()
            .find(|((dir, name), _)| (*dir, name.as_slice()) == from);
        if let Some(until) = until.map(|(_, until)| *until).filter(|until| *until >= now) {
            // Record it even if the limit is reached: the kernel does have it.
            shard.names.entry(ino).or_default().push(((to.0, to.1.to_vec()), until));
            shard.count += 1;
            self.hints[slot(to.0, to.1)].fetch_max(until, Ordering::SeqCst);
        }
    }
}

/// A change of names or directories by this node's front end.
pub(crate) struct OwnChange<'a> {
    cache: &'a Cache,
    names: Vec<Name>,
    dirs: Vec<InodeId>,
    /// Whether the change may take effect although the front end sees an error, or has stopped waiting.
    outcome_unknown: bool,
    /// One of the names was immutable. On a rename, the kernel gives its lifetime to the other one.
    was_immutable: bool,
}

impl OwnChange<'_> {
    pub(crate) fn finished<T>(mut self, result: &Result<T>) {
        self.outcome_unknown = result.as_ref().is_err_and(|e| e.kind().leaves_outcome_unknown());
    }
}

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        self.cache.cache_no_names_in(&self.dirs);
        for name in &self.names {
            if self.outcome_unknown {
                let _nobody_waits = self.cache.notifier.send(Notification::Gone(name.clone()));
            } else if self.was_immutable {
                let _nobody_waits = self.cache.notifier.send(Notification::Doubtful(name.clone()));
            }
            let mut own = self.cache.names.own.lock();
            if let Some(count) = own.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    own.remove(name);
                }
            }
        }
    }
}

impl Cache {
    pub(super) fn now_ms(&self) -> u64 {
        self.env.clock.now().0.as_millis() as u64
    }

    /// Makes names in these directories uncacheable for a while.
    pub(crate) fn cache_no_names_in(&self, dirs: &[InodeId]) {
        let until = self.now_ms() + REST_MS;
        for dir in dirs {
            self.names.changes_here(*dir).fetch_max(until, Ordering::SeqCst);
        }
    }

    /// Makes the front end look up the names of an inode again, soon.
    pub(crate) fn expire_names_of(&self, ino: InodeId) {
        let names = self.names.shard(ino).lock().names.get(&ino).cloned().unwrap_or_default();
        let names = names.into_iter().filter(|(_, until)| *until >= self.now_ms()).map(|(name, _)| name);
        let keeps_names = self.front().is_some_and(super::FrontCache::keeps_names);
        for name in names.chain(self.immutable_names(ino)).filter(|_| keeps_names) {
            let _nobody_waits = self.notifier.send(Notification::Doubtful(name));
        }
    }

    /// Begins a change by this node's front end. Call this before proposing the operation.
    pub(crate) fn own_change(&self, op: &Op) -> OwnChange<'_> {
        let names: Vec<Name> = match op {
            Op::Create { parent, name, .. }
            | Op::Link { parent, name, .. }
            | Op::Unlink { parent, name, .. }
            | Op::Rmdir { parent, name } => vec![(*parent, name.clone())],
            Op::Rename { parent, name, new_parent, new_name, mode, .. } => {
                self.renames((*parent, name), (*new_parent, new_name), *mode);
                vec![(*parent, name.clone()), (*new_parent, new_name.clone())]
            }
            _ => Vec::new(),
        };
        // The kernel holds the locks of these directories until it gets a reply.
        let mut dirs: Vec<InodeId> = names.iter().map(|(dir, _)| *dir).collect();
        if let Op::SetAttr { ino, .. } | Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } = op
            && self.env.meta.read_stale().attr(*ino).is_ok_and(|attr| attr.kind == FileKind::Directory)
        {
            dirs.push(*ino);
        }
        self.cache_no_names_in(&dirs);
        let mut was_immutable = false;
        for name in &names {
            was_immutable |= self.release_name(name);
            *self.names.own.lock().entry(name.clone()).or_default() += 1;
        }
        OwnChange { cache: self, names, dirs, outcome_unknown: true, was_immutable }
    }

    fn renames(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), mode: RenameMode) {
        let now = self.now_ms();
        let state = self.env.meta.read_stale();
        if self.names.hint(from, now)
            && let Ok(attr) = state.lookup(from.0, from.1)
        {
            self.names.moves(attr.ino, from, to, now);
        }
        if mode == RenameMode::Exchange
            && self.names.hint(to, now)
            && let Ok(attr) = state.lookup(to.0, to.1)
        {
            self.names.moves(attr.ino, to, from, now);
        }
    }

    /// Invalidates the names that a batch is about to change. Resolves once none of them is cached.
    pub(crate) fn announced(self: &Arc<Self>, batch: &[Applied]) -> Option<Wait> {
        self.front().filter(|front| front.keeps_names())?;
        let changes = || batch.iter().flat_map(|a| a.changes.iter().map(|change| (a.session.0, change)));
        if !changes().any(|(_, change)| matches!(change, Change::Entry { .. } | Change::Owner(_))) {
            return None;
        }
        self.names.changing.store(true, Ordering::SeqCst);
        let own = self.env.session.id.load(Ordering::Relaxed);
        let now = self.now_ms();
        let mut until = now;
        let mut sent: Vec<Sent> = Vec::new();
        let mut tell = |notification: Notification, end: u64| {
            until = until.max(end);
            sent.push(self.notifier.send(notification));
        };
        let state = self.env.meta.read_stale();
        for (session, change) in changes() {
            let remote = session != own || own == 0;
            if let Change::Entry { parent, name } = change {
                let name = (*parent, name.clone());
                if self.release_name(&name) {
                    // If the kernel holds the lock for longer, the cluster must not wait for minutes.
                    tell(Notification::Gone(name), now + (TTL_MAX + LATE).as_millis() as u64);
                }
            }
            match change {
                Change::Entry { parent, name } if self.names.hint((*parent, name), now) => {
                    let name = (*parent, name.clone());
                    if !remote && self.names.own.lock().contains_key(&name) {
                        continue;
                    }
                    // What a light member does not have, it has not used for longer than the kernel caches
                    // it.
                    let Ok(attr) = state.lookup(name.0, &name.1) else { continue };
                    let known = self.names.shard(attr.ino).lock().take(attr.ino, |known| *known == name);
                    for (name, end) in known.into_iter().filter(|(_, end)| *end >= now) {
                        tell(Notification::Gone(name), end);
                    }
                }
                // The kernel checks an inode's owner without revalidating stale attributes. It only refreshes
                // them when it looks up the name.
                Change::Owner(ino) if remote => {
                    let known = self.names.shard(*ino).lock().take(*ino, |_| true);
                    for (name, end) in known.into_iter().filter(|(_, end)| *end >= now) {
                        tell(Notification::Doubtful(name), end);
                    }
                }
                _ => {}
            }
        }
        // Wait no longer than that: by then they have expired anyway.
        all_sent(&self.env.clock, sent, Duration::from_millis(until - now))
    }

    /// The announced changes can be read now.
    pub(crate) fn changes_applied(&self) {
        self.names.changing.store(false, Ordering::SeqCst);
    }

    /// The whole state was replaced.
    pub(crate) fn state_replaced(&self) {
        self.names.void.store(true, Ordering::SeqCst);
    }

    /// Resolves once all cached names of a replaced state have expired.
    pub(crate) fn names_forgotten(self: &Arc<Self>) -> Option<Wait> {
        if !self.names.void.swap(false, Ordering::SeqCst) {
            return None;
        }
        let left = self.names.until.load(Ordering::SeqCst).saturating_sub(self.now_ms());
        let clock = Arc::clone(&self.env.clock);
        (left > 0)
            .then(|| -> Wait { Box::pin(async move { clock.sleep(Duration::from_millis(left)).await }) })
    }
}
