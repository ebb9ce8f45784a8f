//! Backups: files with a copy of the state, from which directories can be restored while the cluster runs.
//! They only replace the state if no node has one left: see docs/adr/0011-backups-of-the-metadata.md.
//!
//! ```text
//! file:   an LZ4 frame with a snapshot, see `snapshot`
//! ```

use super::machine::database::open_database;
use super::machine::snapshot::{self, BulkLoader, TempFile};
use super::machine::store;
use crate::consensus::node::Consensus;
use crate::consensus::types::SnapshotMeta;
use crate::kv::on_disk::{Reader, Visit};
use crate::state::StateView;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Disk;
use hfcache_base::{Error, Result};
use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use redb::{Database, Durability};
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

const CACHE_BYTES: usize = 32 << 20;
/// Pairs between two reports of progress.
const REPORT_INTERVAL: u64 = 1 << 16;

/// The newest state of a node. Pins its pages until it is dropped.
pub struct CurrentState(Reader);

impl CurrentState {
    pub fn new(node: &Consensus) -> Self {
        Self(node.store.reader())
    }

    /// When it last changed, by the cluster's time.
    pub fn time(&self) -> Result<Timestamp> {
        StateView::new(&self.0).time()
    }

    /// Writes a backup. Blocks.
    pub fn write(&self, out: impl Write) -> Result<()> {
        let (last_log_id, last_membership) = store::position(&self.0)?;
        let meta = SnapshotMeta { last_log_id, last_membership };
        let frame = FrameEncoder::with_frame_info(FrameInfo::new().block_checksums(true), out);
        let frame = snapshot::write(&self.0, &meta, frame)?;
        frame.finish().map_err(|e| Error::io(e.into()))?;
        Ok(())
    }
}

/// Reads a whole backup, and fails if any of it is damaged. Blocks. `progress` gets the number of records
/// from time to time.
pub fn check(backup: impl Read, progress: &dyn Fn(u64)) -> Result<()> {
    read(backup, progress, &mut |_, _| Ok(())).map(drop)
}

/// Fills an empty database from a backup.
pub(crate) fn load(
    db: &Database,
    backup: impl Read,
    durability: Durability,
    progress: &dyn Fn(u64),
) -> Result<()> {
    let mut loader = BulkLoader::new(db);
    let meta = read(backup, progress, &mut |key, value| loader.put(key, value))?;
    loader.commit(durability, Some(&meta))
}

fn read(backup: impl Read, progress: &dyn Fn(u64), pair: &mut Visit<'_>) -> Result<SnapshotMeta> {
    let mut pairs = 0u64;
    snapshot::read(FrameDecoder::new(backup), &mut |key, value| {
        pairs += 1;
        if pairs.is_multiple_of(REPORT_INTERVAL) {
            progress(pairs);
        }
        pair(key, value)
    })
}

/// A backup that can be read like the state.
pub struct LoadedBackup {
    state: Reader,
    // Dropped after its reader, and the file last.
    _db: Database,
    _file: TempFile,
}

impl LoadedBackup {
    /// Copies a backup into a database at `path`, which is deleted in the end. Fails if any of the backup is
    /// damaged. Blocks.
    pub fn new(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        backup: impl Read,
        progress: &dyn Fn(u64),
    ) -> Result<Self> {
        // A crash may have left one.
        disk.remove(&path)?;
        let file = TempFile::new(disk.clone(), path.clone());
        let (db, _) = open_database(&disk, &path, CACHE_BYTES)?;
        load(&db, backup, Durability::None, progress)?;
        Ok(Self { state: Reader::new(&db)?, _db: db, _file: file })
    }

    pub fn view(&self) -> StateView<Reader> {
        StateView::new(self.state.clone())
    }
}
