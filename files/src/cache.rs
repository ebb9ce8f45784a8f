//! Keeps the caches of a front end right. The mount's is the kernel: it caches attributes, names and pages,
//! and must hear of changes by other nodes before these count as applied here. So nobody who has seen a
//! change confirmed can still find the old state on this node.

mod attrs;
pub(crate) mod front;
mod growth;
pub(crate) mod immutable;
mod names;
mod notifier;
pub(crate) mod pages;
mod stale;

use crate::env::{Env, Lease};
use crate::file::OpenFile;
use crate::open::table::Table;
use front::{Front, FrontCache};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use std::sync::Arc;
use std::time::Duration;

/// How long attributes and names may be cached at most, even with a longer lease.
const TTL_MAX: Duration = Duration::from_millis(700);
/// A front end counts a lifetime from when it gets the result, which may be this much later.
const LATE: Duration = Duration::from_secs(1);
/// How long a write waits until a page is invalidated. That takes microseconds, unless the kernel has locked the
/// page for this very write. Then the page is not outdated.
const PAGE_TIMEOUT: Duration = Duration::from_millis(100);

/// An inode, and how long a front end may cache its attributes and name.
#[derive(Clone, Debug)]
pub struct Entry {
    pub attr: Attr,
    pub attr_ttl: Duration,
    pub name_ttl: Duration,
}

/// A name by which an inode was found.
#[derive(Clone, Copy)]
pub(crate) struct FoundName<'a> {
    pub(crate) dir: InodeId,
    pub(crate) name: &'a [u8],
    /// Other nodes have to ask this one before they can change it.
    pub(crate) is_own: bool,
}

impl<'a> FoundName<'a> {
    /// `attr` was found by this name.
    pub(crate) fn new(view: &dyn MetaView, attr: &Attr, dir: InodeId, name: &'a [u8]) -> Self {
        let is_own = attr.kind == FileKind::Directory && view.is_delegated_here(attr.ino);
        Self { dir, name, is_own }
    }
}

pub(crate) struct Cache {
    env: Arc<Env>,
    pub(crate) front: Front,
    attrs: attrs::CachedAttrs,
    names: names::CachedNames,
    immutable: immutable::Immutable,
    growth: growth::Growth,
    notifier: notifier::Notifier,
    stale: stale::StaleQueue,
}

impl Cache {
    pub(crate) fn new(env: &Arc<Env>, table: &Arc<Table>) -> Result<Arc<Self>> {
        let front = Front::default();
        Ok(Arc::new(Self {
            env: Arc::clone(env),
            attrs: attrs::CachedAttrs::default(),
            names: names::CachedNames::default(),
            immutable: immutable::Immutable::default(),
            growth: growth::Growth::default(),
            notifier: notifier::Notifier::start(&front)?,
            stale: stale::StaleQueue::start(&front, table)?,
            front,
        }))
    }

    pub(crate) fn set_front(&self, front: Arc<dyn FrontCache>) {
        // There is only one.
        let _ = self.front.set(front);
    }

    pub(crate) fn front(&self) -> Option<&dyn FrontCache> {
        self.front.get().map(AsRef::as_ref)
    }

    /// How long attributes that were just read may be cached, and the name they were found by.
    pub(crate) fn lifetimes(
        &self,
        ino: InodeId,
        lease: &Lease,
        name: Option<FoundName<'_>>,
    ) -> (Duration, Duration) {
        let now = self.env.clock.now();
        let ttl = lease.until.map_or(Duration::ZERO, |until| until.since(now)).min(TTL_MAX);
        if ttl.is_zero() {
            return (ttl, ttl);
        }
        let end = now.after(ttl + LATE).0.as_millis() as u64;
        if !self.attrs.add(ino, end, now.0.as_millis() as u64) {
            return (Duration::ZERO, Duration::ZERO);
        }
        let name_cacheable = name.is_some_and(|name| {
            self.front().is_some_and(FrontCache::keeps_names)
                && self.names.add(ino, name, end, now.0.as_millis() as u64)
                && !self.names.is_changing()
        });
        if self.env.seen() != lease.seen {
            return (Duration::ZERO, Duration::ZERO);
        }
        (ttl, if name_cacheable { ttl } else { Duration::ZERO })
    }

    /// The attributes of an inode have changed.
    pub(crate) fn attr_changed(&self, ino: InodeId, remote: bool) {
        if self.attrs.has(ino, self.now_ms())
            && let Some(front) = self.front()
        {
            front.attr_changed(ino);
            if remote {
                self.stale.attrs_again(vec![ino]);
            }
        }
    }

    /// Invalidates the attributes of everything that another node decides about. That is enough for names,
    /// too: the kernel checks the permissions of a directory before it uses a name in it. So it asks for the
    /// directory's attributes, which recalls it.
    pub(crate) fn forget_delegated(&self) {
        let Some(front) = self.front().filter(|_| !planted(Bug::KeptCache)) else { return };
        let view = self.env.meta.read_stale();
        let mut inodes = self.attrs.all(self.now_ms());
        inodes.retain(|ino| view.is_elsewhere(*ino));
        inodes.iter().for_each(|ino| front.attr_changed(*ino));
        self.stale.attrs_again(inodes);
    }

    /// Invalidates the cached pages of an inode, soon.
    pub(crate) fn pages_changed(&self, ino: InodeId) {
        self.stale.pages(ino);
    }

    /// Invalidates the page that has this offset, for a write that is not answered yet. Returns whether that
    /// has happened in time.
    pub(crate) async fn invalidate_page(&self, ino: InodeId, offset: u64) -> bool {
        let sent = self.notifier.send(notifier::Notification::Page(ino, offset));
        self.env.within(PAGE_TIMEOUT, async { Ok(sent.await.is_ok()) }).await.unwrap_or(false)
    }

    /// Invalidates the cached pages of all open files, soon.
    pub(crate) fn all_pages_changed(&self) {
        self.stale.all();
    }

    /// Waits until all pages that were reported as changed so far are invalidated.
    pub(crate) async fn pages_invalidated(&self) {
        self.stale.sent().await;
    }

    /// The new bytes of a file can be read here from now on.
    fn show_new_bytes(&self, file: &OpenFile) {
        file.mark_stale();
        self.stale.pages(file.ino);
    }
}
