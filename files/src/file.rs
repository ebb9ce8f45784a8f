//! A file that is open on this node, shared by all who have it open: committed content, overlaid with bytes
//! that were written here and are not saved yet.
//!
//! Its bytes are clean, dirty or being saved ([`Dirty`]), and its inode has a name or not (`Link`). Only
//! the modules below this one change these states.

mod append;
mod coverage;
mod draft;
mod end;
mod follow;
mod link;
mod local_copy;
mod merge;
mod passthrough;
mod quota;
mod ranges;
mod read;
mod save;
mod set_id;
mod write;

pub use coverage::Load;
pub(crate) use end::Growing;
pub(crate) use follow::{Follower, holder};
pub(crate) use passthrough::{CopyRecord, KernelCopy, NextOpen, Use, twin_of};
pub use passthrough::{is_twin, without_twin};
pub use ranges::Allocate;
pub use read::Data;
pub(crate) use write::{WriteAt, Written};

use crate::committed::Committed;
use crate::committed::readahead::Readahead;
use crate::dirty::{Dirty, Recovered};
use crate::env::{Env, puts_per_file};
use crate::locks::owners::LockOwners;
use hfcache_base::meta::{Attr, Content, Timestamp};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{InodeId, Kind, Result};
use link::LinkState;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, Semaphore};

pub(crate) struct OpenFile {
    pub(crate) ino: InodeId,
    env: Arc<Env>,
    stale: Stale,
    pub(crate) link: LinkState,
    /// The mutable state. Its lock is held only during a local write, never across an `await`.
    state: Mutex<State>,
    /// Serializes commits of size, mtime and content through this file.
    commit: tokio::sync::Mutex<()>,
    /// Notified when a chunk was stored or given up, and when a save has ended.
    progress: Notify,
    /// Limits the chunks being stored.
    slots: Semaphore,
    /// A background save is queued or running.
    saving_late: AtomicBool,
    /// Known to have no set-id bits; reset when the inode changes.
    no_set_id: AtomicBool,
    /// Somebody has opened it for more than a backup.
    in_use: AtomicBool,
    pub(crate) kernel: passthrough::KernelInodes,
    readahead: Mutex<Readahead>,
    pub(crate) lock_owners: LockOwners,
    coverage: Mutex<coverage::Coverage>,
}

struct State {
    committed: Arc<Committed>,
    /// Written on top of that.
    dirty: Option<Dirty>,
    /// When the oldest bytes were written that no save has picked up.
    written: Option<MonotonicTime>,
    /// Time of the last write, until it is committed.
    mtime: Option<Timestamp>,
    /// An error not reported to anyone yet.
    error: Option<Kind>,
    /// Why the last chunk could not be stored.
    put_error: Option<Kind>,
    /// How many dirty bytes fit into this file's quotas, and until when that figure is trusted.
    headroom: Option<(u64, MonotonicTime)>,
    end: end::End,
    route: draft::Route,
}

impl State {
    /// Includes dirty bytes.
    fn size(&self) -> u64 {
        match self.dirty.as_ref() {
            Some(dirty) if dirty.append.is_some() => self.committed.size() + dirty.data.bytes(),
            Some(dirty) => self.committed.size().max(dirty.end),
            None => self.committed.size(),
        }
    }

    /// Whether content read now may include bytes that still count as dirty.
    fn may_be_committed(&self) -> bool {
        self.dirty.as_ref().is_some_and(Dirty::may_be_committed)
    }

    /// Installs newer content. Returns `false` while an append is being committed: the content may include it
    /// already, and it would show up twice.
    fn install(&mut self, newer: Arc<Committed>) -> bool {
        if newer.version() <= self.committed.version() {
            return true;
        }
        if self.may_be_committed() {
            return false;
        }
        if let Some(dirty) = self.dirty.as_mut().filter(|u| !u.kept.is_empty()) {
            dirty.kept = local_copy::unchanged(&self.committed.content, &newer.content, &dirty.kept);
        }
        let wants_copy = self.committed.wants_copy.load(Ordering::Relaxed);
        if wants_copy || self.route == draft::Route::Passed {
            newer.wants_copy.store(wants_copy, Ordering::Relaxed);
        }
        self.committed = newer;
        true
    }

    /// Drops the stage if nothing in it is needed.
    fn prune(&mut self) {
        if self.dirty.as_mut().is_some_and(|dirty| dirty.is_clean() && !dirty.finish()) {
            self.dirty = None;
        }
    }
}

impl OpenFile {
    pub(crate) fn new(env: &Arc<Env>, committed: Arc<Committed>) -> Self {
        Self {
            ino: committed.attr.ino,
            env: Arc::clone(env),
            stale: Stale::default(),
            link: LinkState::default(),
            kernel: passthrough::KernelInodes::new(env, committed.attr.ino),
            state: Mutex::new(State {
                end: end::End::new(committed.size()),
                committed,
                dirty: None,
                written: None,
                mtime: None,
                error: None,
                put_error: None,
                headroom: None,
                route: draft::Route::default(),
            }),
            commit: tokio::sync::Mutex::new(()),
            progress: Notify::new(),
            slots: Semaphore::new(puts_per_file()),
            saving_late: AtomicBool::new(false),
            no_set_id: AtomicBool::new(false),
            in_use: AtomicBool::new(false),
            readahead: Mutex::default(),
            lock_owners: LockOwners::default(),
            coverage: Mutex::default(),
        }
    }

    /// The newest committed content this node has read.
    pub(crate) fn committed(&self) -> Arc<Committed> {
        Arc::clone(&self.state.lock().committed)
    }

    /// Marks the file as in use. Call this for each open that [is a use](crate::OpenMode::is_use).
    pub(crate) fn mark_in_use(&self) {
        self.in_use.store(true, Ordering::Relaxed);
        self.state.lock().committed.wants_copy.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::Relaxed)
    }

    /// Takes over what the last process has not saved.
    pub(crate) fn continue_with(&self, left: Recovered) {
        let Recovered { dirty, time } = left;
        if !dirty.is_clean() {
            let mut state = self.state.lock();
            state.dirty = Some(dirty);
            state.written = Some(self.env.clock.now());
            state.mtime = Some(time);
        }
    }

    /// Includes dirty bytes.
    pub(crate) fn size(&self) -> u64 {
        self.state.lock().size()
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.state.lock().dirty.as_ref().is_some_and(|u| !u.is_clean())
    }

    /// Adds dirty changes to committed attributes.
    pub(crate) fn overlay(&self, attr: &mut Attr) {
        let state = self.state.lock();
        if state.committed.version() > attr.data_version {
            // Saved since these attributes were read: the missing bytes don't count as dirty any more.
            *attr = state.committed.attr.clone();
        }
        if let Some(dirty) = state.dirty.as_ref().filter(|u| !u.is_clean()) {
            attr.size = match &dirty.append {
                // These attributes may include it already.
                Some(_) if dirty.may_be_committed() => {
                    attr.size.max(state.committed.size() + dirty.data.bytes())
                }
                Some(_) => attr.size + dirty.data.bytes(),
                None => attr.size.max(dirty.end),
            };
            attr.allocated = attr.allocated.max((attr.allocated + dirty.data.bytes()).min(attr.size));
        }
        attr.size = attr.size.saturating_sub(state.end.hidden.unwrap_or(0));
        if let Some(mtime) = state.mtime {
            attr.mtime = mtime;
            attr.ctime = attr.ctime.max(mtime);
        }
    }

    /// Installs content that was just read, for example by an open.
    pub(crate) fn install(&self, newer: Arc<Committed>) {
        if !self.state.lock().install(newer) {
            self.stale.mark();
        }
    }

    /// The cached content is out of date.
    pub(crate) fn mark_stale(&self) {
        self.stale.mark();
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.stale.due().is_some()
    }

    /// The committed content, if it differs from the cached one.
    fn newer(&self, view: &dyn MetaView) -> Result<Option<Arc<Committed>>> {
        let known = self.committed().version();
        if view.attr(self.ino)?.data_version == known {
            return Ok(None);
        }
        let (attr, content) = view.content(self.ino)?;
        Ok(Some(Arc::new(Committed::new(attr, content))))
    }

    /// Installs newer content; fails with [`Kind::WouldBlock`] while an append is being committed.
    fn take(&self, newer: Option<Arc<Committed>>) -> Result<()> {
        let Some(newer) = newer else { return Ok(()) };
        if self.state.lock().install(newer) { Ok(()) } else { Err(Kind::WouldBlock.into()) }
    }

    /// Brings the content up to date with everything committed before this call, if that needs no waiting.
    fn refresh_now(&self) -> bool {
        if self.env.is_fenced() {
            let newer = self.env.view_in_outage(self.ino, None, |view, _| self.newer(view));
            return newer.is_some_and(|newer| newer.and_then(|newer| self.take(newer)).is_ok());
        }
        let Some(due) = self.stale.due() else { return true };
        let newer = self.env.view_now(|view, _| self.newer(view));
        let done = newer.is_some_and(|newer| newer.and_then(|newer| self.take(newer)).is_ok());
        if done {
            self.stale.refreshed(due);
        }
        done
    }

    /// Brings the content up to date with everything committed before this call.
    pub(crate) async fn refresh(self: &Arc<Self>) -> Result<()> {
        loop {
            match self.refresh_unless_committing().await {
                Err(e) if e.kind() == Kind::WouldBlock => {
                    let _one_at_a_time = self.commit.lock().await;
                    if self.state.lock().may_be_committed() {
                        // The outcome of the last commit is unknown: propose it again.
                        self.save_append().await?;
                    }
                }
                result => return result,
            }
        }
    }

    /// Like [`OpenFile::refresh`], but fails with [`Kind::WouldBlock`] while an append is being committed.
    async fn refresh_unless_committing(&self) -> Result<()> {
        let due = match self.stale.due() {
            None if !self.env.is_fenced() => return Ok(()),
            due => due,
        };
        let newer = self.env.view_of(self.ino, None, |view, _| self.newer(view)).await?;
        self.take(newer)?;
        if let Some(due) = due {
            self.stale.refreshed(due);
        }
        Ok(())
    }

    /// The committed content after this node changed it. If it includes changes by others that may not be
    /// returned yet, the file is marked stale, and the next reader reads it again and waits.
    fn load(&self) -> Result<(Attr, Content)> {
        let view = self.env.meta.read_stale();
        let loaded = view.content(self.ino);
        if view.settles_at().is_some() {
            self.stale.mark();
        }
        loaded
    }
}

/// Counts changes of the content instead of flagging them: until newer content is installed, every reader
/// must refresh it, not only the first one that noticed.
#[derive(Default)]
struct Stale {
    marked: AtomicU64,
    read: AtomicU64,
}

impl Stale {
    fn mark(&self) {
        self.marked.fetch_add(1, Ordering::SeqCst);
    }

    /// What to pass to [`Stale::refreshed`] after reading the content; `None` if it is up to date.
    fn due(&self) -> Option<u64> {
        let marked = self.marked.load(Ordering::SeqCst);
        (self.read.load(Ordering::SeqCst) < marked).then_some(marked)
    }

    /// Content read after [`Stale::due`] returned `due` is installed.
    fn refreshed(&self, due: u64) {
        self.read.fetch_max(due, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::Stale;

    #[test]
    fn all_readers_find_it_stale_until_one_has_read_what_came_last() {
        let stale = Stale::default();
        assert_eq!(stale.due(), None);
        stale.mark();
        let one = stale.due().unwrap();
        let two = stale.due().unwrap();
        stale.mark();
        stale.refreshed(one);
        assert!(stale.due().is_some(), "changed again since");
        let three = stale.due().unwrap();
        stale.refreshed(three);
        stale.refreshed(two);
        assert_eq!(stale.due(), None);
    }
}
