//! What is fetched for the reader of a large file. Time only passes while everybody waits.

use hfcache_base::InodeId;
use hfcache_base::limits::{MIB, Tuning};
use hfcache_base::meta::SetAttr;
use hfcache_base::seam::LocalFile;
use hfcache_sim::mini::{Node, ROOT, World, noise, until};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const CELLS: u64 = 260;
const LONG: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);

struct Reader {
    node: Node,
    ino: InodeId,
    handle: u64,
    noise: Vec<u8>,
}

impl Reader {
    /// Opens a file that another node has written. Each cell takes this long to fetch.
    async fn new(delay_ms: u64) -> Self {
        Self::of(CELLS, delay_ms, 1).await
    }

    /// The clock of its node is `speed` times as fast.
    async fn of(cells: u64, delay_ms: u64, speed: u32) -> Self {
        let world = World::empty();
        let writer = world.node();
        let node = world.node_with(false, speed);
        let noise = noise(1, (MIB + CELLS) as usize);
        let (attr, handle) = writer.create(ROOT, "model", libc::O_WRONLY).await.expect("create");
        for cell in 0..cells {
            writer.write(attr.ino, handle, cell * MIB, content(&noise, cell)).await.expect("write");
        }
        writer.close(attr.ino, handle).await.expect("close");
        writer.setattr(attr.ino, SetAttr { mode: Some(0o444), ..SetAttr::default() }).await.expect("chmod");
        node.chunks.get_delay_ms.store(delay_ms, Ordering::SeqCst);
        let handle = node.open(attr.ino, libc::O_RDONLY).await.expect("open").handle;
        Self { node, ino: attr.ino, handle, noise }
    }

    async fn read(&self, cells: Range<u64>) {
        for cell in cells {
            let read = self.node.read(self.ino, self.handle, cell * MIB, MIB as u32).await.expect("read");
            assert!(read == content(&self.noise, cell), "cell {cell}");
        }
    }

    fn fetched(&self) -> u64 {
        self.node.chunks.gets.load(Ordering::SeqCst) as u64
    }
}

fn content(noise: &[u8], cell: u64) -> &[u8] {
    &noise[cell as usize..][..MIB as usize]
}

#[tokio::test(start_paused = true)]
async fn the_window_is_fetched_while_the_reader_pauses_and_each_cell_only_once() {
    let reader = Reader::new(10).await;
    reader.read(0..100).await;
    sleep(LONG).await;
    assert_eq!(reader.fetched(), 100 + Tuning::get().in_flight as u64);
    reader.read(100..CELLS).await;
    reader.read(0..CELLS).await;
    assert_eq!(reader.fetched(), CELLS);
}

#[tokio::test(start_paused = true)]
async fn a_reader_among_others_fetches_far_ahead_until_it_closes_the_file() {
    let reader = Reader::new(100).await;
    reader.node.chunks.is_sharing.store(true, Ordering::SeqCst);
    reader.read(0..48).await;
    sleep(LONG).await;
    assert_eq!(reader.fetched(), 48 + 16 + 4 * 16);
    reader.read(48..70).await;
    reader.node.close(reader.ino, reader.handle).await.expect("close");
    sleep(LONG).await;
    assert!(reader.fetched() < CELLS - 20, "{}", reader.fetched());
}

#[tokio::test(start_paused = true)]
async fn a_rank_gets_little_more_than_its_slices_until_it_has_read_most() {
    let reader = Reader::of(96, 10, 1).await;
    reader.node.chunks.is_sharing.store(true, Ordering::SeqCst);
    // Two threads, each with a window of its own.
    for cell in 0..16 {
        reader.read(cell..cell + 1).await;
        reader.read(48 + cell..49 + cell).await;
    }
    sleep(MINUTE).await;
    assert_eq!(reader.fetched(), 2 * (16 + 4));
    reader.read(16..32).await;
    reader.read(64..80).await;
    reader.node.close(reader.ino, reader.handle).await.expect("close");
    sleep(LONG).await;
    assert!(reader.fetched() <= 80);
    sleep(MINUTE).await;
    assert_eq!(reader.fetched(), 96, "the copy is completed");
}

#[tokio::test(start_paused = true)]
async fn a_reader_of_every_fourth_cell_gets_few_others() {
    let reader = Reader::of(40, 10, 1).await;
    for cell in (0..40).step_by(4) {
        reader.read(cell..cell + 1).await;
    }
    sleep(MINUTE).await;
    assert_eq!(reader.fetched(), 10 + 2);
}

#[tokio::test(start_paused = true)]
async fn a_fill_holds_back_while_a_reader_waits_and_shares_its_cells() {
    let reader = Reader::of(24, 100, 1).await;
    let fill = async {
        sleep(Duration::from_millis(10)).await;
        reader.node.files.fill(reader.ino).await.expect("fill");
    };
    let read = async {
        reader.read(20..21).await;
        assert_eq!(reader.fetched(), 1 + 2);
        reader.read(0..4).await;
    };
    tokio::join!(fill, read);
    assert!(reader.node.files.is_local(&reader.node.handle(reader.handle), 0..24 * MIB));
    assert_eq!(reader.fetched(), 24);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_busy_disk_has_missed_is_filled_in_afterwards() {
    let reader = Reader::of(100, 0, 4).await;
    reader.read(0..1).await;
    let copy = reader.node.chunks.copies.lock().values().next().cloned().expect("a copy");
    copy.set_stalled(true);
    reader.read(1..100).await;
    sleep(Duration::from_millis(300)).await;
    copy.set_stalled(false);
    reader.node.close(reader.ino, reader.handle).await.expect("close");
    until("the copy is complete", || copy.missing(0..100 * MIB).is_empty()).await;
    assert!(reader.fetched() > 100, "no cell was skipped");
}

#[tokio::test(start_paused = true)]
async fn a_first_load_is_served_from_memory_and_the_copy_is_paged_in_afterwards() {
    let reader = Reader::of(8, 10, 1).await;
    reader.node.notifications.passes.store(true, Ordering::SeqCst);
    reader.read(0..8).await;
    let copy = reader.node.chunks.copies.lock().values().next().cloned().expect("a copy");
    assert_eq!(copy.bytes_read(), 0);
    reader.node.close(reader.ino, reader.handle).await.expect("close");
    sleep(LONG).await;
    assert_eq!(copy.bytes_read(), 8 * MIB);
}
