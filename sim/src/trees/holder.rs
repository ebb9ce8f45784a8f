//! A writer that keeps one file open, across flushes and across the processes of its node. It also adds names
//! next to the file. Any call may fail. But if `fsync` succeeds, everything that was accepted before must
//! last.

use super::tree::{SIZE_MAX, exists};
use crate::clients::close;
use crate::seeded_rng::SeededRng;
use crate::world::{Machine, Running};
use hfcache_base::meta::NewNode;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Handle, OpenMode, WriteFlags};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const FILE: &[u8] = b"open";
/// How often the last `fsync` is tried, a second apart. That is long enough for a node to come back.
const LAST_TRIES: usize = 60;

/// The content of a range. Each offset has its own byte, so a write that has failed can be repeated. No byte
/// is 0, as in a hole.
fn bytes(range: Range<usize>) -> Vec<u8> {
    range.map(|at| (at % 251) as u8 + 1).collect()
}

/// What `fsync` has confirmed.
#[derive(Clone)]
pub struct Synced {
    dir: InodeId,
    size: usize,
    names: Vec<String>,
}

impl Synced {
    /// What is missing on this node.
    pub async fn missing(&self, node: &Running) -> Result<Option<String>> {
        let Self { dir, size, names } = self;
        for name in names {
            if exists(node.files.lookup(*dir, name.as_bytes()).await)?.is_none() {
                return Ok(Some(format!("fsync of {dir} has succeeded, but its name {name} is lost")));
            }
        }
        if *size == 0 {
            return Ok(None);
        }
        let ino = node.files.lookup(*dir, FILE).await?.attr.ino;
        let handle = node.files.open(Caller::default(), ino, OpenMode::default()).await?.handle;
        let found = node.files.read(&handle, 0, SIZE_MAX).await.map(|data| data.to_vec());
        close(node, &handle).await?;
        let right = found?.into_iter().zip(bytes(0..*size)).take_while(|(a, b)| a == b).count();
        Ok((right < *size)
            .then(|| format!("fsync of {ino} has confirmed {size} bytes, but byte {right} is lost")))
    }
}

pub struct Holder<'a> {
    machine: &'a Machine,
    rng: &'a SeededRng,
    /// The process that serves the handle.
    node: Running,
    handle: Arc<Handle>,
    /// The handle is gone with the mount, or with the handover log.
    is_gone: bool,
    /// How many bytes were accepted.
    size: usize,
    /// Names that were accepted since the last `fsync` of the directory. If that fails, it has reported their
    /// loss.
    names: Vec<String>,
    next_name: usize,
    synced: Synced,
}

impl<'a> Holder<'a> {
    /// `number` must be unique, and not 0.
    pub async fn open(
        machine: &'a Machine,
        node: &Running,
        rng: &'a SeededRng,
        number: usize,
    ) -> Result<Self> {
        let files = &node.files;
        let caller = Caller::default();
        let name = number.to_string();
        let dir =
            files.make(caller, InodeId::ROOT, name.as_bytes(), NewNode::Directory, 0o755).await?.attr.ino;
        let ino = files.make(caller, dir, FILE, NewNode::File, 0o644).await?.attr.ino;
        // Only requests of the kernel have numbers, and only their handles outlive a process.
        let caller = Caller { request: number as u64, ..caller };
        let handle = files.open(caller, ino, OpenMode { write: true, ..OpenMode::default() }).await?.handle;
        let node = node.clone();
        let synced = Synced { dir, size: 0, names: Vec::new() };
        Ok(Self {
            machine,
            rng,
            node,
            handle,
            is_gone: false,
            size: 0,
            names: Vec::new(),
            next_name: 0,
            synced,
        })
    }

    pub async fn work(mut self, goes_on: impl Fn() -> bool) -> Synced {
        let rng = self.rng;
        let most = *rng.pick(&[10, 10, 3_000]);
        let pause = *rng.pick(&[50, 200]);
        // Dirty bytes fail a handle anyway. So some programs happen to write nothing while their node is cut
        // off.
        let is_idle_when_cut_off = rng.happens(700);
        while goes_on() && self.is_usable() && self.size < SIZE_MAX as usize / 2 && !rng.happens(3) {
            sleep(rng.millis(0..pause)).await;
            match rng.below(50) {
                0 => drop(self.sync_file().await),
                1 => self.sync_directory().await,
                2..8 => self.add_name().await,
                _ => self.write(1 + rng.below(most), is_idle_when_cut_off).await,
            }
        }
        for _ in 0..LAST_TRIES {
            if self.sync_file().await || !self.is_usable() {
                break;
            }
            sleep(Duration::from_secs(1)).await;
        }
        self.sync_directory().await;
        self.call(async |node, handle| close(node, handle).await).await;
        self.synced
    }

    fn is_usable(&self) -> bool {
        !self.is_gone && self.handle.check().is_ok()
    }

    /// Sends a request to the process that serves the mount, like the kernel. Returns whether it has
    /// succeeded.
    async fn call(&mut self, request: impl AsyncFnOnce(&Running, &Handle) -> Result<()>) -> bool {
        if !self.node.power.is_on()
            && !self.is_gone
            && let Some(next) = self.machine.running()
        {
            let is_same = |new: &&Arc<Handle>| (new.id(), new.ino()) == (self.handle.id(), self.handle.ino());
            match next.reopened.iter().find(is_same).cloned() {
                Some(handle) => {
                    self.node = next;
                    self.handle = handle;
                }
                None => self.is_gone = true,
            }
        }
        matches!(self.node.power.run(request(&self.node, &self.handle)).await, Some(Ok(())))
    }

    async fn write(&mut self, len: usize, needs_session: bool) {
        let at = self.size as u64;
        let bytes = bytes(self.size..self.size + len);
        let write = async move |node: &Running, handle: &Handle| {
            if needs_session && node.meta.status().session.is_none() {
                return Err(Kind::Canceled.into());
            }
            node.files.write(handle, at, &bytes, WriteFlags::default()).await
        };
        if !self.call(write).await {
            return;
        }
        self.size += len;
        if self.rng.happens(900) {
            // As when a child process ends, which has inherited the descriptor.
            self.call(async |node, handle| node.files.flush(handle, 0).await).await;
        }
    }

    async fn add_name(&mut self) {
        let dir = self.synced.dir;
        let name = self.next_name.to_string();
        self.next_name += 1;
        let text = name.clone().into_bytes();
        let make = async move |node: &Running, _: &Handle| {
            node.files.make(Caller::default(), dir, &text, NewNode::File, 0o644).await.map(drop)
        };
        if self.call(make).await {
            self.names.push(name);
        }
    }

    async fn sync_file(&mut self) -> bool {
        let is_synced = self.call(async |node, handle| node.files.fsync(handle).await).await;
        if is_synced {
            self.synced.size = self.size;
        }
        is_synced
    }

    async fn sync_directory(&mut self) {
        let dir = self.synced.dir;
        let names = std::mem::take(&mut self.names);
        if self.call(async move |node, _| node.files.fsync_names(dir).await).await {
            self.synced.names.extend(names);
        }
    }
}
