//! The copies that this node has of a file: what they contain, and whether that is what the cluster has
//! stored.

use crate::Files;
use crate::cache::Entry;
use crate::cache::front::FrontCache;
use crate::committed::Committed;
use crate::committed::checks::on_thread;
use crate::committed::neighbours::keep_small;
use crate::file::{NextOpen, OpenFile, twin_of};
use crate::handle::Handle;
use hfcache_base::limits::MIB;
use hfcache_base::seam::LocalFile;
use hfcache_base::{Error, InodeId, Kind, Result, blocking};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long paging in waits for a load to go on with its next file.
const PAGE_IN_PAUSE: Duration = Duration::from_millis(200);

/// Committed bytes as the shards have them.
pub struct StoredBytes {
    pub bytes: Vec<u8>,
    /// A local copy had other bytes, or could not be read.
    pub repaired: bool,
}

impl Files {
    /// Whether a read of this range needs nothing from the shard holders, unless it finds damage.
    pub fn is_local(&self, handle: &Handle, range: Range<u64>) -> bool {
        let committed = handle.file.committed();
        let range = range.start..range.end.min(committed.size()).max(range.start);
        !committed.has_extents(&range)
            || committed.local(&self.env).is_some_and(|local| local.missing(range).is_empty())
            || self.env.chunks.has_copy(committed.key())
    }

    /// Waits until a range is in the local copy. [`Kind::NoSpace`] if there is no space for it.
    pub async fn keep(&self, handle: &Handle, range: Range<u64>) -> Result<()> {
        self.atimes.was_read(self.env.meta.read_stale().as_ref(), handle.ino());
        handle.file.committed().keep(&self.env, range).await
    }

    /// Waits until these files are in local copies. It leaves out the large ones.
    pub async fn keep_small(&self, files: &[InodeId]) -> Result<()> {
        keep_small(&self.env, files).await
    }

    /// Reads up to `size` committed bytes from the shards, and corrects the local copy where it differs. That
    /// happens in place, because the kernel may be reading it for programs, and takes no other copy
    /// meanwhile.
    pub async fn read_stored(&self, handle: &Handle, offset: u64, size: u32) -> Result<StoredBytes> {
        // The chunks that it had when it was opened may have been replaced.
        handle.file.refresh().await?;
        let open = handle.file.committed();
        let range = offset..offset.saturating_add(size.into()).min(open.size()).max(offset);
        let stored = Arc::new(Committed::without_local(open.attr.clone(), open.content.clone()));
        let fetched =
            stored.ensure(&self.env, &range).await.map_err(|kind| Error::new(kind, "fetch chunk"))?;
        let env = Arc::clone(&self.env);
        let compare = move || {
            let mut parts = Vec::new();
            stored.read_now(&env, &range, &fetched, &mut parts).ok_or(Kind::Internal)?;
            let bytes = parts.concat();
            let mut repaired = false;
            // The next open may get another copy than this one has.
            let next = Committed::new(open.attr.clone(), open.content.clone());
            for copy in [open.local(&env), next.local(&env)].into_iter().flatten() {
                repaired |= repair(copy.as_ref(), range.clone(), &bytes)?;
            }
            Ok(StoredBytes { bytes, repaired })
        };
        blocking::run_in(&self.env.runtime, compare).await
    }

    /// Leads a name to the twin of its file, if the kernel could not read the local copy otherwise.
    pub fn choose_inode(&self, entry: &mut Entry) {
        let Some(file) = self.table.file(entry.attr.ino) else { return };
        match self.next_open(&file) {
            NextOpen::Same => {}
            NextOpen::TwinLater => entry.name_ttl = Duration::ZERO,
            NextOpen::Twin => {
                entry.attr.ino = twin_of(file.ino);
                entry.name_ttl = Duration::ZERO;
                entry.attr_ttl = Duration::ZERO;
            }
        }
    }

    /// Whether the kernel reads local copies by itself. That ends when it refuses one.
    pub fn shares_copies(&self) -> bool {
        self.cache.front().is_some_and(FrontCache::can_share)
    }

    pub(crate) fn next_open(&self, file: &OpenFile) -> NextOpen {
        if self.shares_copies() { file.next_open() } else { NextOpen::Same }
    }

    /// The kernel has changed attributes through a twin, and does not know that this concerns another inode.
    pub async fn changed_through_twin(&self, ino: InodeId, is_resized: bool) {
        self.cache.attr_changed(ino, true);
        if is_resized {
            self.pages_are_old(ino);
            self.cache.pages_invalidated().await;
        }
    }

    /// A load has ended, and its pages are dropped. The next one should find the copy in memory instead.
    pub(crate) fn page_in_soon(self: &Arc<Self>, committed: &Committed) {
        if committed.skipped_page_cache.swap(false, Ordering::Relaxed)
            && let Some(copy) = committed.local(&self.env)
        {
            let copy = Arc::downgrade(copy);
            self.env.runtime.spawn(Arc::clone(self).page_in(committed.attr.ino, copy, committed.size()));
        }
    }

    /// Reads the copy by checking it, because what is in the page cache counts as checked.
    ///
    /// Gives way to readers, and ends if the file is opened again, or its copy is closed or evicted.
    async fn page_in(self: Arc<Self>, ino: InodeId, copy: Weak<dyn LocalFile>, size: u64) {
        let env = &self.env;
        env.clock.sleep(PAGE_IN_PAUSE).await;
        let _turn = env.page_ins.acquire().await;
        let mut at = 0;
        while at < size
            && copy.strong_count() > 0
            && !self.table.is_open(ino)
            && !env.session.over.load(Ordering::Relaxed)
        {
            if env.reader_fetches.load(Ordering::Relaxed) > 0 {
                env.clock.sleep(PAGE_IN_PAUSE).await;
                continue;
            }
            let Some(copy) = copy.upgrade() else { return };
            let part = at..size.min(at + MIB);
            at = part.end;
            on_thread(env, &copy, move |copy| {
                if part.start == 0 {
                    copy.distrust_uncached();
                }
                copy.check(&part);
            })
            .await;
        }
    }

    /// Makes the front end with caches read an open file again.
    pub async fn drop_pages(&self, handle: &Handle) {
        self.pages_are_old(handle.ino());
        self.cache.pages_invalidated().await;
    }
}

/// Returns whether the copy had wrong bytes.
fn repair(copy: &dyn LocalFile, range: Range<u64>, right: &[u8]) -> Result<bool> {
    let mut at = range.start;
    let mut is_damaged = false;
    for gap in copy.missing(range.clone()).into_iter().chain(std::iter::once(range.end..range.end)) {
        let wanted = &right[(at - range.start) as usize..(gap.start - range.start) as usize];
        if !copy.read_range(&(at..gap.start)).is_ok_and(|found| found == wanted) {
            copy.write_at(wanted, at).map_err(|e| e.context("repair the local copy"))?;
            is_damaged = true;
        }
        at = gap.end;
    }
    Ok(is_damaged)
}
