//! Merges small chunks. A file that is written slowly and saved often would end up with thousands of them, so
//! the last ones are merged, eight of similar size at a time. Each byte is rewritten about three times at
//! most, and a long log has a few hundred chunks per gigabyte.

use super::OpenFile;
use super::write::PutJob;
use crate::committed::Committed;
use hfcache_base::limits::{CHUNK_TARGET, KIB, MIB};
use hfcache_base::meta::{Extent, Piece};
use hfcache_base::{Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Chunks of similar size that make a merge worthwhile.
const MERGE_CHUNKS_MIN: usize = 8;
/// Boundaries of the size classes; larger chunks are left alone.
const SIZES: [u64; 3] = [64 * KIB, 512 * KIB, 4 * MIB];

/// The range of the last extents to merge, if any.
fn range_to_merge(extents: &[Extent]) -> Option<Range<u64>> {
    let end = extents.last()?.end();
    let mut found = None;
    let mut smaller = 0;
    for size in SIZES {
        let mut start = end;
        let mut count = 0;
        for extent in extents.iter().rev() {
            let len = u64::from(extent.len);
            if extent.end() != start || len >= size || end - extent.offset > u64::from(CHUNK_TARGET) {
                break;
            }
            start = extent.offset;
            count += usize::from(len >= smaller);
        }
        if count >= MERGE_CHUNKS_MIN {
            found = Some(start..end);
        }
        smaller = size;
    }
    found
}

/// The offset before which no merge changes the extents, as long as the file only grows.
pub(super) fn settled_end(extents: &[Extent]) -> u64 {
    let end = extents.last().map_or(0, Extent::end);
    let stays = |extent: &&Extent| {
        u64::from(extent.len) >= SIZES[SIZES.len() - 1] || end - extent.offset > u64::from(CHUNK_TARGET)
    };
    extents.iter().rfind(stays).map_or(0, Extent::end)
}

impl OpenFile {
    /// Whether bytes were written at least `age` ago and not saved yet, or chunks that this node wrote should
    /// be merged.
    pub(crate) fn wants_saving(&self, age: Duration) -> bool {
        let state = self.state.lock();
        let now = self.env.clock.now();
        state.written.is_some_and(|written| now.since(written) >= age)
            || state.dirty.is_some() && range_to_merge(&state.committed.content.extents).is_some()
    }

    /// Merges the last chunks of the file if that is worthwhile. The caller holds `commit`. The file's bytes
    /// stay the same, even if this fails.
    pub(super) async fn merge_chunks(&self) -> Result<()> {
        let Some(range) = range_to_merge(&self.committed().content.extents) else { return Ok(()) };
        let (committed, bytes) = self.read_committed(range.clone()).await?;
        let len = bytes.len() as u32;
        let chunk = self.put(PutJob::of(bytes)).await?;
        let extent = Extent { offset: range.start, len, chunk_offset: 0, chunk };
        let version = committed.version();
        // Refused if anybody has changed the file meanwhile.
        let after = match self.commit(vec![Piece::Chunk(extent)], range.end, None, Some(version), None).await
        {
            Ok(after) => after,
            Err(e) => {
                if e.kind() == Kind::Changed {
                    self.env.chunks.forget(chunk.id);
                }
                return Err(e);
            }
        };
        let (now, content) = self.load()?;
        let same = now.data_version == after.data_version;
        self.pages_saved(version, &after, &now);
        let mut state = self.state.lock();
        let kept = state.dirty.as_ref().map_or_else(Vec::new, |dirty| dirty.kept.within(&range));
        state.install(Arc::new(Committed::new(now, content)));
        if let Some(dirty) = state.dirty.as_mut().filter(|_| same) {
            // The same bytes, now in another chunk.
            kept.into_iter().for_each(|part| dirty.kept.insert(part));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::meta::ChunkRef;
    use hfcache_base::{ChunkId, Scheme};

    fn extent(offset: u64, len: u64) -> Extent {
        let chunk = ChunkRef {
            id: ChunkId(1),
            len: len as u32,
            scheme: Scheme { data: 1, parity: 1 },
            compressed: None,
        };
        Extent { offset, len: len as u32, chunk_offset: 0, chunk }
    }

    /// Saves a file each time it has grown by `step`. Returns the final and the highest number of extents,
    /// and how many bytes were written per byte of the file.
    fn grow(step: u64, to: u64) -> (usize, usize, u64) {
        let mut extents = Vec::new();
        let mut most = 0;
        let mut written = 0;
        for offset in (0..to).step_by(step as usize) {
            let settled = settled_end(&extents);
            extents.push(extent(offset, step));
            written += step;
            if let Some(range) = range_to_merge(&extents) {
                assert!(range.end - range.start <= u64::from(CHUNK_TARGET));
                assert!(range.start >= settled);
                extents.retain(|e| e.offset < range.start);
                written += range.end - range.start;
                extents.push(extent(range.start, range.end - range.start));
            }
            most = most.max(extents.len());
        }
        assert!(extents.windows(2).all(|w| w[0].end() == w[1].offset), "nothing is lost");
        (extents.len(), most, written / to)
    }

    #[test]
    fn a_file_that_grows_slowly_has_few_chunks_and_is_not_written_often() {
        for (step, to) in
            [(400, 40 * MIB), (30 * KIB, 400 * MIB), (700 * KIB, 2_000 * MIB), (5 * MIB, 4_000 * MIB)]
        {
            let (last, most, written) = grow(step, to);
            let chunks = (to / (3 * MIB)) as usize + 3 * MERGE_CHUNKS_MIN;
            assert!(last <= most && most <= chunks, "{most} extents in steps of {step}");
            // The smallest ones are rewritten until they add up to 64 KiB.
            assert!(written <= if step < KIB { 30 } else { 6 }, "{written} times in steps of {step}");
        }
    }

    #[test]
    fn only_neighbours_are_put_together() {
        let apart: Vec<Extent> = (0..100).map(|n| extent(n * 10_000, 5_000)).collect();
        assert_eq!(range_to_merge(&apart), None);
        let mut close: Vec<Extent> = (0..7).map(|n| extent(1_000_000 + n * 5_000, 5_000)).collect();
        assert_eq!(range_to_merge(&close), None);
        close.push(extent(1_035_000, 10));
        assert_eq!(range_to_merge(&close), Some(1_000_000..1_035_010));
        assert_eq!(range_to_merge(&[]), None);
    }
}
