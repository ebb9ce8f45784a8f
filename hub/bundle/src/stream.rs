//! Reads and writes parts. A second thread does the input or output and computes the checksum of the part,
//! while the first one checks blobs.

use super::cells::{CELL, CellIndex, CellWriter, index_size};
use super::manifest::BundlePart;
use aws_lc_rs::digest::{Context, SHA256};
use hfcache_base::error::Context as _;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::etag::hex;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

/// How much to read, write and hash at once. In a compressed part, each buffer becomes a cell.
pub(crate) const BUFFER: usize = CELL;
/// Full buffers between the threads.
const QUEUE: usize = 8;

fn canceled() -> Error {
    Kind::Canceled.into()
}

/// Appends `size` bytes to a buffer, which must have the capacity.
fn read_some(source: &mut impl Read, size: usize, buffer: &mut Vec<u8>) -> Result<()> {
    let before = buffer.len();
    source.take(size as u64).read_to_end(buffer)?;
    if buffer.len() - before == size {
        Ok(())
    } else {
        Err(Error::new(Kind::Changed, "the file is shorter than expected"))
    }
}

pub(crate) struct PartWriter {
    full: SyncSender<Vec<u8>>,
    buffer: Vec<u8>,
}

impl PartWriter {
    /// Sends the buffer if it is full. There is always room for more afterwards.
    fn make_space(&mut self) -> Result<usize> {
        if self.buffer.len() == BUFFER {
            let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(BUFFER));
            self.full.send(full).map_err(|_| canceled())?;
        }
        Ok(BUFFER - self.buffer.len())
    }

    pub(crate) fn write(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            let (now, rest) = data.split_at(self.make_space()?.min(data.len()));
            self.buffer.extend_from_slice(now);
            data = rest;
        }
        Ok(())
    }

    /// Copies the next `size` bytes of a file, and shows them to `seen`.
    pub(crate) fn copy(
        &mut self,
        source: &mut impl Read,
        mut size: u64,
        mut seen: impl FnMut(&[u8]),
    ) -> Result<()> {
        while size > 0 {
            let now = (self.make_space()? as u64).min(size) as usize;
            let before = self.buffer.len();
            read_some(source, now, &mut self.buffer)?;
            seen(&self.buffer[before..]);
            size -= now as u64;
        }
        Ok(())
    }
}

/// Fills an empty file, and makes it durable. Returns its sha256.
pub(crate) fn write_part(
    mut file: File,
    is_compressed: bool,
    content: impl FnOnce(&mut PartWriter) -> Result<()>,
) -> Result<String> {
    let (full, buffers) = sync_channel::<Vec<u8>>(QUEUE);
    thread::scope(|scope| {
        let output = scope.spawn(move || -> io::Result<String> {
            let mut checksum = Context::new(&SHA256);
            let mut written = 0;
            let mut cells = CellWriter::default();
            for plain in buffers {
                let buffer = if is_compressed { cells.encode(&plain) } else { &plain };
                checksum.update(buffer);
                file.write_all(buffer)?;
                // The disk starts to write now, so that little is left for the end.
                fadvise(&file, written, NonZeroU64::new(buffer.len() as u64), Advice::DontNeed)?;
                written += buffer.len() as u64;
            }
            checksum.update(&cells.index);
            file.write_all(&cells.index)?;
            file.sync_all()?;
            Ok(hex(checksum.finish()))
        });
        let mut writer = PartWriter { full, buffer: Vec::with_capacity(BUFFER) };
        let written = content(&mut writer).and_then(|()| {
            let last = std::mem::take(&mut writer.buffer);
            writer.full.send(last).map_err(|_| canceled())
        });
        drop(writer);
        // If the output has failed, the writer could only notice that nobody listens any more.
        let sha256 = output.join().map_err(|_| canceled())??;
        written.map(|()| sha256)
    })
}

pub(crate) struct PartReader {
    full: Receiver<Vec<u8>>,
    buffer: Vec<u8>,
    at: usize,
}

impl PartReader {
    /// The next bytes, at most `max`; at least one.
    pub(crate) fn next(&mut self, max: u64) -> Result<&[u8]> {
        if self.at == self.buffer.len() {
            let ended = |_| Error::new(Kind::Corrupt, "the file is too short");
            self.buffer = self.full.recv().map_err(ended)?;
            self.at = 0;
        }
        let start = self.at;
        self.at = (self.buffer.len() as u64).min(start as u64 + max) as usize;
        Ok(&self.buffer[start..self.at])
    }

    /// Shows the next `size` bytes to `seen`.
    pub(crate) fn read(&mut self, mut size: u64, mut seen: impl FnMut(&[u8])) -> Result<()> {
        while size > 0 {
            let data = self.next(size)?;
            seen(data);
            size -= data.len() as u64;
        }
        Ok(())
    }
}

/// Reads a file and returns its sha256. `content` must read it to its end. `plain_size` is that of the tar
/// file in a compressed part.
pub(crate) fn read_part(
    path: &Path,
    plain_size: Option<u64>,
    content: impl FnOnce(&mut PartReader) -> Result<()>,
) -> Result<String> {
    let file = File::open(path).doing(|| format!("open {}", path.display()))?;
    let (sender, full) = sync_channel(QUEUE);
    thread::scope(|scope| {
        let input = scope.spawn(move || -> Result<String> {
            let mut checksum = Context::new(&SHA256);
            if let Some(plain_size) = plain_size {
                let cells = CellIndex::read(&file, plain_size)?;
                for number in 0..cells.count() {
                    if sender.send(cells.cell(&file, number, |stored| checksum.update(stored))?).is_err() {
                        break;
                    }
                }
                let mut index = Vec::new();
                (&file).take(index_size(plain_size)).read_to_end(&mut index)?;
                checksum.update(&index);
                return Ok(hex(checksum.finish()));
            }
            loop {
                let mut buffer = Vec::with_capacity(BUFFER);
                (&file).take(BUFFER as u64).read_to_end(&mut buffer)?;
                checksum.update(&buffer);
                // A reader that has found an error does not listen any more.
                if buffer.is_empty() || sender.send(buffer).is_err() {
                    return Ok(hex(checksum.finish()));
                }
            }
        });
        let mut reader = PartReader { full, buffer: Vec::new(), at: 0 };
        let read = content(&mut reader);
        drop(reader);
        let sha256 = input.join().map_err(|_| canceled())??;
        read.map(|()| sha256)
    })
}

/// Checks that a part exists and has the right size.
pub(crate) fn check_size(dir: &Path, part: &BundlePart) -> Result<()> {
    let wrong = |what: String| Err(Error::new(Kind::Corrupt, format!("{what}; copy the bundle again")));
    match std::fs::metadata(dir.join(&part.name)) {
        Ok(found) if found.is_file() && found.len() == part.size => Ok(()),
        Ok(found) => wrong(format!("{} has {} bytes instead of {}", part.name, found.len(), part.size)),
        Err(e) if e.kind() == ErrorKind::NotFound => {
            wrong(format!("{} is missing in {}", part.name, dir.display()))
        }
        Err(e) => Err(e.into()),
    }
}
