//! What is fetched for the reader of a large file. Time only passes while everybody waits.

use hfcache_base::InodeId;
use hfcache_base::limits::{MIB, READAHEAD};
use hfcache_sim::mini::{Node, ROOT, World, noise};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const CELLS: u64 = 260;
const LONG: Duration = Duration::from_secs(2);

struct Reader {
    node: Node,
    ino: InodeId,
    handle: u64,
    noise: Vec<u8>,
}

impl Reader {
    /// Opens a file that another node has written. Each cell takes this long to fetch.
    async fn new(delay_ms: u64) -> Self {
        let world = World::empty();
        let (writer, node) = (world.node(), world.node());
        let noise = noise(1, (MIB + CELLS) as usize);
        let (attr, handle) = writer.create(ROOT, "model", libc::O_WRONLY).await.expect("create");
        for cell in 0..CELLS {
            writer.write(attr.ino, handle, cell * MIB, content(&noise, cell)).await.expect("write");
        }
        writer.close(attr.ino, handle).await.expect("close");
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
    reader.read(0..10).await;
    sleep(LONG).await;
    assert_eq!(reader.fetched(), 10 + READAHEAD / MIB);
    reader.read(10..CELLS).await;
    reader.read(0..CELLS).await;
    assert_eq!(reader.fetched(), CELLS);
}

#[tokio::test(start_paused = true)]
async fn a_reader_among_others_fetches_far_ahead_until_it_closes_the_file() {
    let reader = Reader::new(100).await;
    reader.node.chunks.is_sharing.store(true, Ordering::SeqCst);
    reader.read(0..20).await;
    sleep(LONG).await;
    assert_eq!(reader.fetched(), 20 + READAHEAD / MIB + 4 * 20);
    reader.read(20..40).await;
    reader.node.close(reader.ino, reader.handle).await.expect("close");
    sleep(LONG).await;
    assert!(reader.fetched() < CELLS - 20, "{}", reader.fetched());
}
