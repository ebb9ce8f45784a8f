//! An in-memory chunk store.

use crate::SimDisk;
use crate::clock::SimClock;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::CELL;
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Chunks, Disk, Fetched, LocalFile, LocalKey, Space};
use hfcache_base::{ChunkId, Error, Kind, Result, Scheme};
use hfcache_storage::{CopyDir, CopyStore, CopyStoreOptions};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// See [`MemChunks::use_disk`].
const LOCAL_FILES: &str = "/hot";

/// All chunks of the cluster.
#[derive(Default)]
pub struct Store {
    pub chunks: Mutex<HashMap<ChunkId, Bytes>>,
}

/// The chunk store as seen by one node.
pub struct MemChunks {
    store: Arc<Store>,
    pub copies: Mutex<HashMap<LocalKey, Arc<MemFile>>>,
    /// The real store, which replaces `copies` if it is set.
    copy_store: OnceLock<Arc<CopyStore>>,
    /// How many of the next puts fail, and how.
    pub put_fails: Mutex<(usize, Option<Kind>)>,
    /// How many of the next gets fail, and how.
    pub get_fails: Mutex<(usize, Option<Kind>)>,
    /// How many of the next staging files cannot be created, and why.
    pub stage_fails: Mutex<(usize, Option<Kind>)>,
    pub last_stage: Mutex<std::sync::Weak<MemFile>>,
    pub get_delay_ms: AtomicU64,
    pub put_delay_ms: AtomicU64,
    pub gets: AtomicUsize,
    pub puts: AtomicUsize,
    pub putting: AtomicUsize,
    pub putting_most: AtomicUsize,
    pub no_local: AtomicBool,
    pub is_sharing: AtomicBool,
    pub is_overloaded: AtomicBool,
    pub published: AtomicUsize,
    pub cells: Mutex<HashMap<(ChunkId, u32), usize>>,
}

impl MemChunks {
    pub fn new(store: &Arc<Store>) -> Self {
        Self {
            store: Arc::clone(store),
            copies: Mutex::default(),
            copy_store: OnceLock::new(),
            last_stage: Mutex::default(),
            put_fails: Mutex::new((0, None)),
            get_fails: Mutex::new((0, None)),
            stage_fails: Mutex::new((0, None)),
            get_delay_ms: AtomicU64::new(0),
            put_delay_ms: AtomicU64::new(0),
            gets: AtomicUsize::new(0),
            puts: AtomicUsize::new(0),
            putting: AtomicUsize::new(0),
            putting_most: AtomicUsize::new(0),
            no_local: AtomicBool::new(false),
            is_sharing: AtomicBool::new(false),
            is_overloaded: AtomicBool::new(false),
            published: AtomicUsize::new(0),
            cells: Mutex::default(),
        }
    }

    /// Switches to real staging files and local copies on this disk, and continues with those that are there.
    pub fn use_disk(&self, disk: &SimDisk) -> Arc<CopyStore> {
        let options = CopyStoreOptions {
            primary: CopyDir { path: LOCAL_FILES.into(), size: u64::MAX, keep_free: 0 },
            others: Vec::new(),
            check_mount: Box::new(|_| Ok(())),
            reserve: 0,
            salt: 1,
            scrub: None,
            continues: true,
        };
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let open = || CopyStore::open(&disk, SimClock::exact(), options).expect("open the local files");
        Arc::clone(self.copy_store.get_or_init(open))
    }
}

/// The newest staging file or large copy on a disk of [`MemChunks::use_disk`].
pub fn newest_local_file(disk: &SimDisk) -> PathBuf {
    let all = disk.list(Path::new(LOCAL_FILES)).expect("list the local files");
    all.into_iter().filter(|path| path.extension().is_none()).max().expect("a local file")
}

fn fault(fails: &Mutex<(usize, Option<Kind>)>) -> Result<()> {
    let mut fails = fails.lock();
    if fails.0 == 0 {
        return Ok(());
    }
    fails.0 -= 1;
    Err(Error::new(fails.1.unwrap_or(Kind::Unavailable), "injected"))
}

#[async_trait]
impl Chunks for MemChunks {
    async fn put(&self, id: ChunkId, data: Vec<Bytes>) -> Result<ChunkRef> {
        self.puts.fetch_add(1, Ordering::SeqCst);
        let now = self.putting.fetch_add(1, Ordering::SeqCst) + 1;
        self.putting_most.fetch_max(now, Ordering::SeqCst);
        let delay = self.put_delay_ms.load(Ordering::SeqCst);
        if delay > 0 {
            tokio::time::sleep(Duration::from_millis(delay)).await;
        }
        self.putting.fetch_sub(1, Ordering::SeqCst);
        fault(&self.put_fails)?;
        let data = Bytes::from(data.concat());
        assert!(!data.is_empty() && data.len() <= hfcache_base::limits::CHUNK_TARGET as usize);
        let len = data.len() as u32;
        self.store.chunks.lock().insert(id, data);
        Ok(ChunkRef { id, len, scheme: Scheme { data: 2, parity: 1 }, compressed: None })
    }

    async fn put_checked(&self, id: ChunkId, data: Vec<Bytes>, checksums: &[u32]) -> Result<ChunkRef> {
        if !checksums.is_empty() {
            let right: Vec<u32> = data[0].chunks(CELL as usize).map(crc32c::crc32c).collect();
            assert_eq!((data.len(), checksums), (1, &right[..]));
        }
        self.put(id, data).await
    }

    async fn get(&self, chunk: ChunkRef, range: Range<u32>) -> Result<Fetched> {
        self.gets.fetch_add(1, Ordering::SeqCst);
        *self.cells.lock().entry((chunk.id, range.start)).or_default() += 1;
        let delay = self.get_delay_ms.load(Ordering::SeqCst);
        if delay > 0 {
            tokio::time::sleep(Duration::from_millis(delay)).await;
        }
        fault(&self.get_fails)?;
        let chunks = self.store.chunks.lock();
        let data = chunks.get(&chunk.id).ok_or_else(|| Error::new(Kind::NotFound, "no such chunk"))?;
        Ok(Fetched { data: data.slice(range.start as usize..range.end as usize), from_disk: 0, crc: None })
    }

    fn is_overloaded(&self) -> bool {
        self.is_overloaded.load(Ordering::SeqCst)
    }

    fn is_sharing(&self) -> bool {
        self.is_sharing.load(Ordering::SeqCst)
    }

    fn forget(&self, id: ChunkId) {
        self.store.chunks.lock().remove(&id);
    }

    fn local(&self, key: LocalKey, len: u64) -> Result<Arc<dyn LocalFile>> {
        if self.no_local.load(Ordering::SeqCst) {
            return Err(Kind::NoSpace.into());
        }
        if let Some(copy_store) = self.copy_store.get() {
            return copy_store.local(key, len);
        }
        let mut copies = self.copies.lock();
        let file = copies.entry(key).or_insert_with(|| Arc::new(MemFile::new(len)));
        assert_eq!(file.0.lock().bytes.len() as u64, len, "one content has one length");
        Ok(file.clone())
    }

    fn stage(&self) -> Result<Arc<dyn LocalFile>> {
        fault(&self.stage_fails)?;
        match self.copy_store.get() {
            Some(copy_store) => Ok(copy_store.stage()?),
            None => {
                let file = Arc::new(MemFile::new(0));
                *self.last_stage.lock() = Arc::downgrade(&file);
                Ok(file)
            }
        }
    }

    fn staged(&self, name: &str, present: &IntervalSet) -> Result<Arc<dyn LocalFile>> {
        Ok(self.copy_store.get().ok_or(Kind::NotFound)?.staged(name, present)?)
    }

    fn has_copy(&self, key: LocalKey) -> bool {
        self.copy_store.get().is_some_and(|copy_store| copy_store.has(key))
    }

    fn publish(&self, staged: Arc<dyn LocalFile>, key: LocalKey) {
        self.published.fetch_add(1, Ordering::SeqCst);
        if let Some(copy_store) = self.copy_store.get() {
            return copy_store.publish(staged, key);
        }
        {
            let mut copies = self.copies.lock();
            let is_it = |copy: &Arc<MemFile>| std::ptr::addr_eq(Arc::as_ptr(copy), Arc::as_ptr(&staged));
            let copy = copies.extract_if(|_, copy| is_it(copy)).next();
            if let Some((_, copy)) = copy {
                copies.insert(key, copy);
                return;
            }
        }
        // Copies the data, so that later writes to the staging file would show up as missing data.
        let mut len = 0;
        while staged.read_at(&mut [0], len).is_ok_and(|n| n == 1) {
            len += 1 << 12;
        }
        while len > 0 && staged.read_at(&mut [0], len - 1).is_ok_and(|n| n == 0) {
            len -= 1;
        }
        let mut bytes = vec![0; len as usize];
        assert!(staged.missing(0..len).is_empty(), "only whole files are published");
        assert_eq!(staged.read_at(&mut bytes, 0).expect("read staging file"), bytes.len());
        let file = MemFile::new(len);
        file.fill_at(&bytes, 0).expect("fill hot copy");
        self.copies.lock().insert(key, Arc::new(file));
    }

    fn space(&self) -> Space {
        Space { total: 1 << 40, free: 1 << 39 }
    }
}

#[derive(Default)]
struct Bytewise {
    bytes: Vec<u8>,
    present: IntervalSet,
    is_stalled: bool,
    bytes_read: u64,
    released: u64,
}

/// A sparse file.
pub struct MemFile(Mutex<Bytewise>);

impl MemFile {
    fn new(len: u64) -> Self {
        Self(Mutex::new(Bytewise { bytes: vec![0; len as usize], ..Bytewise::default() }))
    }

    pub fn bytes_read(&self) -> u64 {
        self.0.lock().bytes_read
    }

    /// Up to where the page cache may drop it.
    pub fn released(&self) -> u64 {
        self.0.lock().released
    }

    /// Makes threads that fill the file block, as on a busy disk, or lets them go on.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.0.lock().is_stalled = is_stalled;
    }
}

impl LocalFile for MemFile {
    fn release(&self, end: u64) {
        self.0.lock().released = end;
    }

    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.0.lock().present.gaps(&range)
    }

    /// Memory is never damaged, so this only counts what a disk would read.
    fn check(&self, range: &Range<u64>) {
        self.0.lock().bytes_read += range.end - range.start;
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let mut file = self.0.lock();
        let end = (offset + buf.len() as u64).min(file.bytes.len() as u64);
        if offset >= end {
            return Ok(0);
        }
        if !file.present.contains(&(offset..end)) {
            return Err(Error::new(Kind::Io, format!("{offset}..{end} is not present")));
        }
        let n = (end - offset) as usize;
        buf[..n].copy_from_slice(&file.bytes[offset as usize..end as usize]);
        file.bytes_read += end - offset;
        Ok(n)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let mut file = self.0.lock();
        let end = offset + data.len() as u64;
        if (file.bytes.len() as u64) < end {
            file.bytes.resize(end as usize, 0);
        }
        file.bytes[offset as usize..end as usize].copy_from_slice(data);
        file.present.insert(offset..end);
        Ok(())
    }

    fn fill_at(&self, data: &[u8], offset: u64) -> Result<()> {
        while self.0.lock().is_stalled {
            std::thread::sleep(Duration::from_millis(10));
        }
        let mut file = self.0.lock();
        let end = offset + data.len() as u64;
        assert!(end <= file.bytes.len() as u64, "fills lie inside the file");
        for gap in file.present.gaps(&(offset..end)) {
            let part = (gap.start - offset) as usize..(gap.end - offset) as usize;
            file.bytes[gap.start as usize..gap.end as usize].copy_from_slice(&data[part]);
        }
        file.present.insert(offset..end);
        Ok(())
    }

    fn zero(&self, range: Range<u64>) -> Result<()> {
        let mut file = self.0.lock();
        assert!(range.end <= file.bytes.len() as u64, "zeros lie inside the file");
        file.bytes[range.start as usize..range.end as usize].fill(0);
        file.present.insert(range);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        let mut file = self.0.lock();
        let old = file.bytes.len() as u64;
        file.bytes.resize(len as usize, 0);
        file.present.remove(len..u64::MAX);
        if len > old {
            file.present.insert(old..len);
        }
        Ok(())
    }

    fn as_fd(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        None
    }
}
