//! Tests each disk every few seconds, so that a failure is noticed even if nobody reads or writes.
//!
//! A probe reads a marker file and one shard past the page cache, and then writes and syncs. What follows
//! from it:
//!
//! | the disk | its shards | new shards |
//! |---|---|---|
//! | cannot be read, hangs, or was unmounted or emptied | count as missing, and are rebuilt | go elsewhere |
//! | cannot be written | are moved to the other disks of this node | go elsewhere |
//! | has no space left | stay | go elsewhere |
//! | has lost shard files | those are rebuilt | are stored |
//!
//! A disk that works again is used again. The marker has a random number, so another disk in its place is
//! never taken for it: the shards on that one may belong to another cluster.

use super::LocalShards;
use super::files::{Fault, PROBE, ShardDisk, ShardFiles, is_our_shortage};
use crate::format::shard::ShardKey;
use crate::upkeep::Upkeep;
use futures::stream::{FuturesUnordered, StreamExt};
use hfcache_base::limits::CHUNK_MAX;
use hfcache_base::seam::{Disk, Rng};
use hfcache_base::{Error, Kind, Result, blocking};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A disk hangs if it completes nothing for this many intervals.
const TIMEOUT_INTERVALS: u32 = 5;
/// Good probes before a disk is used again that has failed to store a shard. Probes may not find what is
/// wrong with it.
const PROBATION: u32 = 20;
/// The size of a probe. Some file systems keep smaller files in their metadata.
const BLOCK: usize = 4_096;

pub struct Prober {
    pub local: Arc<LocalShards>,
    pub upkeep: Arc<Upkeep>,
    pub rng: Arc<dyn Rng>,
    /// Time between two probes of a disk.
    pub every: Duration,
}

impl Prober {
    /// Runs forever. Each disk is watched separately, because one may hang.
    pub async fn run(&self) {
        let mut watches = FuturesUnordered::new();
        loop {
            for (at, disk) in self.local.files.take_new() {
                let marker = self.rng.next_u64().to_le_bytes().repeat(BLOCK / 8).into();
                let watch =
                    Watch { prober: self, at, disk, marker, is_marked: false, last: None, probation: 0 };
                watches.push(watch.run());
            }
            tokio::select! {
                biased;
                Some(()) = watches.next() => {}
                () = self.local.clock.sleep(self.every) => {}
            }
        }
    }
}

/// A call on a thread of its own, which may never return.
struct Running<T> {
    result: oneshot::Receiver<T>,
    is_overdue: bool,
}

impl<T: Send + 'static> Running<T> {
    fn start(call: impl FnOnce() -> T + Send + 'static) -> Result<Self> {
        let (send, result) = oneshot::channel();
        blocking::start("probe", async move { drop(send.send(call())) })?;
        Ok(Self { result, is_overdue: false })
    }
}

/// The results of reading the marker, if it was written, and a shard, if there is one.
struct Read {
    marker: Option<Result<()>>,
    shard: Option<(ShardKey, Result<()>)>,
}

/// The probes of one disk.
struct Watch<'p> {
    prober: &'p Prober,
    at: usize,
    disk: Arc<ShardDisk>,
    marker: Arc<[u8]>,
    is_marked: bool,
    /// The shard that was read last.
    last: Option<ShardKey>,
    /// Good probes that are needed to end a fault. None if a probe has found it.
    probation: u32,
}

impl Watch<'_> {
    fn files(&self) -> &Arc<ShardFiles> {
        &self.prober.local.files
    }

    /// Ends when the disk is removed or replaced.
    async fn run(mut self) {
        let mut reading = None;
        let mut writing = None;
        while self.files().while_used(self.at, &self.disk, || ()) {
            let done = match self.probe(&mut reading, &mut writing).await {
                Ok(fault) => self.act(fault).await,
                Err(e) => Err(e),
            };
            if let Err(e) = done {
                tracing::debug!(disk = %self.disk.root.display(), error = %e, "test a disk");
            }
            tokio::select! {
                biased;
                () = self.prober.local.clock.sleep(self.prober.every) => {}
                () = self.rescue() => {}
            }
        }
    }

    /// Finds out what is wrong with the disk. Fails if that is impossible now. Calls that have not returned
    /// are continued by the next probe, so that a disk that hangs takes two threads at most.
    async fn probe(
        &mut self,
        reading: &mut Option<Running<Read>>,
        writing: &mut Option<Running<Result<()>>>,
    ) -> Result<Option<Fault>> {
        if reading.is_none() {
            *reading = Some(self.start_read()?);
        }
        let Some(Read { marker, shard }) = self.wait(reading, Fault::Hangs).await? else {
            return Ok(Some(Fault::Hangs));
        };
        let was_lost = self.disk.fault().is_some_and(|fault| fault.loses_shards());
        let has_shard = !was_lost && matches!(shard, Some((_, Ok(()))));
        let has_marker = matches!(marker, Some(Ok(())));
        let is_readable = has_shard || has_marker;
        if let Some(Err(e)) = marker.filter(|_| !is_readable) {
            return unreadable(e);
        }

        if writing.is_none() {
            let disk = self.files().disk.clone();
            let root = self.disk.root.clone();
            let marker = self.marker.clone();
            *writing =
                Some(Running::start(move || write(disk.as_ref(), &root, &marker, has_marker, has_shard))?);
        }
        let stuck = Fault::Unwritable("writing to it does not finish".into());
        let Some(written) = self.wait(writing, stuck.clone()).await? else { return Ok(Some(stuck)) };
        self.is_marked |= written.is_ok();
        let is_full = written.as_ref().is_err_and(|e| e.kind().is_full());
        self.files().set_exhausted(&self.disk, is_full);
        match written {
            Err(e) if !is_full && !is_readable => return unreadable(e),
            Err(e) if is_our_shortage(&e) => return Err(e),
            Err(e) if !is_full => return Ok(Some(Fault::Unwritable(format!("cannot write: {e}")))),
            _ => {}
        }
        if let Some((key, Err(e))) = shard.filter(|_| !was_lost)
            && !is_our_shortage(&e)
        {
            self.prober.local.examine(self.at, key, &e).await?;
        }
        Ok(None)
    }

    fn start_read(&mut self) -> Result<Running<Read>> {
        let index = &self.prober.local.index;
        let next = |after| index.on_disk(self.at, after, 1).pop();
        self.last = next(self.last).or_else(|| next(None));
        let files = self.files().clone();
        let at = self.at;
        let key = self.last;
        let path = self.disk.root.join(PROBE);
        let marker = self.is_marked.then(|| self.marker.clone());
        Running::start(move || {
            let compare = |marker: Arc<[u8]>| {
                if files.disk.read_uncached(&path, BLOCK)? == *marker {
                    Ok(())
                } else {
                    Err(Error::from(Kind::NotFound))
                }
            };
            let read = |key| (key, files.disk.read_uncached(&files.path(at, key), BLOCK).map(drop));
            Read { marker: marker.map(compare), shard: key.map(read) }
        })
    }

    /// Waits for a call. If the disk hangs, it gets this fault, and the result is `None`.
    async fn wait<T>(&self, call: &mut Option<Running<T>>, fault: Fault) -> Result<Option<T>> {
        let Some(running) = call else { return Ok(None) };
        // Intervals are counted, because the clock also runs while this process is stopped.
        let mut silent = 0;
        while silent < TIMEOUT_INTERVALS {
            let written = self.disk.written();
            tokio::select! {
                biased;
                result = &mut running.result => {
                    *call = None;
                    return result.map(Some).map_err(|_| Error::new(Kind::Internal, "the probe panicked"));
                }
                () = self.prober.local.clock.sleep(self.prober.every) => {}
            }
            // A busy disk is slow, but gets on with its work.
            silent = if self.disk.written() == written { silent + 1 } else { 0 };
        }
        if !std::mem::replace(&mut running.is_overdue, true) {
            let reads = fault.loses_shards();
            self.fail(fault);
            self.prober.local.abandon_calls(reads);
        }
        Ok(None)
    }

    /// Stops using the disk. Shards that count as missing continue to do so until [`LocalShards::take_back`].
    fn fail(&self, fault: Fault) {
        let before = self.disk.fault();
        if before.as_ref().is_some_and(|before| before.loses_shards() && !fault.loses_shards()) {
            return;
        }
        let is_lost = fault.loses_shards();
        let is_news = before.is_none_or(|before| before.loses_shards() != is_lost);
        if is_news {
            tracing::error!(disk = %self.disk.root.display(), why = %fault, "cannot use this disk");
        }
        self.disk.set_fault(Some(fault));
        if is_news && is_lost {
            self.files().while_used(self.at, &self.disk, || self.prober.local.index.fail_disk(self.at));
            self.prober.upkeep.check_now();
        }
    }

    async fn act(&mut self, fault: Option<Fault>) -> Result<()> {
        let before = self.disk.fault();
        let was_lost = before.as_ref().is_some_and(Fault::loses_shards);
        self.probation = if fault.is_some() { 0 } else { self.probation };
        match fault {
            Some(fault) if fault.loses_shards() || !was_lost => self.fail(fault),
            None if before.is_none() => self.probation = PROBATION,
            None if self.probation > 0 => self.probation -= 1,
            fault => {
                let how = if fault.is_none() { "works again" } else { "can be read again" };
                self.prober.local.take_back(self.at, self.disk.clone(), fault).await?;
                self.probation = PROBATION;
                tracing::info!(disk = %self.disk.root.display(), "this disk {how}");
                self.prober.upkeep.check_now();
            }
        }
        Ok(())
    }

    /// Moves shards away from a disk that cannot be written, which is often the first sign of its end. Never
    /// returns.
    async fn rescue(&self) {
        let local = &self.prober.local;
        if matches!(self.disk.fault(), Some(Fault::Unwritable(_)))
            && local.fits(CHUNK_MAX).await
            && let Err(e) = local.move_all(self.at, |_| ()).await
        {
            tracing::debug!(disk = %self.disk.root.display(), error = %e, "move shards to other disks");
        }
        std::future::pending().await
    }
}

/// Replaces the marker with a new file, as a shard would be written.
fn write(disk: &dyn Disk, root: &Path, marker: &[u8], has_marker: bool, has_shard: bool) -> Result<()> {
    let path = root.join(PROBE);
    let dir = root.join("tmp");
    // Only where a shard proves that the disk is there, never in an empty mount point.
    if has_shard && !has_marker {
        disk.create_dir(&dir)?;
    }
    let new = path.with_extension("new");
    let file = disk.open(&new, true)?;
    file.write_at(marker, 0)?;
    file.sync()?;
    disk.rename(&new, &path)?;
    if has_marker { Ok(()) } else { disk.sync_dir(&dir) }
}

fn unreadable(e: Error) -> Result<Option<Fault>> {
    let reason = match e.kind() {
        _ if is_our_shortage(&e) => return Err(e),
        Kind::NotFound => "it was unmounted, emptied or replaced".into(),
        _ => e.to_string(),
    };
    Ok(Some(Fault::Unreadable(reason)))
}
