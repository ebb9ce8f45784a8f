//! Programs that use the files of the cluster, and record what they did.
//!
//! - *Registers* are files that are replaced by renaming a new one over them, as Hub clients do. Names are
//!   linearizable, so the registers must be, too. One is a file in a new directory, about which its node
//!   decides alone until somebody looks.
//! - A *counter* is incremented under a lock: if the lock works, and each holder sees what the last one
//!   saved, no number is used twice and none is lost.
//! - A *log* gets records from all nodes at once. Each must be there once, in the order of its writer.
//! - A *mark* is an attribute that only one client changes. It keeps the last value that was acknowledged,
//!   whatever failed before.

use crate::disk::SimDisk;
use crate::seeded_rng::SeededRng;
use crate::world::{Machine, Running, World};
use hfcache_base::meta::{Lock, LockKind, NewNode, RenameMode, XattrMode};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Handle, OpenMode, Opened, WriteFlags};
use hfcache_jepsen::counter::Increment;
use hfcache_jepsen::history::{Ask, Operation, Outcome};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const ROOT: InodeId = InodeId::ROOT;
/// Bytes of a register's file, by register: in the inode, as copies, erasure-coded, and in a new directory.
const SIZES: [usize; 4] = [100, 20_000, 1_100_000, 30_000];
pub const REGISTERS: usize = SIZES.len();
/// A link that leads to the new directory.
const IN_DIRECTORY: usize = 3;
/// The register's file there.
const VALUE: &str = "value";
const AFTER_ERROR: Duration = Duration::from_millis(50);
const DIGITS: usize = 20;
/// The work of one client of each machine; the others do something below that.
const MARK: usize = 6;

/// What all clients of a simulation did.
#[derive(Default)]
pub struct ClientLog {
    pub operations: Mutex<Vec<Operation>>,
    pub increments: Mutex<Vec<Increment>>,
    /// Increments that may have taken effect.
    pub unknown: AtomicU64,
    /// By writer: the records that were acknowledged, and those that were tried.
    pub logged: Mutex<BTreeMap<u64, (Vec<u64>, u64)>>,
    /// By client: the values that its mark may have, which are the last one that was acknowledged, and those
    /// that failed since.
    marks: Mutex<BTreeMap<usize, BTreeSet<u64>>>,
    next: AtomicU64,
    pub stop: AtomicBool,
}

/// A process on a machine.
pub struct Client {
    pub world: Arc<World>,
    pub machine: Arc<Machine>,
    pub client_log: Arc<ClientLog>,
    pub rng: SeededRng,
    pub id: usize,
}

/// A register's file that holds this value. The rest looks like text, like bf16 weights, or like noise.
fn content(key: usize, value: u64) -> Vec<u8> {
    let len = SIZES[key] + value as usize % 1_000;
    let mut part = format!("{value:0DIGITS$}").into_bytes();
    let noise = SeededRng::seeded(value).bytes(len.min(3_000) / 2 * 2);
    match value % 3 {
        0 => {}
        1 => part.extend(noise.chunks(2).flat_map(|pair| [pair[0], pair[1] & 0x83 | 0x3c])),
        _ => part.extend(noise),
    }
    let mut bytes = part.repeat(len.div_ceil(part.len()));
    bytes.pop();
    bytes
}

/// The number at the start of a register or the counter.
pub fn number(bytes: &[u8]) -> Option<u64> {
    std::str::from_utf8(bytes.get(..DIGITS)?).ok()?.parse().ok()
}

async fn read_all(node: &Running, handle: &Handle) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let data = node.files.read(handle, bytes.len() as u64, 128 << 10).await?;
        if data.size() == 0 {
            return Ok(bytes);
        }
        data.0.iter().for_each(|part| bytes.extend_from_slice(part));
    }
}

async fn open(node: &Running, dir: InodeId, name: &str, mode: OpenMode) -> Result<Arc<Handle>> {
    loop {
        let found = node.files.lookup(dir, name.as_bytes()).await?;
        match node.files.open(Caller::default(), found.attr.ino, mode).await {
            // Replaced since the look-up.
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {}
            opened => return Ok(opened?.handle),
        }
    }
}

async fn create(node: &Running, dir: InodeId, name: &str) -> Result<Arc<Handle>> {
    let mode = OpenMode { write: true, ..OpenMode::default() };
    let (_, Opened { handle, .. }) =
        node.files.create(Caller::default(), dir, name.as_bytes(), 0o644, mode, true).await?;
    Ok(handle)
}

pub async fn close(node: &Running, handle: &Handle) -> Result<()> {
    let flushed = node.files.flush(handle, handle.id()).await;
    let closed = node.files.close(handle, true).await;
    flushed.and(closed)
}

pub async fn write_file(node: &Running, dir: InodeId, name: &str, bytes: &[u8]) -> Result<()> {
    let handle = create(node, dir, name).await?;
    let written = node.files.write(&handle, 0, bytes, WriteFlags::default()).await;
    written.and(close(node, &handle).await)
}

/// Makes what a register's name will refer to.
async fn write_value(node: &Running, key: usize, value: u64, temporary: &str) -> Result<()> {
    if key != IN_DIRECTORY {
        return write_file(node, ROOT, temporary, &content(key, value)).await;
    }
    let caller = Caller::default();
    let name = format!("d{value}").into_bytes();
    let dir = node.files.make(caller, ROOT, &name, NewNode::Directory, 0o755).await?.attr.ino;
    write_file(node, dir, "neighbour", &content(0, value)).await?;
    write_file(node, dir, "new", &content(key, value)).await?;
    let from = (dir, b"new".as_slice());
    let to = (dir, VALUE.as_bytes());
    node.files.rename(caller, from, to, RenameMode::Replace).await?;
    node.files.make(caller, ROOT, temporary.as_bytes(), NewNode::Symlink(name), 0o777).await.map(drop)
}

async fn read_value(node: &Running, key: usize) -> Result<Vec<u8>> {
    let name = format!("r{key}");
    if key != IN_DIRECTORY {
        return read_file(node, ROOT, &name).await;
    }
    let link = node.files.lookup(ROOT, name.as_bytes()).await?.attr.ino;
    let target = node.files.readlink(link).await?;
    let dir = node.files.lookup(ROOT, &target).await?.attr.ino;
    read_file(node, dir, VALUE).await
}

pub async fn read_file(node: &Running, dir: InodeId, name: &str) -> Result<Vec<u8>> {
    let handle = open(node, dir, name, OpenMode::default()).await?;
    let bytes = read_all(node, &handle).await;
    close(node, &handle).await?;
    bytes
}

/// Creates the files that clients use.
pub async fn prepare(node: &Running, client_log: &ClientLog) -> Result<()> {
    for key in 0..REGISTERS {
        let value = client_log.next.fetch_add(1, Ordering::Relaxed);
        write_value(node, key, value, &format!("r{key}")).await?;
        let ask = Ask::Write(value);
        let outcome = Outcome::Ok(value);
        let made = Operation { client: 0, key, ask, outcome, called: 0, answered: 1 };
        client_log.operations.lock().push(made);
    }
    write_file(node, ROOT, "counter", format!("{:0DIGITS$}", 0).as_bytes()).await?;
    write_file(node, ROOT, "lock", b"").await?;
    write_file(node, ROOT, "log", b"").await
}

impl Client {
    fn now(&self) -> u64 {
        self.world.elapsed().as_nanos() as u64
    }

    /// Runs until told to stop.
    pub async fn run(self) {
        let work = if self.id < self.world.machines.len() { MARK } else { self.rng.below(MARK) };
        while !self.client_log.stop.load(Ordering::Relaxed) {
            let Some(node) = self.machine.running() else {
                tokio::time::sleep(AFTER_ERROR).await;
                continue;
            };
            let good = match work {
                0..4 => self.use_register(&node).await,
                4 => self.count(&node).await,
                5 => self.log(&node).await,
                _ => self.mark(&node).await,
            };
            tokio::time::sleep(if good { self.rng.millis(0..500) } else { AFTER_ERROR }).await;
        }
    }

    async fn use_register(&self, node: &Running) -> bool {
        let key = self.rng.below(REGISTERS);
        if self.rng.happens(400) {
            self.write_register(node, key).await
        } else {
            self.read_register(node, key).await
        }
    }

    fn record(&self, key: usize, ask: Ask, outcome: Outcome, called: u64) -> bool {
        let operation = Operation { client: self.id, key, ask, outcome, called, answered: self.now() };
        self.client_log.operations.lock().push(operation);
        matches!(outcome, Outcome::Ok(_))
    }

    /// Reports an error that says that a name exists or is missing. Only this client uses the name, so it
    /// must know.
    fn knows(&self, name: &str, done: &Option<Result<()>>) {
        if let Some(Err(e)) = done
            && matches!(e.kind(), Kind::Exists | Kind::NotFound)
        {
            self.world.wrong(|| format!("{} has lost track of {name}: {e}", self.machine.id));
        }
    }

    async fn write_register(&self, node: &Running, key: usize) -> bool {
        let called = self.now();
        let value = self.client_log.next.fetch_add(1, Ordering::Relaxed);
        let temporary = format!("t{value}");
        let made = node.power.run(write_value(node, key, value, &temporary)).await;
        self.knows(&temporary, &made);
        if !matches!(made, Some(Ok(()))) {
            return self.record(key, Ask::Write(value), Outcome::Fail, called);
        }
        let from = (ROOT, temporary.as_bytes());
        let to = format!("r{key}");
        let renamed = async {
            node.files.rename(Caller::default(), from, (ROOT, to.as_bytes()), RenameMode::Replace).await?;
            // Else it may be lost with the machine.
            node.files.fsync_names(ROOT).await
        };
        let renamed = node.power.run(renamed).await;
        self.knows(&temporary, &renamed);
        let outcome = if matches!(renamed, Some(Ok(()))) { Outcome::Ok(value) } else { Outcome::Info };
        self.record(key, Ask::Write(value), outcome, called)
    }

    /// Whether chunks of an open file may be gone: because nothing keeps them for a node that has lost its
    /// session, or because the only disk fails. `failed_before` is the count of that disk when the read began: a read
    /// can wait for the cluster until the disk has recovered, and then report what it has met.
    fn may_miss_data(&self, node: &Running, failed_before: u64) -> bool {
        node.meta.status().session.is_none()
            || self.only_disk().is_some_and(|disk| disk.is_faulty() || disk.failed_calls() > failed_before)
    }

    fn only_disk(&self) -> Option<SimDisk> {
        if let [only] = self.world.replicas() { Some(only.disk()) } else { None }
    }

    pub async fn read_register(&self, node: &Running, key: usize) -> bool {
        let (called, failed_before) = (self.now(), self.only_disk().map_or(0, |disk| disk.failed_calls()));
        let outcome = match node.power.run(read_value(node, key)).await {
            Some(Ok(bytes)) => match number(&bytes) {
                Some(value) if bytes == content(key, value) => Outcome::Ok(value),
                _ => {
                    self.world.wrong(|| {
                        let start = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
                        format!(
                            "{} read {} bytes from register {key} that nobody wrote: {start:?}",
                            self.machine.id,
                            bytes.len()
                        )
                    });
                    Outcome::Fail
                }
            },
            Some(Err(e)) if e.kind() == Kind::Corrupt && self.may_miss_data(node, failed_before) => {
                Outcome::Fail
            }
            Some(Err(e)) if matches!(e.kind(), Kind::NotFound | Kind::Corrupt) => {
                self.world.wrong(|| format!("{} cannot read register {key}: {e}", self.machine.id));
                Outcome::Fail
            }
            _ => Outcome::Fail,
        };
        self.record(key, Ask::Read, outcome, called)
    }

    /// Increments the counter under its lock.
    async fn count(&self, node: &Running) -> bool {
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let Some(Ok(handle)) = node.power.run(open(node, ROOT, "lock", mode)).await else { return false };
        let lock = Lock {
            kind: LockKind::Flock,
            owner: handle.id(),
            exclusive: true,
            start: 0,
            end: u64::MAX,
            pid: 1,
        };
        let taken = node.power.run(node.files.locks().lock(handle.ino(), Some(&handle), lock, false)).await;
        let counted = match taken {
            Some(Ok(())) => self.increment(node).await,
            _ => false,
        };
        // Closing releases the lock.
        node.power.run(close(node, &handle)).await.is_some_and(|closed| closed.is_ok()) && counted
    }

    async fn increment(&self, node: &Running) -> bool {
        let from = self.world.elapsed();
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let Some(Ok(handle)) = node.power.run(open(node, ROOT, "counter", mode)).await else { return false };
        let counted = match node.power.run(read_all(node, &handle)).await {
            Some(Ok(bytes)) => match number(&bytes) {
                Some(old) => {
                    let text = format!("{:0DIGITS$}", old + 1);
                    let written = async {
                        node.files.write(&handle, 0, text.as_bytes(), WriteFlags::default()).await?;
                        node.files.fsync(&handle).await
                    };
                    match node.power.run(written).await {
                        Some(Ok(())) => {
                            let done = Increment { value: old + 1, from, until: self.world.elapsed() };
                            self.client_log.increments.lock().push(done);
                            true
                        }
                        _ => {
                            self.client_log.unknown.fetch_add(1, Ordering::Relaxed);
                            false
                        }
                    }
                }
                None => {
                    self.world.wrong(|| format!("{} found {bytes:?} in the counter", self.machine.id));
                    false
                }
            },
            _ => false,
        };
        node.power.run(close(node, &handle)).await;
        counted
    }

    /// Appends some records.
    async fn log(&self, node: &Running) -> bool {
        let mode = OpenMode { write: true, append: true, ..OpenMode::default() };
        let Some(Ok(handle)) = node.power.run(open(node, ROOT, "log", mode)).await else { return false };
        let writer = self.id as u64;
        let number = {
            let mut logged = self.client_log.logged.lock();
            let tried = &mut logged.entry(writer).or_default().1;
            *tried += 1;
            *tried
        };
        let record = format!("<{writer} {number}>");
        let appended = async {
            let flags = WriteFlags { append: true, ..WriteFlags::default() };
            node.files.write(&handle, 0, record.as_bytes(), flags).await?;
            node.files.fsync(&handle).await
        };
        let good = matches!(node.power.run(appended).await, Some(Ok(())));
        if good {
            self.client_log.logged.lock().entry(writer).or_default().0.push(number);
        }
        node.power.run(close(node, &handle)).await;
        good
    }

    /// Checks the mark of a client, if it can be read.
    pub async fn check_mark(&self, node: &Running, of: usize) {
        let name = format!("user.{of}");
        let found = match node.power.run(node.files.xattr(ROOT, name.as_bytes())).await {
            Some(Ok(value)) => number(&value),
            Some(Err(e)) if e.kind() == Kind::NoData => Some(0),
            _ => return,
        };
        let possible = self.client_log.marks.lock().get(&of).cloned().unwrap_or_else(|| [0].into());
        if !found.is_some_and(|found| possible.contains(&found)) {
            self.world.wrong(|| format!("mark {of} is {found:?}, but was set to one of {possible:?}"));
        }
    }

    async fn mark(&self, node: &Running) -> bool {
        self.check_mark(node, self.id).await;
        let next = self.client_log.next.fetch_add(1, Ordering::Relaxed);
        let name = format!("user.{}", self.id);
        let value = format!("{next:0DIGITS$}");
        let set = async {
            node.files.set_xattr(ROOT, name.as_bytes(), value.as_bytes(), XattrMode::Any, false).await?;
            node.files.fsync_names(ROOT).await
        };
        let good = matches!(node.power.run(set).await, Some(Ok(())));
        let mut marks = self.client_log.marks.lock();
        let possible = marks.entry(self.id).or_insert_with(|| [0].into());
        if good {
            possible.clear();
        }
        possible.insert(next);
        good
    }

    /// Reads the counter and the log at the end.
    pub async fn read(&self, node: &Running, name: &str) -> Option<Vec<u8>> {
        node.power.run(read_file(node, ROOT, name)).await?.ok()
    }
}
