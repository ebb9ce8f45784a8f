//! A staging file. All writers of this node pass through here. Bytes get their checksum when they arrive,
//! and none comes back from the disk without a check.

use super::checksums::{Checksums, RUN_MAX, Run, by_cell, covers, split_at_multiples};
use bytes::Bytes;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::CELL;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::LocalFile;
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct StagingFile {
    file: Arc<dyn LocalFile>,
    /// Locked during writes. Bytes without a checksum cannot be read.
    checksums: Mutex<Checksums>,
    has_failed: AtomicBool,
}

fn damaged(range: &Range<u64>) -> Error {
    Error::new(Kind::Corrupt, format!("the disk has damaged written bytes in {range:?}; check that disk"))
}

fn is_intact(found: Run, expected: Run) -> bool {
    found == expected || planted(Bug::DamagedStagingFile)
}

/// What lies in `range` of the bytes at `offset`.
fn part<'a>(bytes: &'a [u8], offset: u64, range: &Range<u64>) -> &'a [u8] {
    &bytes[(range.start - offset) as usize..(range.end - offset) as usize]
}

impl StagingFile {
    pub(super) fn new(file: Arc<dyn LocalFile>, checksums: Checksums) -> Self {
        Self { file, checksums: Mutex::new(checksums), has_failed: AtomicBool::new(false) }
    }

    pub(super) fn name(&self) -> Option<String> {
        self.file.name()
    }

    pub(crate) fn release(&self, end: u64) {
        self.file.release(end);
    }

    pub(super) fn runs(&self, range: &Range<u64>) -> Vec<Run> {
        self.checksums.lock().overlapping(range)
    }

    /// Whether some bytes were damaged or unreadable.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    fn note_failure(&self, error: &Error) {
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            tracing::warn!(name = self.name(), %error, "read staging file");
        }
    }

    /// Takes the checksums of a range from the disk, because the last process has left none.
    pub(super) fn adopt(&self, range: Range<u64>) -> Result<()> {
        for part in split_at_multiples(range, CELL.into()) {
            let bytes = self.file.read_bytes(&part)?;
            self.checksums.lock().add(&bytes, part.start);
        }
        Ok(())
    }

    /// Writes bytes and their checksums. After a failure, the range has its old checksums.
    pub(super) fn write(&self, bytes: &[u8], offset: u64) -> Result<()> {
        let range = offset..offset + bytes.len() as u64;
        if !self.split_around(&range)?.is_empty() {
            // A full disk must stop the write before it has changed older bytes.
            for gap in self.file.missing(range) {
                self.file.write_at(part(bytes, offset, &gap), gap.start)?;
            }
        }
        let mut checksums = self.checksums.lock();
        self.file.write_at(bytes, offset)?;
        checksums.add(bytes, offset);
        Ok(())
    }

    /// Splits the runs that reach beyond a range. Their bytes are checked, so that damage gets no valid
    /// checksum: a damaged run is dropped. Returns the runs that the range had before.
    pub(super) fn split_around(&self, range: &Range<u64>) -> Result<Vec<Run>> {
        let mut checksums = self.checksums.lock();
        let runs = checksums.overlapping(range);
        for run in runs.iter().filter(|run| run.start < range.start || run.end() > range.end) {
            let bytes = self.file.read_bytes(&run.range())?;
            let inside = run.start.max(range.start)..run.end().min(range.end);
            let parts = [run.start..inside.start, inside.clone(), inside.end..run.end()];
            let [before, inside, after] = parts.map(|at| Run::of(part(&bytes, run.start, &at), at.start));
            checksums.remove(&run.range());
            if is_intact(before.join(inside).join(after), *run) {
                for part in [before, inside, after].into_iter().filter(|part| part.len > 0) {
                    checksums.insert(part);
                }
            } else {
                self.note_failure(&damaged(&run.range()));
            }
        }
        Ok(runs)
    }

    /// Reads a range. Fails with [`Kind::Corrupt`] unless the disk returns what was written.
    pub(crate) fn read(&self, range: &Range<u64>) -> Result<Bytes> {
        self.read_with_runs(range).map(|(bytes, _)| bytes)
    }

    /// Like [`StagingFile::read`], for a whole chunk. Also returns the checksums of its cells, or none if they
    /// do not begin and end with runs.
    pub(crate) fn read_chunk(&self, range: &Range<u64>) -> Result<(Bytes, Vec<u32>)> {
        let (bytes, runs) = self.read_with_runs(range)?;
        if range.start.is_multiple_of(CELL.into()) && runs.last().is_some_and(|run| run.end() == range.end) {
            Ok((bytes, by_cell(&runs, range.end).into_values().collect()))
        } else {
            Ok((bytes, Vec::new()))
        }
    }

    fn read_with_runs(&self, range: &Range<u64>) -> Result<(Bytes, Vec<Run>)> {
        // The writer does not wait for readers, so it may have changed the bytes meanwhile.
        let read = match self.check(range, self.runs(range)) {
            Err(e) if e.kind() == Kind::Corrupt => {
                let no_writes = self.checksums.lock();
                self.check(range, no_writes.overlapping(range))
            }
            read => read,
        };
        read.inspect_err(|e| self.note_failure(e))
    }

    /// Reads the runs that overlap a range, and returns its bytes if all of them are intact.
    fn check(&self, range: &Range<u64>, mut runs: Vec<Run>) -> Result<(Bytes, Vec<Run>)> {
        if !covers(&runs, range) {
            return Err(damaged(range));
        }
        let all = runs[0].start..runs[runs.len() - 1].end();
        // A chunk may have hundreds of small ranges, and none of them should keep a large buffer.
        let is_small = all.end - all.start < RUN_MAX;
        let bytes = if is_small { self.file.read_range(&all)?.into() } else { self.file.read_bytes(&all)? };
        for run in &mut runs {
            let found = Run::of(part(&bytes, all.start, &run.range()), run.start);
            if !is_intact(found, *run) {
                return Err(damaged(&run.range()));
            }
            *run = found;
        }
        let wanted = part(&bytes, all.start, range);
        if wanted.len() < bytes.len() / 2 {
            return Ok((Bytes::copy_from_slice(wanted), runs));
        }
        Ok((bytes.slice_ref(wanted), runs))
    }

    /// Prepares it to become the local copy of a file that has the bytes in `data`, and zeros elsewhere.
    pub(crate) fn seal(&self, data: &IntervalSet, size: u64) -> Result<Arc<dyn LocalFile>> {
        let mut runs = Vec::new();
        for range in data.within(&(0..size)) {
            self.split_around(&range)?;
            let within = self.runs(&range);
            if !covers(&within, &range) {
                return Err(damaged(&range));
            }
            runs.extend(within);
        }
        self.file.set_len(size)?;
        for gap in data.gaps(&(0..size)) {
            self.file.zero(gap)?;
        }
        self.file.expect_checksums(by_cell(&runs, size));
        Ok(Arc::clone(&self.file))
    }
}
