//! Drafts go from memory to the shard holders. Time only passes while everybody waits.

use hfcache_base::limits::{CHUNK_TARGET, MIB};
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind};
use hfcache_files::WriteFlags;
use hfcache_sim::mini::{Answer, Node, ROOT, World, noise};
use hfcache_sim::seeded_rng::SeededRng;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::sleep;

const CHUNK: u64 = CHUNK_TARGET as u64;
const MOMENT: Duration = Duration::from_millis(500);

struct Draft<'a> {
    node: &'a Node,
    ino: InodeId,
    handle: u64,
    /// What has been written.
    bytes: Vec<u8>,
}

async fn write(node: &Node, handle: u64, offset: u64, bytes: &[u8]) -> Answer<u32> {
    node.write_with(handle, offset, bytes, WriteFlags { is_draft: true, ..WriteFlags::default() }).await
}

fn forbid_staging_files(node: &Node) {
    *node.chunks.stage_fails.lock() = (usize::MAX, Some(Kind::Io));
}

impl<'a> Draft<'a> {
    async fn new(node: &'a Node) -> Self {
        let (attr, handle) = node.create(ROOT, "model", libc::O_RDWR).await.expect("create");
        Self { node, ino: attr.ino, handle, bytes: Vec::new() }
    }

    async fn append(&mut self, len: u64) -> Answer<()> {
        let offset = self.bytes.len() as u64;
        let mut more = noise(offset, 1_009).repeat(len as usize / 1_009 + 1);
        more.truncate(len as usize);
        write(self.node, self.handle, offset, &more).await?;
        self.bytes.extend_from_slice(&more);
        Ok(())
    }

    fn chunks(&self) -> Vec<u64> {
        let (attr, content) = self.node.meta.read_stale().content(self.ino).expect("content");
        let chunks = Vec::from_iter(content.extents.iter().map(|extent| u64::from(extent.len)));
        assert_eq!(attr.size, chunks.iter().sum::<u64>(), "another writer could continue at its end");
        chunks
    }

    /// Closes the file and reads it on a node. Returns how many cells that has fetched for it.
    async fn finish(&self, reader: &Node) -> usize {
        self.node.close(self.ino, self.handle).await.expect("close");
        sleep(MOMENT).await;
        let before = reader.chunks.gets.load(SeqCst);
        assert!(reader.get(ROOT, "model").await.expect("read") == self.bytes);
        reader.chunks.gets.load(SeqCst) - before
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_chunk_passes_through_the_local_disk() {
    let world = World::empty();
    let node = world.node();
    let mut draft = Draft::new(&node).await;
    draft.append(MIB + 7).await.expect("write");
    forbid_staging_files(&node);
    for _ in 0..10 {
        draft.append(5 * MIB).await.expect("write");
    }
    assert!(node.chunks.last_stage.lock().upgrade().is_none());
    sleep(MOMENT).await;
    assert_eq!(draft.chunks(), [CHUNK; 3], "complete chunks leave the memory by themselves");
    draft.finish(&world.node()).await;
    assert_eq!(draft.chunks(), [CHUNK, CHUNK, CHUNK, 3 * MIB + 7]);
    assert_eq!(node.chunks.puts.load(SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn drafts_that_find_no_memory_need_a_staging_file() {
    let node = World::empty().node();
    forbid_staging_files(&node);
    for round in 0..2 {
        let mut held = Vec::new();
        for number in 0..100 {
            let name = format!("{round}-{number}");
            let (attr, handle) = node.create(ROOT, &name, libc::O_WRONLY).await.expect("create");
            if write(&node, handle, CHUNK, b"weights").await.is_ok() {
                held.push((attr.ino, handle));
            }
        }
        assert_eq!(held.len(), 12);
        for (ino, handle) in held {
            node.close(ino, handle).await.expect("close");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_program_on_the_same_node_gets_a_copy_whenever_it_asks() {
    for (asks_at, fetched) in [(MIB, 0), (CHUNK + MIB, 2 * CHUNK / MIB)] {
        let node = World::empty().node();
        let mut draft = Draft::new(&node).await;
        draft.append(asks_at).await.expect("write");
        let (files, ino) = (node.files.clone(), draft.ino);
        let follower = tokio::spawn(async move { files.follow(ino, ino, 2 * CHUNK).await });
        sleep(MOMENT).await;
        draft.append(2 * CHUNK - asks_at).await.expect("write");
        assert_eq!(draft.finish(&node).await, 0);
        follower.await.expect("join").expect("follow");
        assert_eq!(node.chunks.gets.load(SeqCst) as u64, fetched);
    }
}

/// Whatever else happens to a draft, its node shows what was written, and so do the others in the end.
#[tokio::test(start_paused = true)]
async fn seeded_histories_keep_every_byte() {
    for seed in 0..6 {
        let world = World::empty();
        let node = world.node();
        let mut draft = Draft::new(&node).await;
        let rng = SeededRng::new(seed, "draft");
        draft.append(CHUNK - rng.under(3)).await.expect("write");
        for _ in 0..40 {
            let len = draft.bytes.len() as u64;
            let near_end = len - 1 - rng.under(len.min(4 * MIB));
            node.chunks.put_delay_ms.store(rng.under(3) * 100, SeqCst);
            match rng.under(10) {
                0 => drop(node.files.save_chunks(&node.handle(draft.handle)).await),
                1 => *node.chunks.put_fails.lock() = (1, Some(Kind::NoSpace)),
                2 => sleep(rng.millis(0..300)).await,
                3 if node.write(draft.ino, draft.handle, near_end, b"x").await.is_ok() => {
                    draft.bytes[near_end as usize] = b'x';
                }
                4 if node.truncate(draft.ino, near_end).await.is_ok() => {
                    draft.bytes.truncate(near_end as usize);
                }
                _ => {
                    let more = 1 + rng.under(6 * MIB);
                    while let Err(errno) = draft.append(more).await {
                        assert_eq!(errno, libc::ENOSPC, "seed {seed}");
                    }
                }
            }
            let from = rng.under(draft.bytes.len() as u64).max(near_end.saturating_sub(CHUNK));
            let read = node.read(draft.ino, draft.handle, from, 3 << 20).await.expect("read");
            let written = &draft.bytes[from as usize..];
            assert!(read == written[..written.len().min(3 << 20)], "seed {seed}");
        }
        node.chunks.put_fails.lock().0 = 0;
        // A chunk that was refused before may still be reported.
        sleep(MOMENT).await;
        draft.finish(&world.node()).await;
    }
}
