//! The end of a growing file in the page cache.
//!
//! The last page has zeros after the end of the file. If the kernel learns of a larger size while it still
//! has that page, readers get the zeros as data. So the page is dropped first, and whoever reads it from then
//! on gets the new bytes.

use super::OpenFile;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Mappings end at page boundaries. Those of larger pages are among these.
const PAGE: u64 = PAGES[0];
/// The sizes that pages have on x86-64 and arm64.
const PAGES: [u64; 3] = [4 << 10, 16 << 10, 64 << 10];
/// How long the kernel may take to send the rest of an append. There may be none.
const REMAINDER_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct End {
    /// The size before the next change by another node.
    size: u64,
    /// The old size of each [`Growing`].
    growing: Vec<u64>,
    /// A read has reached the end since the last append.
    pub(super) was_read: bool,
    /// No save begins until this is dropped.
    pub(super) hold: Option<oneshot::Sender<()>>,
}

impl End {
    pub(super) fn new(size: u64) -> Self {
        Self { size, ..Self::default() }
    }
}

/// Another node has added pages to a file. Drop this once the front end knows the new size.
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

    /// Another node has changed the bytes, and this is the new size. `None` if the file has no more pages
    /// than before.
    pub(crate) fn grew_to(self: &Arc<Self>, size: u64) -> Option<Growing> {
        let end = &mut self.state.lock().end;
        let old = std::mem::replace(&mut end.size, size);
        (size.div_ceil(PAGE) > old.div_ceil(PAGE)).then(|| {
            end.growing.push(old);
            Growing { file: Arc::clone(self), old, size }
        })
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
