//! A copy of the decisions that are not in the log yet (docs/formats/journal.md). It is not synced, so it
//! survives the end of this program, but maybe not that of the machine.
//!
//! ```text
//! file = record (the session), records (decisions)…                  see `hfcache_base::records`
//! ```
//!
//! Once all decisions are in the log, the file is written from the start again. Old records may follow the
//! new ones. They have lower numbers.

use hfcache_base::limits::MIB;
use hfcache_base::seam::{Disk, DiskFile};
use hfcache_base::{Error, Kind, Result, SessionId, records, versioned, wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) const JOURNAL_FILE: &str = "journal";
/// The size at which nothing is decided until the file can be written from the start again.
const FULL: u64 = 64 * MIB;
/// Most bytes to read, which is more than this program ever writes to the file.
const READ_MAX: u64 = 256 * MIB;

#[derive(Serialize, Deserialize)]
pub(crate) struct JournalOf(pub SessionId);

#[derive(Serialize, Deserialize)]
pub(crate) struct Numbered {
    pub number: u64,
    pub decision: ByteBuf,
}

versioned!(5: JournalOf, Numbered);

/// What an earlier run left.
pub(crate) struct Recovered {
    pub session: SessionId,
    /// Number of the first decision.
    pub first: u64,
    pub decisions: Vec<ByteBuf>,
}

pub(crate) struct JournalFile {
    file: Box<dyn DiskFile>,
    /// Where the first decision goes.
    start: u64,
    end: u64,
}

fn path(dir: &Path) -> PathBuf {
    dir.join(JOURNAL_FILE)
}

fn record(payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(8 + payload.len());
    records::add(&mut out, payload);
    out
}

impl JournalFile {
    /// An empty journal of this session. Replaces that of an earlier run.
    pub fn create(disk: &Arc<dyn Disk>, dir: &Path, session: SessionId) -> Result<Self> {
        let create = || {
            let file = disk.open(&path(dir), true)?;
            let head = record(&wire::encode(&JournalOf(session)));
            file.write_at(&head, 0)?;
            Ok::<_, Error>(Self { file, start: head.len() as u64, end: head.len() as u64 })
        };
        create().map_err(|e| e.context(format!("create {}", path(dir).display())))
    }

    pub fn remove(disk: &Arc<dyn Disk>, dir: &Path) -> Result<()> {
        disk.remove(&path(dir))
    }

    /// What an earlier run left; `None` if there was none.
    pub fn left(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Option<Recovered>> {
        let file = match disk.open(&path(dir), false) {
            Err(e) if e.kind() == Kind::NotFound => return Ok(None),
            file => file?,
        };
        let mut bytes = vec![0; file.len()?.min(READ_MAX) as usize];
        let len = file.read_at(&mut bytes, 0)?;
        bytes.truncate(len);
        let Some((head, mut rest)) = records::split(&bytes) else { return Ok(None) };
        let JournalOf(session) = wire::decode(head)?;
        let mut left = Recovered { session, first: 0, decisions: Vec::new() };
        while let Some((payload, more)) = records::split(rest) {
            let Numbered { number, decision } = wire::decode(payload)?;
            if left.decisions.is_empty() {
                left.first = number;
            } else if number != left.first + left.decisions.len() as u64 {
                break;
            }
            left.decisions.push(decision);
            rest = more;
        }
        Ok(Some(left))
    }

    pub fn append(&mut self, number: u64, decision: &ByteBuf) -> Result<()> {
        let record = record(&wire::encode(&Numbered { number, decision: decision.clone() }));
        self.file.write_at(&record, self.end)?;
        self.end += record.len() as u64;
        Ok(())
    }

    pub fn is_full(&self) -> bool {
        self.end >= FULL
    }

    /// Frees the space of old records. On a machine without a disk, that is memory.
    pub fn shrink(&self) {
        if let Err(e) = self.file.set_len(self.end) {
            tracing::debug!(error = %e, "cannot shorten the journal");
        }
    }

    /// All decisions are in the log.
    pub fn reset(&mut self) {
        self.end = self.start;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_sim::SimDisk;

    #[test]
    fn what_was_not_recorded_is_found_again_without_older_decisions() {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
        let dir = Path::new("/raft");
        disk.create_dir(dir).unwrap();
        assert!(JournalFile::left(&disk, dir).unwrap().is_none());
        let mut file = JournalFile::create(&disk, dir, SessionId(7)).unwrap();
        assert!(JournalFile::left(&disk, dir).unwrap().unwrap().decisions.is_empty());
        let decision = |n: u64| ByteBuf::from(vec![n as u8; 10]);
        for n in 3..9 {
            file.append(n, &decision(n)).unwrap();
        }
        file.reset();
        for n in 9..11 {
            file.append(n, &decision(n)).unwrap();
        }
        let left = JournalFile::left(&disk, dir).unwrap().unwrap();
        assert_eq!((left.session, left.first), (SessionId(7), 9));
        assert_eq!(left.decisions, [decision(9), decision(10)]);
        // After a power cut.
        disk.open(&path(dir), false).unwrap().write_at(&[0; 20], file.end - 20).unwrap();
        assert_eq!(JournalFile::left(&disk, dir).unwrap().unwrap().decisions, [decision(9)]);
        disk.open(&path(dir), false).unwrap().write_at(&[0; 100], 0).unwrap();
        assert!(JournalFile::left(&disk, dir).unwrap().is_none());
    }
}
