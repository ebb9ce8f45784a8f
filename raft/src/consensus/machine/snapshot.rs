//! Snapshots: a logical copy of the state, made only for nodes that fell too far behind the log.
//!
//! ```text
//! file:   "hfsnap" [version: u8 = 2]
//!         [len: u32][wire::encode(SnapshotRecord)]
//!         { [key: u32][value: u32][key bytes][value bytes] } …     full keys of the state, in order
//!         [0xffff_ffff][pairs: u64][crc32c of everything before: u32]
//! ```
//!
//! All numbers are little endian. The sender encodes a pinned state piece by piece, without a file. The
//! receiver stores the pieces, fills a new state file from them and swaps it in.

use super::store::{self, Store};
use crate::consensus::log::records::SnapshotRecord;
use crate::consensus::types::SnapshotMeta;
use crate::kv::on_disk::{Reader, Visit, Writer, failed, os_error};
use hfcache_base::seam::{Disk, DiskFile};
use hfcache_base::{Error, Kind, Result, wire};
use redb::{Database, Durability};
use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

const MAGIC: &[u8; 6] = b"hfsnap";
const VERSION: u8 = 2;
const END: u32 = u32::MAX;
/// Largest accepted key or value; far above anything in the state.
const PART_MAX: u32 = 64 << 20;
/// A piece ends with the pair that reaches this size.
const PIECE: usize = 1 << 20;
/// Pairs per transaction when filling a state.
const PAIRS_PER_TXN: usize = 100_000;

/// The snapshot data type for openraft.
pub enum Image {
    /// A pinned state of this node, to be sent.
    Live(Reader),
    /// A received file.
    File(TempFile),
    /// No content: only says that the state is durable up to a position.
    Claim,
}

/// A file that is removed when dropped.
pub struct TempFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl TempFile {
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self { disk, path }
    }

    /// Opens the file. `create` creates it, or truncates it.
    pub fn open(&self, create: bool) -> Result<Stream> {
        let file = self.disk.open(&self.path, create).map_err(|e| e.context("open snapshot file"))?;
        Ok(Stream { file, at: 0 })
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Err(e) = self.disk.remove(&self.path) {
            tracing::warn!(error = %e, "cannot remove snapshot file");
        }
    }
}

/// Reads or writes a file from its start to its end.
pub struct Stream {
    file: Box<dyn DiskFile>,
    at: u64,
}

impl Read for Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buf, self.at).map_err(os_error)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Write for Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.file.write_at(buf, self.at).map_err(os_error)?;
        self.at += buf.len() as u64;
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Computes the checksum of everything read.
struct ChecksumReader<T> {
    inner: T,
    crc: u32,
}

impl<T: Read> ChecksumReader<T> {
    fn take(&mut self, bytes: &mut [u8]) -> Result<()> {
        self.inner.read_exact(bytes).map_err(|e| match e.kind() {
            std::io::ErrorKind::UnexpectedEof => Error::new(Kind::Corrupt, "snapshot is truncated"),
            _ => Error::io(e),
        })?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(())
    }

    fn take_u32(&mut self) -> Result<u32> {
        let mut bytes = [0; 4];
        self.take(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    fn take_vec(&mut self, len: u32) -> Result<Vec<u8>> {
        if len > PART_MAX {
            return Err(Error::new(Kind::Corrupt, format!("snapshot contains an entry of {len} bytes")));
        }
        let mut bytes = vec![0; len as usize];
        self.take(&mut bytes)?;
        Ok(bytes)
    }
}

fn length(bytes: &[u8]) -> Result<[u8; 4]> {
    match u32::try_from(bytes.len()) {
        Ok(len) if len <= PART_MAX => Ok(len.to_le_bytes()),
        _ => Err(Error::new(Kind::TooLarge, "state contains an entry that is too large for a snapshot")),
    }
}

/// Turns a pinned state into the pieces of a snapshot.
pub(crate) struct Encoder {
    reader: Reader,
    /// What comes before the pairs, until the first piece takes it.
    head: Vec<u8>,
    /// The last key so far.
    after: Option<Vec<u8>>,
    pairs: u64,
    crc: u32,
    is_done: bool,
}

impl Encoder {
    pub fn new(reader: Reader, meta: &SnapshotMeta) -> Result<Self> {
        let meta = wire::encode(&SnapshotRecord::from(meta));
        let head = [&MAGIC[..], &[VERSION], &length(&meta)?, &meta].concat();
        Ok(Self { reader, head, after: None, pairs: 0, crc: 0, is_done: false })
    }

    /// The bytes of all pieces. Must be asked before the first one. Reads the whole state, and blocks.
    pub fn size(&self) -> Result<u64> {
        let mut size = (self.head.len() + size_of::<u32>() + size_of::<u64>() + size_of::<u32>()) as u64;
        self.reader.all(&mut |key, value| {
            size += (2 * size_of::<u32>() + key.len() + value.len()) as u64;
            Ok(())
        })?;
        Ok(size)
    }

    /// The next piece; `None` after the last one. Blocks.
    pub fn piece(&mut self) -> Result<Option<Vec<u8>>> {
        if self.is_done {
            return Ok(None);
        }
        let mut piece = std::mem::take(&mut self.head);
        let after = self.after.take();
        self.reader.all_after(after.as_deref(), |key, value| {
            self.pairs += 1;
            for part in [&length(key)?[..], &length(value)?, key, value] {
                piece.extend_from_slice(part);
            }
            self.after = (piece.len() >= PIECE).then(|| key.to_vec());
            Ok(self.after.is_none())
        })?;
        self.is_done = self.after.is_none();
        if self.is_done {
            piece.extend(END.to_le_bytes());
            piece.extend(self.pairs.to_le_bytes());
        }
        self.crc = crc32c::crc32c_append(self.crc, &piece);
        if self.is_done {
            piece.extend(self.crc.to_le_bytes());
        }
        Ok(Some(piece))
    }
}

/// Writes a pinned state to `out` and returns it. Blocks.
pub(crate) fn write<W: Write>(reader: &Reader, meta: &SnapshotMeta, mut out: W) -> Result<W> {
    let mut encoder = Encoder::new(reader.clone(), meta)?;
    while let Some(piece) = encoder.piece()? {
        out.write_all(&piece).map_err(Error::io)?;
    }
    Ok(out)
}

/// Reads a snapshot and passes each pair to `pair`. Blocks. The pairs may only be used if this succeeds.
pub(crate) fn read(input: impl Read, pair: &mut Visit<'_>) -> Result<SnapshotMeta> {
    let mut input = ChecksumReader { inner: BufReader::with_capacity(1 << 20, input), crc: 0 };
    let mut head = [0; MAGIC.len() + 1];
    input.take(&mut head)?;
    if &head[..MAGIC.len()] != MAGIC {
        return Err(Error::new(Kind::Corrupt, "not a snapshot file"));
    }
    if head[MAGIC.len()] != VERSION {
        return Err(Error::new(Kind::Version, format!("snapshot version {}", head[MAGIC.len()])));
    }
    let len = input.take_u32()?;
    let meta = wire::decode::<SnapshotRecord>(&input.take_vec(len)?)?.into();
    let mut pairs = 0u64;
    loop {
        let key_len = input.take_u32()?;
        if key_len == END {
            break;
        }
        let value_len = input.take_u32()?;
        let key = input.take_vec(key_len)?;
        let value = input.take_vec(value_len)?;
        pairs += 1;
        pair(&key, &value)?;
    }
    let mut count = [0; 8];
    input.take(&mut count)?;
    let crc = input.crc;
    if u64::from_le_bytes(count) != pairs || input.take_u32()? != crc {
        return Err(Error::new(Kind::Corrupt, "snapshot checksum mismatch"));
    }
    Ok(meta)
}

/// Writes pairs to a new database, many per transaction. Only the last commit is synced.
pub(crate) struct BulkLoader<'d> {
    db: &'d Database,
    waiting: Vec<(Vec<u8>, Vec<u8>)>,
}

impl<'d> BulkLoader<'d> {
    pub(crate) fn new(db: &'d Database) -> Self {
        Self { db, waiting: Vec::new() }
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.waiting.push((key.to_vec(), value.to_vec()));
        if self.waiting.len() >= PAIRS_PER_TXN {
            self.commit(Durability::None, None)?;
        }
        Ok(())
    }

    pub(crate) fn commit(&mut self, durability: Durability, meta: Option<&SnapshotMeta>) -> Result<()> {
        let mut txn = self.db.begin_write().map_err(failed)?;
        txn.set_durability(durability).map_err(failed)?;
        {
            let mut writer = Writer::new(&txn)?;
            for (key, value) in self.waiting.drain(..) {
                writer.put_full(&key, &value)?;
            }
            if let Some(meta) = meta {
                store::set_position(&mut writer, meta.last_log_id)?;
                store::set_membership(&mut writer, &meta.last_membership)?;
            }
        }
        txn.commit().map_err(failed)
    }
}

/// Replaces this node's state with a snapshot. If it fails, the old state remains.
pub async fn install(store: &Arc<Store>, meta: &SnapshotMeta, image: Image) -> Result<()> {
    let meta = meta.clone();
    store
        .replace(move |db| {
            let mut loader = BulkLoader::new(db);
            match image {
                Image::Live(reader) => reader.all(&mut |key, value| loader.put(key, value))?,
                Image::File(file) => {
                    let inside = read(file.open(false)?, &mut |key, value| loader.put(key, value))?;
                    if inside != meta {
                        return Err(Error::new(Kind::Corrupt, "snapshot does not match its announcement"));
                    }
                }
                Image::Claim => return Err(no_image()),
            }
            loader.commit(Durability::Immediate, Some(&meta))
        })
        .await
}

pub(crate) fn no_image() -> Error {
    Error::new(Kind::Internal, "snapshot without content")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Read as _, Table, Write as _};
    use hfcache_sim::SimDisk;

    fn sample() -> Database {
        let db = Database::builder().create_with_backend(redb::backends::InMemoryBackend::new()).unwrap();
        let txn = db.begin_write().unwrap();
        {
            let mut writer = Writer::new(&txn).unwrap();
            for n in 0..500u32 {
                writer.put(Table::Inode, &n.to_be_bytes(), &vec![n as u8; (n % 97) as usize]).unwrap();
            }
            writer.put(Table::Single, b"", b"").unwrap();
        }
        txn.commit().unwrap();
        db
    }

    #[test]
    fn what_is_written_is_read_and_damage_is_refused() {
        let file = TempFile::new(Arc::new(SimDisk::default()), "/one".into());
        let db = sample();
        let reader = Reader::new(&db).unwrap();
        let meta = SnapshotMeta::default();
        write(&reader, &meta, file.open(true).unwrap()).unwrap();
        let len = Encoder::new(reader.clone(), &meta).unwrap().size().unwrap();
        let mut seen = Vec::new();
        let mut collect = |k: &[u8], v: &[u8]| {
            seen.push((k.to_vec(), v.to_vec()));
            Ok(())
        };
        assert_eq!(read(file.open(false).unwrap(), &mut collect).unwrap(), meta);
        assert_eq!(seen.len(), 501);
        assert_eq!(*reader.get(Table::Inode, &seen[100].0[1..]).unwrap().unwrap(), *seen[100].1);

        let mut good = Vec::new();
        file.open(false).unwrap().read_to_end(&mut good).unwrap();
        assert_eq!(good.len() as u64, len);
        for at in [0, 6, 9, 40, good.len() / 2, good.len() - 13, good.len() - 1] {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            file.open(true).unwrap().write_all(&bad).unwrap();
            assert!(read(file.open(false).unwrap(), &mut |_, _| Ok(())).is_err(), "flipped byte {at}");
            file.open(true).unwrap().write_all(&good[..at]).unwrap();
            assert!(read(file.open(false).unwrap(), &mut |_, _| Ok(())).is_err(), "cut at {at}");
        }
    }
}
