//! Tells programs that load a file from those that read its header, or a few slices.

use super::OpenFile;
use hfcache_base::limits::{MIB, SMALL_COPY_MAX};
use std::collections::BTreeSet;
use std::ops::Range;

/// Larger files have larger parts, so that the memory is bounded.
const PARTS_MAX: u64 = 1 << 16;

/// The parts of a file that programs have read since it was opened.
#[derive(Default)]
pub(super) struct Coverage {
    parts: BTreeSet<u64>,
    has_passed_half: bool,
}

impl OpenFile {
    /// Records a read. Returns `true` once, when programs have read more than half of a large file.
    pub(crate) fn passes_half(&self, read: Range<u64>) -> bool {
        let size = self.state.lock().size();
        if size <= SMALL_COPY_MAX || read.is_empty() {
            return false;
        }
        let mut coverage = self.coverage.lock();
        if coverage.has_passed_half {
            return false;
        }
        let part = (size / PARTS_MAX).max(MIB);
        coverage.parts.extend(read.start / part..read.end.div_ceil(part));
        if coverage.parts.len() as u64 > size.div_ceil(part) / 2 {
            *coverage = Coverage { parts: BTreeSet::new(), has_passed_half: true };
        }
        coverage.has_passed_half
    }
}
