//! The end of a growing file in the page cache.
//!
//! The last page has zeros after the end of the file. If the kernel learns of a larger size while it still has that page, readers get
//! the zeros as data. So the page is dropped first, and whoever reads it from then on gets the new bytes.

use super::OpenFile;
use std::sync::Arc;

/// Mappings end at page boundaries.
const PAGE: u64 = 4096;

#[derive(Default)]
pub(super) struct End {
    /// The size before the next change by another node.
    size: u64,
    /// The old size of each [`Growing`].
    growing: Vec<u64>,
    /// A read has reached the end since the last append.
    pub(super) was_read: bool,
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
    /// A change of the bytes is about to become visible. Until then, the committed content has this size.
    pub(crate) fn is_about_to_change(&self, size: u64) {
        let mut state = self.state.lock();
        state.end.size = if state.unsaved.is_some() { size.max(state.size()) } else { size };
    }

    /// Another node has changed the bytes, and this is the new size. `None` if the file has no more pages than before.
    pub(crate) fn grew_to(self: &Arc<Self>, size: u64) -> Option<Growing> {
        let end = &mut self.state.lock().end;
        let old = std::mem::replace(&mut end.size, size);
        (size.div_ceil(PAGE) > old.div_ceil(PAGE)).then(|| {
            end.growing.push(old);
            Growing { file: Arc::clone(self), old, size }
        })
    }

    /// Installs the new content of a growing file if a read up to `end` passes its old end. Returns whether it did.
    ///
    /// This must not wait until the change is settled: the reader holds the lock of a page that has to be dropped before that.
    pub(super) fn refresh_growth(&self, end: u64) -> bool {
        let passes = self.state.lock().end.growing.iter().any(|old| end > *old);
        let refresh = || self.take(self.newer(self.env.meta.read_stale().as_ref())?);
        passes && !self.env.is_fenced() && refresh().is_ok()
    }
}
