//! Where uncommitted bytes are stored.

use super::{Held, StagingFile};
use bytes::Bytes;
use hfcache_base::{Result, buffer};
use std::ops::Range;
use std::sync::Arc;

pub(crate) enum Stage {
    /// A small file, which ends up in the inode. See [`hfcache_base::seam::Meta::inline_max`].
    Memory(Vec<u8>),
    File(Arc<StagingFile>),
    Held(Held),
}

impl Stage {
    /// A stage from which this range can be read without the lock of the file.
    pub(crate) fn share(&self, range: Range<u64>) -> Self {
        match self {
            // Copied, because it may change during a slow read.
            Self::Memory(bytes) => Self::Memory(bytes[..range.end as usize].to_vec()),
            Self::File(file) => Self::File(Arc::clone(file)),
            Self::Held(held) => Self::Held(held.share(range)),
        }
    }

    pub(crate) fn read(&self, range: &Range<u64>) -> Result<Bytes> {
        match self {
            Self::Memory(bytes) => {
                Ok(Bytes::copy_from_slice(&bytes[range.start as usize..range.end as usize]))
            }
            Self::File(file) => file.read(range),
            Self::Held(held) => Ok(buffer::join(&held.read(range))),
        }
    }

    /// The bytes of a chunk, and the checksums of their cells if these are known.
    pub(crate) fn read_chunk(&self, ranges: &[Range<u64>]) -> Result<(Vec<Bytes>, Vec<u32>)> {
        let parts = match (self, ranges) {
            (Self::File(file), [range]) => {
                return file.read_chunk(range).map(|(bytes, checksums)| (vec![bytes], checksums));
            }
            (Self::Held(held), _) => ranges.iter().flat_map(|range| held.read(range)).collect(),
            _ => ranges.iter().map(|range| self.read(range)).collect::<Result<_>>()?,
        };
        Ok((parts, Vec::new()))
    }
}
