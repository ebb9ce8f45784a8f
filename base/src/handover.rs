//! The handover log: what the process of a node leaves for the next one, so that this can continue with the
//! same mount: its session, locks, open files, and bytes that are not saved yet
//! (docs/adr/0013-the-mount-outlives-the-process.md).
//!
//! A map in memory, with a copy in a file. The file is never synced: it survives the end of the process, even
//! by `kill -9`, but not that of the machine.
//!
//! ```text
//! file   = header, records (see `records`)
//! header = a record with the change 2, 0, 8, end u64                          where the last record ends
//! record = changes…                                              applied together or not at all
//! change = 1, topic u8, key length u8, key, value length u32, value          little endian
//!        | 2, topic u8, key length u8, key                                   removes all keys that begin like this
//! ```
//!
//! The header is updated with each record or after it, and before anybody relies on that record. So a bad record before
//! `end` is damage, and one behind it was being written when the process was killed.

use crate::seam::{Disk, DiskFile};
use crate::wire::{self, Versioned};
use crate::{Error, Kind, Result, records, versioned};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const PUT: u8 = 1;
const REMOVE: u8 = 2;
/// The header removes a key from topic 0, which is always empty. So a reader can apply it like any other record.
const HEADER_CHANGE: [u8; 3] = [REMOVE, 0, 8];
const HEADER_LEN: usize = 19;
/// The file is written anew when it is larger than this, and much larger than what it contains.
const REWRITE_FROM: u64 = 8 << 20;
/// A process is never killed in the middle of writing a page.
const PAGE: usize = 4_096;
/// A state of up to this size is moved to the start of the file, where a change takes one write and no new page.
const REWIND_MAX: usize = PAGE * 3 / 4;
/// Bytes of a record with one entry, without its key and value.
const ENTRY_OVERHEAD: usize = 15;
/// Most bytes to read, which is more than this program ever writes to the file.
const READ_MAX: u64 = 1 << 30;
/// How many changes to wait after an error before trying to write the file again.
const RETRY_AFTER: u32 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The session of this node.
    Session = 1,
    /// What became of requests that are not answered yet.
    Request = 2,
    /// Locks that only this node knows about.
    Lock = 3,
    /// Open files, by the number of the handle.
    Handle = 4,
    /// Bytes that are not saved yet.
    Dirty = 5,
    /// Local copies that the kernel reads by itself, by their number.
    Copy = 6,
    /// The inodes that a decision concerns, until it is in the log. By session and number of the decision.
    Decision = 7,
    /// How many decisions are in the log, by session.
    Recorded = 8,
    /// Inodes whose last changes were lost, see [`Loss`].
    Lost = 9,
    /// Open files that only return errors, by the number of the handle.
    FailedHandle = 10,
    /// Directories and refs in the views of users, by their inode number there.
    ViewNode = 11,
    /// The bookkeeping of clients in these views, by its inode number.
    Scratch = 12,
    /// Inodes that the kernel may cache for minutes, with their names.
    Immutable = 13,
    /// The directories of organisations in `.by-name`, by their inode number. Topic 14 stays unused.
    Organisation = 15,
    /// Directories of snapshots that only a list has, by their inode number.
    ListedDirectory = 16,
}

/// A key of [`Topic::Session`]: the records of open files are from an earlier session, which has ended.
pub const OLD_FILES: &[u8] = b"old files";

/// What became of a request of a program that is not answered yet. Its key is the number of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestRecord {
    /// Proposed, with this sequence number of the session.
    Proposed(u64),
    /// Decided by this node, with this number in its journal.
    Decided(u64),
    /// The request has taken effect.
    Done,
}

versioned!(5: RequestRecord);

/// Changes of an inode were lost after programs had been told that they succeeded. The key is the inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Loss {
    /// The handles of the inode have not failed yet.
    New,
    /// The next `fsync` has to report it.
    Unreported,
}

versioned!(8: Loss);

type Key = (u8, Vec<u8>);

fn header(end: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_LEN);
    records::add(&mut out, &[&HEADER_CHANGE[..], &end.to_le_bytes()].concat());
    out
}

fn end_in_header(file: &[u8]) -> Option<u64> {
    let (header, _) = records::split(file)?;
    Some(u64::from_le_bytes(header.strip_prefix(&HEADER_CHANGE)?.try_into().ok()?))
}

#[derive(Default)]
struct Entries {
    entries: BTreeMap<Key, Vec<u8>>,
    /// Bytes of all entries.
    size: u64,
}

impl Entries {
    fn put(&mut self, key: Key, value: Vec<u8>) {
        self.size += (key.1.len() + value.len()) as u64;
        let bytes = key.1.len();
        if let Some(old) = self.entries.insert(key, value) {
            self.size -= (bytes + old.len()) as u64;
        }
    }

    fn keys(&self, table: u8, prefix: &[u8]) -> Vec<Key> {
        let from = (table, prefix.to_vec());
        let all = self.entries.range(from..).map(|(key, _)| key);
        all.take_while(|key| key.0 == table && key.1.starts_with(prefix)).cloned().collect()
    }

    /// Returns whether there were any.
    fn remove(&mut self, table: u8, prefix: &[u8]) -> bool {
        let keys = self.keys(table, prefix);
        for key in &keys {
            if let Some(old) = self.entries.remove(key) {
                self.size -= (key.1.len() + old.len()) as u64;
            }
        }
        !keys.is_empty()
    }

    /// Reads a file. Returns `None` if any record is damaged or missing.
    fn decode(file: &[u8]) -> Option<Self> {
        let mut state = Self::default();
        let mut rest = file;
        while let Some((record, more)) = records::split(rest) {
            state.apply(record)?;
            rest = more;
        }
        let is_complete = match end_in_header(file) {
            Some(end) => (file.len() - rest.len()) as u64 >= end,
            // Without a header, an unfinished record cannot be told from a damaged one.
            None => rest.iter().all(|byte| *byte == 0),
        };
        is_complete.then_some(state)
    }

    /// A whole file with these entries.
    fn encode(&self) -> Vec<u8> {
        let mut out = header(0);
        for ((table, key), value) in &self.entries {
            let mut changes = Changes::default();
            changes.put_bytes(*table, key, value);
            records::add(&mut out, &changes.0);
        }
        let header = header(out.len() as u64);
        out[..HEADER_LEN].copy_from_slice(&header);
        out
    }

    /// Applies one record. Returns `None` if it is malformed.
    fn apply(&mut self, mut record: &[u8]) -> Option<()> {
        while let Some((kind, rest)) = record.split_first() {
            let ([table, len], rest) = rest.split_first_chunk::<2>()?;
            let (key, rest) = rest.split_at_checked(usize::from(*len))?;
            record = match *kind {
                PUT => {
                    let (len, rest) = rest.split_first_chunk::<4>()?;
                    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
                    self.put((*table, key.to_vec()), value.to_vec());
                    rest
                }
                REMOVE => {
                    self.remove(*table, key);
                    rest
                }
                _ => return None,
            };
        }
        Some(())
    }
}

struct Copy {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    end: u64,
    /// The header and the records, as long as they fit into one page.
    first_page: Vec<u8>,
    /// The file could not be written. Counts the changes since then.
    failed: Option<u32>,
    /// The file could not be emptied either, so the next process would take old records for the last ones.
    is_outdated: bool,
}

impl Copy {
    fn create(disk: &Arc<dyn Disk>, path: &Path, state: &Entries) -> Result<Self> {
        let next = path.with_extension("next");
        let file = disk.open(&next, true)?;
        let records = state.encode();
        file.write_at(&records, 0)?;
        let end = records.len() as u64;
        disk.rename(&next, path)?;
        let (disk, path) = (disk.clone(), path.to_owned());
        let first_page = if records.len() <= PAGE { records } else { Vec::new() };
        Ok(Self { disk, path, file, end, first_page, failed: None, is_outdated: false })
    }

    fn append(&mut self, changes: &[u8], state: &Entries) {
        if let Some(since) = &mut self.failed {
            *since += 1;
            if *since >= RETRY_AFTER {
                *since = 0;
                self.rewrite(state);
            }
            return self.empty_if_outdated();
        }
        if let Err(e) = self.write(changes, state) {
            tracing::warn!(error = %e, "cannot write notes for the next process: if this one ends now, open files fail");
            self.failed = Some(0);
            self.is_outdated = true;
            self.empty_if_outdated();
        }
        if self.end > REWRITE_FROM && self.end > state.size * 4 {
            self.rewrite(state);
        }
    }

    fn empty_if_outdated(&mut self) {
        self.is_outdated = self.is_outdated && self.file.set_len(0).is_err();
    }

    /// `state` contains the changes already.
    fn write(&mut self, changes: &[u8], state: &Entries) -> Result<()> {
        let mut out = Vec::with_capacity(changes.len() + 8);
        records::add(&mut out, changes);
        if self.end + out.len() as u64 <= PAGE as u64 {
            self.end += out.len() as u64;
            self.first_page.extend(out);
            self.first_page[..HEADER_LEN].copy_from_slice(&header(self.end));
            return self.file.write_at(&self.first_page, 0);
        }
        if HEADER_LEN + state.size as usize + (state.entries.len() + 1) * ENTRY_OVERHEAD <= REWIND_MAX {
            // Readers stop at the zeros. So the first page replaces all old records at once.
            self.first_page = state.encode();
            let mut out = self.first_page.clone();
            let old = std::mem::replace(&mut self.end, out.len() as u64);
            out.resize(PAGE.max(old as usize), 0);
            return self.file.write_at(&out, 0);
        }
        self.file.write_at(&out, self.end)?;
        self.end += out.len() as u64;
        self.file.write_at(&header(self.end), 0)
    }

    fn rewrite(&mut self, state: &Entries) {
        match Self::create(&self.disk, &self.path, state) {
            Ok(new) => *self = new,
            Err(e) => tracing::debug!(error = %e, "cannot write notes for the next process anew"),
        }
    }
}

/// Changes that are made together.
#[derive(Default)]
pub struct Changes(Vec<u8>);

impl Changes {
    fn key(&mut self, kind: u8, table: u8, key: &[u8]) {
        self.0.extend_from_slice(&[kind, table, key.len() as u8]);
        self.0.extend_from_slice(key);
    }

    fn put_bytes(&mut self, table: u8, key: &[u8], value: &[u8]) {
        self.key(PUT, table, key);
        self.0.extend_from_slice(&(value.len() as u32).to_le_bytes());
        self.0.extend_from_slice(value);
    }

    /// A key has at most 255 bytes.
    pub fn put<T: Versioned>(&mut self, topic: Topic, key: &[u8], value: &T) {
        self.put_bytes(topic as u8, key, &wire::encode(value));
    }

    /// Removes all keys that begin with `prefix`.
    pub fn remove(&mut self, topic: Topic, prefix: &[u8]) {
        self.key(REMOVE, topic as u8, prefix);
    }
}

pub struct HandoverLog {
    state: Mutex<(Entries, Option<Copy>)>,
    are_inherited: bool,
}

impl HandoverLog {
    /// A log that nobody will read.
    pub fn unread() -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), are_inherited: false })
    }

    /// Starts without any records.
    pub fn new(disk: &Arc<dyn Disk>, path: &Path) -> Result<Arc<Self>> {
        Self::with(disk, path, None)
    }

    /// Starts with the handover log of the last process. What it wrote last may be missing if it was killed
    /// in that moment.
    ///
    /// Nothing is taken from a damaged log, because the missing records may concern any open file. Their
    /// handles are unknown then, so programs get errors instead of files that lack some of their writes.
    pub fn of_last_process(disk: &Arc<dyn Disk>, path: &Path) -> Result<Arc<Self>> {
        let file = match disk.open(path, false) {
            Err(e) if e.kind() == Kind::NotFound => return Self::with(disk, path, Some(Entries::default())),
            file => file?,
        };
        let mut bytes = vec![0; file.len()?.min(READ_MAX) as usize];
        let len = file.read_at(&mut bytes, 0)?;
        let state = Entries::decode(&bytes[..len]).unwrap_or_else(|| {
            tracing::error!(
                path = %path.display(),
                "the handover log is damaged, so open files fail and their unsaved bytes are lost; check its disk"
            );
            Entries::default()
        });
        Self::with(disk, path, Some(state))
    }

    fn with(disk: &Arc<dyn Disk>, path: &Path, inherited: Option<Entries>) -> Result<Arc<Self>> {
        let are_inherited = inherited.is_some();
        let state = inherited.unwrap_or_default();
        let copy = Copy::create(disk, path, &state)
            .map_err(|e| e.context(format!("write notes to {}", path.display())))?;
        Ok(Arc::new(Self { state: Mutex::new((state, Some(copy))), are_inherited }))
    }

    /// Whether this process continues after another one.
    pub fn are_inherited(&self) -> bool {
        self.are_inherited
    }

    /// Fails while the next process would find outdated records. It would continue with open files without
    /// their last changes, so none may be accepted.
    pub fn check(&self) -> Result<()> {
        let (_, Some(copy)) = &mut *self.state.lock() else { return Ok(()) };
        copy.empty_if_outdated();
        if copy.is_outdated {
            return Err(Error::new(
                Kind::Io,
                format!("cannot write {}; check its disk", copy.path.display()),
            ));
        }
        Ok(())
    }

    pub fn change(&self, changes: &Changes) {
        let (state, copy) = &mut *self.state.lock();
        let Some(copy) = copy else { return };
        // An empty record would end the file.
        if changes.0.is_empty() {
            return;
        }
        // `Changes` only makes well-formed ones.
        let _ = state.apply(&changes.0);
        copy.append(&changes.0, state);
    }

    pub fn put<T: Versioned>(&self, topic: Topic, key: &[u8], value: &T) {
        let mut changes = Changes::default();
        changes.put(topic, key, value);
        self.change(&changes);
    }

    /// Removes all keys that begin with `prefix`.
    pub fn remove(&self, topic: Topic, prefix: &[u8]) {
        let (state, copy) = &mut *self.state.lock();
        let Some(copy) = copy else { return };
        if state.remove(topic as u8, prefix) {
            let mut changes = Changes::default();
            changes.remove(topic, prefix);
            copy.append(&changes.0, state);
        }
    }

    pub fn get<T: Versioned>(&self, topic: Topic, key: &[u8]) -> Result<Option<T>> {
        let (state, _) = &*self.state.lock();
        let value = state.entries.get(&(topic as u8, key.to_vec()));
        value.map(|value| wire::decode(value)).transpose()
    }

    /// All entries of a topic, sorted by key.
    pub fn all<T: Versioned>(&self, topic: Topic) -> Result<Vec<(Vec<u8>, T)>> {
        let (state, _) = &*self.state.lock();
        let rows =
            state.entries.range((topic as u8, Vec::new())..).take_while(|((of, _), _)| *of == topic as u8);
        rows.map(|((_, key), value)| Ok((key.clone(), wire::decode(value)?))).collect()
    }
}
