//! A compressed part: the tar file in cells that are compressed one by one, and then their lengths. So an
//! import can still read each blob by itself.

use hfcache_base::{Error, Kind, Result};
use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

/// Plain bytes of each cell but the last.
pub(crate) const CELL: usize = 1 << 20;

fn damaged() -> Error {
    Error::new(Kind::Corrupt, "the compressed data is damaged")
}

/// The bytes after the cells of a tar file with this size.
pub(crate) const fn index_size(plain: u64) -> u64 {
    plain.div_ceil(CELL as u64) * size_of::<u32>() as u64
}

#[derive(Default)]
pub(crate) struct CellWriter {
    compressed: Vec<u8>,
    pub(crate) index: Vec<u8>,
}

impl CellWriter {
    /// What to write for the next cell. One that does not shrink stays as it is.
    pub(crate) fn encode<'a>(&'a mut self, plain: &'a [u8]) -> &'a [u8] {
        self.compressed.resize(plain.len(), 0);
        let len = hfcache_compress::compress(plain, &mut self.compressed);
        self.index.extend((len.unwrap_or(plain.len()) as u32).to_le_bytes());
        len.map_or(plain, |len| &self.compressed[..len])
    }
}

/// Where the cells of a part are.
pub(crate) struct CellIndex {
    plain: u64,
    /// The start of each cell, and the end of the last.
    offsets: Vec<u64>,
}

impl CellIndex {
    /// `plain` is the size of the tar file. Leaves the file's position at the end of the cells.
    pub(crate) fn read(mut file: &File, plain: u64) -> Result<Self> {
        let end = file.metadata()?.len().checked_sub(index_size(plain)).ok_or_else(damaged)?;
        file.seek(SeekFrom::Start(end))?;
        let mut lengths = BufReader::new(file);
        let mut index = Self { plain, offsets: vec![0] };
        let mut offset = 0;
        for number in 0..index.count() {
            let mut len = [0; size_of::<u32>()];
            lengths.read_exact(&mut len)?;
            let len = u32::from_le_bytes(len) as usize;
            offset += len as u64;
            if len == 0 || len > index.plain_len(number) || offset > end {
                return Err(damaged());
            }
            index.offsets.push(offset);
        }
        file.seek(SeekFrom::Start(end))?;
        if offset == end { Ok(index) } else { Err(damaged()) }
    }

    pub(crate) const fn count(&self) -> usize {
        self.plain.div_ceil(CELL as u64) as usize
    }

    fn plain_len(&self, number: usize) -> usize {
        (self.plain as usize - number * CELL).min(CELL)
    }

    /// The plain bytes of a cell. `seen` gets the stored ones.
    pub(crate) fn cell(&self, file: &File, number: usize, seen: impl FnOnce(&[u8])) -> Result<Vec<u8>> {
        let Some(&[start, end]) = self.offsets.get(number..number + 2) else { return Err(damaged()) };
        let mut stored = vec![0; (end - start) as usize];
        file.read_exact_at(&mut stored, start)?;
        seen(&stored);
        if stored.len() == self.plain_len(number) {
            return Ok(stored);
        }
        let mut plain = vec![0; self.plain_len(number)];
        hfcache_compress::decompress(&stored, &mut plain).map_err(|_| damaged())?;
        Ok(plain)
    }

    /// Reads a range of the tar file, in pieces that end where cells do.
    pub(crate) fn read_range(
        &self,
        file: &File,
        offset: u64,
        size: u64,
        mut take: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let start = offset as usize;
        let end = start + size as usize;
        for number in start / CELL..end.div_ceil(CELL) {
            let cell = self.cell(file, number, |_| ())?;
            let first = number * CELL;
            take(cell.get(start.saturating_sub(first)..CELL.min(end - first)).ok_or_else(damaged)?)?;
        }
        Ok(())
    }
}
