//! One node writes a file and saves its chunks, while another one copies it. Time only passes while everybody
//! waits.

use hfcache_base::limits::{CHUNK_TARGET, KIB, MIB};
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Load;
use hfcache_sim::clock::SimClock;
use hfcache_sim::mini::{Node, ROOT, World, noise};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const CHUNK: u64 = CHUNK_TARGET as u64;
const LEN: u64 = 2 * CHUNK + 3 * MIB;
const MOMENT: Duration = Duration::from_secs(2);

struct Download {
    writer: Node,
    reader: Node,
    ino: InodeId,
    handle: u64,
    bytes: Vec<u8>,
}

impl Download {
    async fn new() -> Self {
        let world = World::empty();
        let writer = world.node_where(1, |options| {
            options.write_back = Some(Duration::from_secs(5));
            options.clock = SimClock::exact();
        });
        let (attr, handle) = writer.create(ROOT, "model", libc::O_WRONLY).await.expect("create");
        let mut bytes = noise(1, 100_003).repeat(400);
        bytes.truncate(LEN as usize);
        Self { writer, reader: world.node(), ino: attr.ino, handle, bytes }
    }

    async fn write(&self, range: Range<u64>) {
        let part = &self.bytes[range.start as usize..range.end as usize];
        self.writer.write(self.ino, self.handle, range.start, part).await.expect("write");
    }

    async fn save_chunks(&self) {
        self.writer.files.save_chunks(&self.writer.handle(self.handle)).await.expect("save");
    }

    async fn finish(&self, from: u64) {
        self.write(from..LEN).await;
        self.writer.close(self.ino, self.handle).await.expect("close");
    }

    fn chunks(&self) -> Vec<u64> {
        let (attr, content) = self.reader.meta.read_stale().content(self.ino).expect("content");
        let chunks = Vec::from_iter(content.extents.iter().map(|extent| u64::from(extent.len)));
        assert_eq!(attr.size, chunks.iter().sum::<u64>(), "another writer could continue at its end");
        chunks
    }

    fn follow(&self, node: &Node) -> JoinHandle<Result<()>> {
        let files = Arc::clone(&node.files);
        let ino = self.ino;
        tokio::spawn(async move { files.follow(ino, ino, LEN).await })
    }

    fn fetched(&self) -> u64 {
        self.reader.chunks.gets.load(SeqCst) as u64
    }

    /// Returns how many cells the reader had to fetch.
    async fn read(&self) -> u64 {
        let before = self.fetched();
        assert!(self.reader.get(ROOT, "model").await.expect("read") == self.bytes);
        self.fetched() - before
    }
}

#[tokio::test(start_paused = true)]
async fn a_save_behind_the_writer_neither_stops_it_nor_splits_chunks() {
    let file = Download::new().await;
    file.writer.chunks.put_delay_ms.store(100, SeqCst);
    file.write(0..5).await;
    file.save_chunks().await;
    assert!(file.chunks().is_empty());
    file.write(5..CHUNK + 5).await;
    tokio::join!(file.save_chunks(), file.write(CHUNK + 5..2 * CHUNK + 7));
    assert_eq!(file.chunks(), [CHUNK]);
    assert_eq!(file.writer.chunks.putting_most.load(SeqCst), 2);
    file.finish(2 * CHUNK + 7).await;
    assert_eq!(file.chunks(), [CHUNK, CHUNK, 3 * MIB]);
    assert_eq!(file.writer.chunks.puts.load(SeqCst), 3);
    file.read().await;
}

#[tokio::test(start_paused = true)]
async fn the_copy_grows_with_the_file_and_each_cell_comes_once() {
    let file = Download::new().await;
    let followers = [&file.reader, &file.writer].map(|node| file.follow(node));
    file.write(0..CHUNK + 5).await;
    file.save_chunks().await;
    sleep(MOMENT).await;
    assert_eq!(file.fetched(), CHUNK / MIB);
    file.finish(CHUNK + 5).await;
    for follower in followers {
        follower.await.expect("join").expect("follow");
    }
    assert_eq!(file.read().await, 0);
    assert_eq!(file.fetched(), LEN / MIB);
    assert_eq!(file.writer.chunks.gets.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn saved_bytes_leave_the_page_cache_until_a_program_on_that_node_waits_for_them() {
    let file = Download::new().await;
    let released = || file.writer.chunks.last_stage.lock().upgrade().expect("a staging file").released();
    file.write(0..CHUNK + 5).await;
    file.save_chunks().await;
    assert_eq!(released(), CHUNK);
    file.follow(&file.writer).await.expect("join").expect("follow");
    file.write(CHUNK + 5..2 * CHUNK + 5).await;
    file.save_chunks().await;
    assert_eq!(released(), CHUNK);
}

#[tokio::test(start_paused = true)]
async fn a_slow_writer_that_merges_its_chunks_is_followed() {
    let file = Download::new().await;
    let follower = file.follow(&file.reader);
    let mut at = 0;
    for step in [100].into_iter().chain([700 * KIB; 20]) {
        file.write(at..at + step).await;
        at += step;
        sleep(Duration::from_secs(6)).await;
    }
    assert!(file.writer.chunks.puts.load(SeqCst) > 20, "nothing was merged");
    assert!(file.fetched() > 0);
    file.finish(at).await;
    follower.await.expect("join").expect("follow");
    assert_eq!(file.read().await, 0);
}

#[tokio::test(start_paused = true)]
async fn bytes_that_were_overwritten_never_reach_a_reader() {
    let mut file = Download::new().await;
    let follower = file.follow(&file.reader);
    file.write(0..CHUNK).await;
    file.save_chunks().await;
    sleep(MOMENT).await;
    file.bytes[77] ^= 1;
    file.write(77..78).await;
    file.finish(CHUNK).await;
    assert_eq!(follower.await.expect("join").expect_err("it has changed").kind(), Kind::Changed);
    assert!(file.read().await >= LEN / MIB);
}

#[tokio::test(start_paused = true)]
async fn readers_get_a_copy_that_is_behind() {
    let file = Download::new().await;
    let follower = file.follow(&file.reader);
    file.write(0..CHUNK).await;
    file.save_chunks().await;
    sleep(MOMENT).await;
    file.reader.chunks.get_delay_ms.store(10_000, SeqCst);
    file.finish(CHUNK).await;
    sleep(MOMENT).await;
    assert!(!follower.is_finished());
    let handle = file.reader.open(file.ino, libc::O_RDONLY).await.expect("open").handle;
    assert!(file.reader.files.is_local(&file.reader.handle(handle), 0..CHUNK));
    file.read().await;
}

#[tokio::test(start_paused = true)]
async fn only_reading_most_of_a_file_counts_as_a_load() {
    let file = Download::new().await;
    file.finish(0).await;
    let mut loads = file.reader.files.loads();
    let handle = file.reader.open(file.ino, libc::O_RDONLY).await.expect("open").handle;
    for _ in 0..5 {
        file.reader.read(file.ino, handle, MIB, (LEN / 4) as u32).await.expect("read");
    }
    assert!(loads.is_empty());
    file.read().await;
    assert_eq!(loads.try_recv(), Ok(Load::MostlyRead(file.ino)));
    assert_eq!(loads.try_recv(), Ok(Load::NearlyRead(file.ino)));
    assert!(loads.is_empty());
}
