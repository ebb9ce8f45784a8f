//! Compresses chunks that are stored plain, when an administrator asks for it. Each node takes its share, one
//! chunk at a time, and replaces them like [`super::recode`]. Nothing is saved: a new pass skips what is
//! done.

use super::recode::{BATCH, Recoder, Uses, find_uses};
use crate::format::condition::wanted;
use crate::format::{codec, compressed};
use crate::status::{CompressOrder, CompressProgress};
use crate::transfer::holders::Purpose;
use hfcache_base::limits::{READDIR_PAGE, RECODE_EXTENTS_MAX};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::Meta;
use hfcache_base::{ChunkId, Error, InodeId, Kind, Result, Scheme};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

/// The pause after each chunk while users read, as a multiple of the work. Otherwise the pause equals the
/// work.
const BUSY_PAUSE: u32 = 4;
/// The pause after a failure, so that a short outage does not fail all chunks.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Recompressor {
    progress: Mutex<CompressProgress>,
    started: Notify,
}

impl Recompressor {
    pub fn order(&self, order: CompressOrder) -> CompressProgress {
        let mut progress = self.progress.lock();
        match order {
            CompressOrder::Start if progress.running => progress.stopped = false,
            CompressOrder::Start => {
                *progress = CompressProgress { running: true, ..CompressProgress::default() };
                self.started.notify_one();
            }
            CompressOrder::Stop => progress.stopped |= progress.running,
            CompressOrder::Status => {}
        }
        progress.clone()
    }

    /// Runs forever.
    pub async fn run(&self, recoder: &Recoder) {
        loop {
            self.started.notified().await;
            if let Err(e) = self.pass(recoder).await {
                self.record_failure(&e);
                self.progress.lock().running = false;
            }
        }
    }

    async fn pass(&self, recoder: &Recoder) -> Result<()> {
        let meta = recoder.holders.namespace.get()?;
        let meta = meta.as_ref();
        // Counts first, and leaves out what is written later, so that the pass ends.
        let mut last = ChunkId(0);
        while let Some(batch) = next_batch(recoder, meta, &mut last).await? {
            self.progress.lock().total += batch.values().map(|(chunk, _)| u64::from(chunk.len)).sum::<u64>();
        }
        let mut after = ChunkId(0);
        while after < last
            && let Some(mut batch) = next_batch(recoder, meta, &mut after).await?
        {
            batch.retain(|id, _| *id <= last);
            find_uses(meta, &mut batch).await?;
            for (chunk, uses) in batch.into_values() {
                if self.end_if_stopped() {
                    return Ok(());
                }
                self.step(recoder, meta, chunk, uses).await;
            }
        }
        let mut progress = self.progress.lock();
        progress.running = false;
        progress.finished = true;
        tracing::info!(saved = progress.saved, failed = progress.failed, "compressed stored data");
        Ok(())
    }

    fn end_if_stopped(&self) -> bool {
        let mut progress = self.progress.lock();
        progress.running = !progress.stopped;
        progress.stopped
    }

    async fn step(&self, recoder: &Recoder, meta: &dyn Meta, chunk: ChunkRef, uses: Vec<(InodeId, u64)>) {
        let clock = &recoder.holders.clock;
        let began = clock.now();
        let is_deleted = || matches!(meta.read_stale().chunk(chunk.id), Ok(None));
        let saved = if is_deleted() { Ok(0) } else { recompress(recoder, meta, chunk, uses).await };
        let is_busy = recoder.holders.local.as_ref().is_some_and(|local| local.is_read());
        let mut pause = clock.now().since(began) * if is_busy { BUSY_PAUSE } else { 1 };
        match saved {
            Ok(saved) => self.progress.lock().saved += u64::from(saved),
            Err(_) if is_deleted() => {}
            Err(e) => {
                self.record_failure(&e.context(format!("chunk {}", chunk.id)));
                pause = FAILURE_PAUSE;
            }
        }
        self.progress.lock().bytes += u64::from(chunk.len);
        clock.sleep(pause).await;
    }

    fn record_failure(&self, error: &Error) {
        tracing::warn!(%error, "cannot compress stored data");
        let mut progress = self.progress.lock();
        progress.failed += 1;
        progress.error = Some(error.to_string());
    }
}

/// The next plain chunks of this node's share; `None` at the end.
async fn next_batch(recoder: &Recoder, meta: &dyn Meta, after: &mut ChunkId) -> Result<Option<Uses>> {
    let map = meta.map();
    let mut batch = Uses::new();
    while batch.len() < BATCH {
        let mut page = meta.read_stale().chunks(*after, READDIR_PAGE)?;
        let Some(last) = page.last() else { break };
        *after = last.id;
        page.retain(|chunk| chunk.compressed.is_none() && chunk.len >= compressed::CHUNK_MIN);
        page.retain(|chunk| recoder.is_mine(&map, chunk.id));
        batch.extend(page.into_iter().map(|chunk| (chunk.id, (chunk, Vec::new()))));
        tokio::task::yield_now().await;
    }
    Ok(Some(batch).filter(|batch| !batch.is_empty()))
}

/// Returns the bytes saved.
async fn recompress(
    recoder: &Recoder,
    meta: &dyn Meta,
    old: ChunkRef,
    uses: Vec<(InodeId, u64)>,
) -> Result<u32> {
    if uses.len() > RECODE_EXTENTS_MAX {
        return Ok(0);
    }
    let read = |chunk: ChunkRef| recoder.fetcher.get(chunk, 0..chunk.len, Purpose::Repair);
    let plain = read(old).await?.data;
    let cells = codec::cut(std::slice::from_ref(&plain));
    let Some(cells) = recoder.chunk_writer.compress(&cells, &[]).await? else { return Ok(0) };
    let id = meta.chunk_id().await?;
    let store = async {
        let new = recoder.chunk_writer.put_cells(id, old.len, cells, &[]).await?;
        let due = Scheme::choose(meta.map().storage_nodes().count(), old.len);
        if new.scheme.data < due.data.min(old.scheme.data)
            || new.scheme.parity < wanted(&meta.map(), old).parity
        {
            return Err(Error::new(Kind::Unavailable, "too few storage nodes are up and have space"));
        }
        // The old chunk may be the only copy in the world.
        if read(new).await?.data != plain {
            return Err(Error::new(Kind::Corrupt, "it differs after compression"));
        }
        Ok(new)
    };
    let new = store.await.inspect_err(|_| recoder.upkeep.forget(id))?;
    recoder.replace(meta, old, new, uses).await?;
    Ok(new.saved())
}
