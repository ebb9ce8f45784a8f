//! Changes the files of a tree at random, one step after the other.

use super::history::{Fact, Facts};
use super::tree::{NAMES, SIZE_MAX, Tree};
use crate::clients::close;
use crate::seeded_rng::SeededRng;
use crate::world::{Running, World};
use hfcache_base::meta::{RenameMode, SetAttr};
use hfcache_base::{InodeId, Result};
use hfcache_files::{Caller, OpenMode, WriteFlags};
use std::collections::BTreeMap;

struct File {
    ino: InodeId,
    mode: u32,
    bytes: Vec<u8>,
}

pub struct Writer<'a> {
    world: &'a World,
    node: &'a Running,
    rng: &'a SeededRng,
    tree: &'a Tree,
    /// Whether it writes content. Others only change names and attributes, and so have more decisions in
    /// flight.
    writes: bool,
    /// The file behind each name, or 0.
    names: [u32; NAMES],
    files: BTreeMap<u32, File>,
}

impl<'a> Writer<'a> {
    pub fn new(world: &'a World, node: &'a Running, rng: &'a SeededRng, tree: &'a Tree) -> Self {
        Self { world, node, rng, tree, writes: rng.happens(650), names: [0; NAMES], files: BTreeMap::new() }
    }

    /// Makes one random change. After an error, the state of the tree is unknown.
    pub async fn act(&mut self) -> Result<()> {
        let name = self.rng.below(NAMES);
        let other = self.rng.below(NAMES);
        let number = self.names[name];
        let Some(mut file) = self.files.remove(&number) else { return self.create(name).await };
        let files = &self.node.files;
        let caller = Caller::default();
        let (dir, text) = self.tree.name(name);
        let (other_dir, other_text) = self.tree.name(other);
        match self.rng.below(20) {
            0..4 if self.writes => self.write(number, &mut file).await?,
            4 if self.writes => {
                file.bytes.resize(*self.rng.pick(&[0, 0, 3_000, 9_000]), 0);
                let set = SetAttr { size: Some(file.bytes.len() as u64), ..SetAttr::default() };
                self.step(content(number, &file), files.set_attr(file.ino, set)).await?;
            }
            5..8 => {
                file.mode = (file.mode + 1) % 0o1000;
                let set = SetAttr { mode: Some(file.mode), ..SetAttr::default() };
                self.step(vec![(Fact::Mode(number), file.mode)], files.set_attr(file.ino, set)).await?;
            }
            8..11 if self.names[other] != number => {
                let rename =
                    files.rename(caller, (dir, &text), (other_dir, &other_text), RenameMode::Replace);
                self.step(vec![(Fact::Name(name), 0), (Fact::Name(other), number)], rename).await?;
            }
            11 | 12 if self.names[other] == 0 => {
                self.step(
                    vec![(Fact::Name(other), number)],
                    files.link(caller, file.ino, other_dir, &other_text),
                )
                .await?;
            }
            13..16 => self.step(vec![(Fact::Name(name), 0)], files.unlink(caller, dir, &text)).await?,
            16 if self.rng.happens(300) => {
                files.fsync_names(dir).await?;
                self.tree.history.lock().sync();
            }
            _ => {
                let facts = self.tree.read(self.node, name).await?;
                if !self.tree.history.lock().ends_with(&facts) {
                    self.world.wrong(|| {
                        format!(
                            "the writer of tree {} reads something else than it wrote: {facts:?}",
                            self.tree.number
                        )
                    });
                }
            }
        }
        self.files.insert(number, file);
        Ok(())
    }

    async fn create(&mut self, name: usize) -> Result<()> {
        let number = self.files.len() as u32 + 1;
        let (dir, text) = self.tree.name(name);
        let node = self.node;
        let caller = Caller { uid: number, ..Caller::default() };
        let create = node.files.create(caller, dir, &text, 0, OpenMode::default(), true);
        let (entry, opened) = self.step(vec![(Fact::Name(name), number)], create).await?;
        close(node, &opened.handle).await?;
        let mut file = File { ino: entry.attr.ino, mode: 0, bytes: Vec::new() };
        if self.writes {
            self.write(number, &mut file).await?;
        }
        self.files.insert(number, file);
        Ok(())
    }

    /// Writes bytes that fit into the inode, that share a chunk with others, or, rarely, that get their own.
    async fn write(&mut self, number: u32, file: &mut File) -> Result<()> {
        let most = if self.rng.happens(5) { 400_000 } else { *self.rng.pick(&[200, 12_000, 12_000]) };
        let bytes = vec![self.rng.within(1..256) as u8; 1 + self.rng.below(most)];
        let size = file.bytes.len();
        let append = size + most < SIZE_MAX as usize && self.rng.happens(150);
        let at = if append { size } else { self.rng.below(2) * self.rng.below(size.min(most) + 1) };
        file.bytes.resize(size.max(at + bytes.len()), 0);
        file.bytes[at..at + bytes.len()].copy_from_slice(&bytes);
        let node = self.node;
        let write = async {
            let mode = OpenMode { write: true, append, ..OpenMode::default() };
            let handle = node.files.open(Caller::default(), file.ino, mode).await?.handle;
            let written = node
                .files
                .write(&handle, at as u64, &bytes, WriteFlags { append, ..WriteFlags::default() })
                .await;
            written.and(close(node, &handle).await)
        };
        self.step(content(number, file), write).await
    }

    async fn step<T>(&mut self, facts: Facts, change: impl Future<Output = Result<T>>) -> Result<T> {
        self.node.power.needed().await;
        let history = &self.tree.history;
        tracing::debug!(tree = self.tree.number, step = history.lock().answered(), ?facts, "begins");
        for (fact, value) in &facts {
            if let Fact::Name(name) = fact {
                self.names[*name] = *value;
            }
        }
        history.lock().begin(facts, self.world.elapsed());
        let done = change.await?;
        history.lock().answer(self.world.elapsed());
        Ok(done)
    }
}

fn content(number: u32, file: &File) -> Facts {
    vec![(Fact::Content(number), crc32c::crc32c(&file.bytes))]
}
