//! Tells programs that load a file from those that read its header, or a few slices.

use super::OpenFile;
use hfcache_base::InodeId;
use hfcache_base::limits::{MIB, SMALL_COPY_MAX};
use std::collections::BTreeSet;
use std::ops::Range;

/// Most parts of a file. Larger files have larger parts, so that the memory is bounded.
const PARTS_MAX: u64 = 1 << 16;
/// The bytes that are left of a file when its read-ahead begins to run out of work.
const NEAR_END: u64 = 64 * MIB;

/// What programs on this node do with a large file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    MostlyRead(InodeId),
    /// What is left is on its way, so the link is about to be idle.
    NearlyRead(InodeId),
    /// The kernel reads the local copy by itself, so the node will not learn how much.
    OpenedCopy(InodeId),
}

/// How much of a file programs have read since it was opened.
pub(super) enum Coverage {
    Parts(BTreeSet<u64>),
    MoreThanHalf,
    NearlyAll,
}

impl Default for Coverage {
    fn default() -> Self {
        Self::Parts(BTreeSet::new())
    }
}

impl OpenFile {
    /// Records a read of a large file. Each kind of progress is returned only once.
    pub(crate) fn record_progress(&self, read: Range<u64>) -> Option<Load> {
        let size = self.state.lock().size();
        if size <= SMALL_COPY_MAX || read.is_empty() {
            return None;
        }
        let mut coverage = self.coverage.lock();
        let (reached, load) = match &mut *coverage {
            Coverage::Parts(parts) => {
                let part = (size / PARTS_MAX).max(MIB);
                parts.extend(read.start / part..read.end.div_ceil(part));
                let has_passed_half = parts.len() as u64 > size.div_ceil(part) / 2;
                has_passed_half.then_some((Coverage::MoreThanHalf, Load::MostlyRead(self.ino)))?
            }
            Coverage::MoreThanHalf if read.end + NEAR_END >= size => {
                (Coverage::NearlyAll, Load::NearlyRead(self.ino))
            }
            Coverage::MoreThanHalf | Coverage::NearlyAll => return None,
        };
        *coverage = reached;
        Some(load)
    }
}
