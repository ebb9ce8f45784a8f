//! The end of a growing file in the page cache.
//!
//! The last page has zeros after the end of the file. If the kernel learns of a larger size while it still
//! has that page, readers get the zeros as data. So the page is dropped first, and whoever reads it from then
//! on gets the new bytes.
//!
//! The kernel can learn the size from the answer to a write, from attributes, or from a notification. So:
//! - When another node extends the file, the page is dropped before the change is visible here ([`Growing`]).
//! - An append that bypasses the page cache drops the page before it is answered. Until then, attributes have
//!   the old size ([`HiddenAppend`]).
//! - A write through the page cache must leave the page alone. The kernel copies the bytes into it, but unlocks it
//!   before it sends the write. If the page is dropped in between, a reader gets it again without these bytes.
//!   The kernel may also drop it by itself, so a write that finds that the page was read twice drops it once more
//!   ([`OpenFile::repair_last_page`]).
//! - If another node has appended, the kernel may copy an append into the wrong pages. They are dropped before the
//!   write is answered, because readers get them from then on ([`OpenFile::misplaced_pages`]).

use super::OpenFile;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Mappings end at page boundaries. Those of larger pages are among these.
const PAGE: u64 = PAGES[0];
/// The sizes that pages have on x86-64 and arm64.
const PAGES: [u64; 3] = [4 << 10, 16 << 10, 64 << 10];
/// How long the kernel may take to send the rest of an append. There may be none.
const REMAINDER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long attributes wait until the kernel has dropped the old last page, and how often they look.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(2);
const GROWTH_CHECK: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct End {
    /// The size before the next change by another node.
    size: u64,
    /// The old size of each [`Growing`].
    growing: Vec<u64>,
    /// A read has reached the end since the last append.
    pub(super) was_read: bool,
    /// The kernel may have pages up to this offset, which lies behind the end if it may have the last one.
    cached_until: u64,
    /// No page behind this offset has ever been read.
    read_until: u64,
    /// The kernel has read the last page although it had that already, so it was dropped in between.
    was_read_again: bool,
    /// Bytes of a [`HiddenAppend`].
    pub(super) hidden: Option<u64>,
    /// No save begins until this is dropped.
    pub(super) hold: Option<oneshot::Sender<()>>,
}

impl End {
    pub(super) fn new(size: u64) -> Self {
        // The kernel keeps the pages of a closed file.
        let cached_until = size.next_multiple_of(PAGES[2]);
        Self { size, cached_until, read_until: cached_until, ..Self::default() }
    }
}

/// Attributes leave out the bytes that are appended while this exists. The kernel sends one append at a time.
pub(crate) struct HiddenAppend<'a>(&'a OpenFile);

impl Drop for HiddenAppend<'_> {
    fn drop(&mut self) {
        self.0.state.lock().end.hidden = None;
    }
}

/// Another node has extended a file. Drop this once the front end knows the new size.
pub(crate) struct Growing {
    pub(crate) file: Arc<OpenFile>,
    old: u64,
    pub(crate) size: u64,
}

impl Growing {
    pub(crate) fn old_last_page(&self) -> u64 {
        self.old.saturating_sub(1) / PAGE * PAGE
    }
}

impl Drop for Growing {
    fn drop(&mut self) {
        // First, so that no read finds the old end in between.
        self.file.mark_stale();
        let growing = &mut self.file.state.lock().end.growing;
        if let Some(at) = growing.iter().position(|old| *old == self.old) {
            growing.swap_remove(at);
        }
    }
}

impl OpenFile {
    /// Call this before an append that bypasses the page cache. Drop the result once the old last page is gone.
    pub(crate) fn hide_append(&self) -> HiddenAppend<'_> {
        self.state.lock().end.hidden = Some(0);
        HiddenAppend(self)
    }

    /// Call this before a read that fills the kernel's pages up to this offset.
    pub(crate) fn record_cached_read(&self, until: u64) {
        let mut state = self.state.lock();
        let size = state.size();
        state.end.read_until = state.end.read_until.max(until);
        if until > size {
            let end = &mut state.end;
            end.was_read_again |= end.cached_until > size;
            end.cached_until = until;
        }
    }

    /// Call this after a write through the page cache has extended the file at `old_end`, and before it is
    /// answered. Runs `invalidate` if the kernel may have that page without the new bytes.
    pub(crate) async fn repair_last_page(&self, old_end: u64, invalidate: impl Future<Output = bool>) {
        let cached_until = {
            let end = &mut self.state.lock().end;
            if !std::mem::take(&mut end.was_read_again) || end.cached_until <= old_end {
                return;
            }
            std::mem::take(&mut end.cached_until)
        };
        if !invalidate.await {
            // The page will be dropped later, maybe in the middle of the next write.
            let end = &mut self.state.lock().end;
            end.cached_until = end.cached_until.max(cached_until);
        }
    }

    /// The offsets of the pages that would show an append which the kernel has wrongly assumed in this range.
    pub(crate) fn misplaced_pages(&self, assumed: Range<u64>) -> impl Iterator<Item = u64> + use<> {
        let read_until = self.state.lock().end.read_until;
        // The kernel does not trust a page that it has neither read nor filled, and keeps it locked for the write.
        let is_shown =
            move |page: &u64| *page < read_until || assumed.start <= *page && page + PAGE <= assumed.end;
        (assumed.start / PAGE * PAGE..assumed.end).step_by(PAGE as usize).filter(is_shown)
    }

    /// The kernel splits an append that goes through its cache after the first page, unless it has that page.
    /// A save between the parts would let another node's bytes in. So if this may be a first part, saves wait
    /// until the result is dropped.
    pub(super) async fn hold_saves_for_rest(
        self: &Arc<Self>,
        offset: u64,
        len: u64,
    ) -> Option<oneshot::Sender<()>> {
        let fills_first = |page: u64| len < page && offset % page + len == page;
        if !PAGES.into_iter().any(fills_first) {
            return None;
        }
        let (hold, released) = oneshot::channel();
        let (holding, is_held) = oneshot::channel();
        let file = Arc::clone(self);
        self.env.runtime.spawn(async move {
            let _no_save = file.commit.lock().await;
            let _canceled = holding.send(());
            tokio::select! {
                biased;
                _ = released => {}
                () = file.env.clock.sleep(REMAINDER_TIMEOUT) => {}
            }
        });
        is_held.await.ok().map(|()| hold)
    }

    /// A change of the bytes is about to become visible. Until then, the committed content has this size.
    pub(crate) fn is_about_to_change(&self, size: u64) {
        let mut state = self.state.lock();
        state.end.size = if state.dirty.is_some() { size.max(state.size()) } else { size };
    }

    /// Records the new size after another node has changed the bytes. `None` if the file has not grown.
    pub(crate) fn grew_to(self: &Arc<Self>, size: u64) -> Option<Growing> {
        let end = &mut self.state.lock().end;
        let old = std::mem::replace(&mut end.size, size);
        (size > old).then(|| {
            end.growing.push(old);
            Growing { file: Arc::clone(self), old, size }
        })
    }

    /// Waits until the old last page is gone. On a busy machine, a change can be visible here before that, and
    /// attributes must not tell the kernel the new size first.
    pub(crate) async fn wait_for_growth(&self) {
        let began = self.env.clock.now();
        let is_growing = |size| self.state.lock().end.growing.iter().any(|old| *old < size);
        let size = self.state.lock().end.size;
        while is_growing(size) && self.env.clock.now().since(began) < GROWTH_TIMEOUT {
            self.env.clock.sleep(GROWTH_CHECK).await;
        }
    }

    /// Installs the new content of a growing file if a read up to `end` passes its old end. Returns whether
    /// it did.
    ///
    /// This must not wait until the change is settled: the reader holds the lock of a page that has to be
    /// dropped before that.
    pub(super) fn refresh_growth(&self, end: u64) -> bool {
        let passes = self.state.lock().end.growing.iter().any(|old| end > *old);
        let refresh = || self.take(self.newer(self.env.meta.read_stale().as_ref())?);
        passes && !self.env.is_fenced() && refresh().is_ok()
    }
}
