//! Compares the blocks of a sparse file with their checksums, and saves these for the next process.

use super::{BLOCK, CHECKSUM_LEN, SparseFile};
use crate::copies::cache_dir::is_overdue;
use crate::copies::checksums::mask;
use crate::copies::count_damage;
use hfcache_base::interval::IntervalSet;
use hfcache_base::seam::{Fetched, LocalFile, LocalKey};
use hfcache_base::{Error, Kind, Result};
use std::ops::Range;

/// A block is checked in pieces that stay in the cache of the processor.
const PIECE: u64 = BLOCK / 4;

/// What a check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::copies) enum Scope {
    Unchecked,
    /// Also the blocks that are present.
    All,
    /// All blocks, past the page cache.
    Disk,
}

impl SparseFile {
    /// From now on, each block with a page that the page cache does not have is missing until it passes a check.
    /// One that has no checksum yet is fetched again.
    pub(super) fn mark_uncached_as_unchecked(&self) {
        // The bytes of a staging file exist nowhere else, and are checked whenever they are read.
        if !self.sparse.is_copy() {
            return;
        }
        let present = self.sparse.blocks.lock().present.clone();
        let mut uncached = IntervalSet::default();
        for part in present.iter().flat_map(|run| self.file.uncached(run)) {
            uncached.insert(part.start - part.start % BLOCK..part.end.next_multiple_of(BLOCK));
        }
        if !uncached.is_empty() {
            let mut blocks = self.sparse.blocks.lock();
            blocks.present.subtract(&uncached);
            self.sparse.recount(&mut blocks);
        }
    }

    fn checksum_on_disk(&self, block: &Range<u64>) -> Result<u32> {
        let mut checksum = 0;
        for at in block.clone().step_by(PIECE as usize) {
            let piece = self.file.read_pooled(at, (block.end - at).min(PIECE) as usize);
            checksum =
                crc32c::crc32c_append(checksum, &piece.inspect_err(|e| self.sparse.cache_dir.note(e))?);
        }
        Ok(checksum)
    }

    fn checksum_past_cache(&self, block: &Range<u64>) -> Result<u32> {
        // Short reads use the page cache, so a short last block is read with the one before it.
        let before = if block.end - block.start < BLOCK { block.start.min(BLOCK) } else { 0 };
        let read = self.file.read_once(block.start - before, (block.end - block.start + before) as usize);
        let bytes = read.inspect_err(|e| self.sparse.cache_dir.note(e))?;
        Ok(crc32c::crc32c(bytes.get(before as usize..).unwrap_or_default()))
    }

    /// Reads a block of a staging file, to copy it elsewhere. Fails unless it has its writer's checksum.
    pub(in crate::copies) fn read_block(&self, start: u64) -> Result<Fetched> {
        let block = self.sparse.blocks.lock().block(start);
        let data = self.read_bytes(&block)?;
        let crc = crc32c::crc32c(&data);
        if self.sparse.blocks.lock().checksums.get(&start).is_some_and(|expected| *expected != crc) {
            return Err(Error::new(Kind::Corrupt, "the staging file is damaged"));
        }
        Ok(Fetched { data, from_disk: 0, crc: Some(crc) })
    }

    /// Compares the blocks of a range with their checksums.
    pub(in crate::copies) fn verify(&self, range: &Range<u64>, scope: Scope) {
        let again = scope != Scope::Unchecked;
        let (key, due): (_, Vec<_>) = {
            let blocks = self.sparse.blocks.lock();
            (
                blocks.key,
                blocks.summed(range).filter(|(block, _)| again || !blocks.present.contains(block)).collect(),
            )
        };
        for (block, checksum) in due {
            // Many programs may open it at once.
            let _one =
                self.sparse.checking[(block.start / BLOCK) as usize % self.sparse.checking.len()].lock();
            if !again && self.sparse.blocks.lock().present.contains(&block) {
                continue;
            }
            let found = match scope {
                Scope::Disk => self.checksum_past_cache(&block),
                Scope::Unchecked | Scope::All => self.checksum_on_disk(&block),
            };
            match found {
                Ok(found) if found == checksum => self.sparse.blocks.lock().present.insert(block),
                Err(e) if is_overdue(&e) => return,
                _ => {
                    if let Some(key) = key {
                        count_damage(key);
                    }
                    self.lose(&block, false);
                }
            }
        }
    }

    /// Saves the checksums. Those of blocks that came in parts need reading, of which it does no more than
    /// `budget` bytes.
    pub(in crate::copies) fn save_checksums(&self, budget: &mut u64) -> Result<()> {
        let (key, due): (_, Vec<_>) = {
            let mut blocks = self.sparse.blocks.lock();
            let whole = blocks.present.iter().flat_map(|run| blocks.within(run));
            let due = whole.filter(|block| !blocks.checksums.contains_key(&block.start));
            let due: Vec<_> = due.take((*budget / BLOCK) as usize + 1).collect();
            blocks.is_dirty = due.len() as u64 > *budget / BLOCK;
            (blocks.key, due)
        };
        let Some(key) = key else { return Ok(()) };
        for block in due {
            let _writing = self.sparse.writing.lock(block.clone());
            if self.sparse.blocks.lock().checksums.contains_key(&block.start) {
                continue;
            }
            let checksum = self.checksum_on_disk(&block)?;
            let mut blocks = self.sparse.blocks.lock();
            if blocks.present.contains(&block) {
                blocks.checksums.insert(block.start, checksum);
            }
            *budget = budget.saturating_sub(BLOCK);
        }
        let (name, content) = {
            let blocks = self.sparse.blocks.lock();
            let LocalKey { ino, version, fingerprint } = key;
            let mut content = Vec::with_capacity(blocks.checksums.len() * CHECKSUM_LEN);
            for (start, checksum) in &blocks.checksums {
                let stored = checksum ^ mask(key, &blocks.block(*start));
                content.extend(start.to_le_bytes().into_iter().chain(stored.to_le_bytes()));
            }
            let fields =
                [ino.0, version, fingerprint, blocks.len, blocks.bytes].map(|field| format!("{field:x}"));
            (format!("{}.{}.sums", self.sparse.name(), fields.join("-")), content)
        };
        let cache_dir = &self.sparse.cache_dir;
        let file = cache_dir.disk.open(&cache_dir.path(&name), true)?;
        let old = self.sparse.blocks.lock().saved.replace(name.clone());
        let written = file.write_at(&content, 0);
        if let Some(old) = old
            && old != name
        {
            cache_dir.remove(&old);
        }
        written
    }
}
