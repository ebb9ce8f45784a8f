//! A simple in-memory tree, which says what each operation should do.

use hfcache_base::meta::*;
use hfcache_base::{ChunkId, Kind};
use std::collections::{BTreeMap, BTreeSet, HashMap};

#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    File(Vec<u8>),
    Dir(BTreeMap<String, u64>),
    Other,
}

#[derive(Clone, Debug)]
pub struct ModelInode {
    pub body: Body,
    pub links: u32,
    /// The directory whose usage includes it.
    pub home: u64,
    pub uid: u32,
}

/// The simplest possible implementation of the tree.
pub struct Model {
    pub inodes: HashMap<u64, ModelInode>,
    pub orphans: BTreeSet<u64>,
}

pub fn byte(chunk: ChunkId, at: u32) -> u8 {
    (hfcache_base::placement::mix(chunk.0 << 20 | u64::from(at)) as u8) | 1
}

pub fn end_of(piece: &Piece) -> u64 {
    match piece {
        Piece::Inline(bytes) => bytes.len() as u64,
        Piece::Chunk(e) => e.end(),
        Piece::Hole { offset, len } => offset + len,
    }
}

pub type Answer = Result<Option<u64>, Kind>;

impl Model {
    pub fn new() -> Self {
        let root = ModelInode { body: Body::Dir(BTreeMap::new()), links: 1, home: 1, uid: 0 };
        Self { inodes: HashMap::from([(1, root)]), orphans: BTreeSet::new() }
    }

    pub fn dir(&mut self, ino: u64) -> Result<&mut BTreeMap<String, u64>, Kind> {
        let inode = self.inodes.get_mut(&ino).ok_or(Kind::NotFound)?;
        match &mut inode.body {
            Body::Dir(_) if inode.links == 0 => Err(Kind::NotFound),
            Body::Dir(names) => Ok(names),
            _ => Err(Kind::NotDirectory),
        }
    }

    pub fn is_dir(&self, ino: u64) -> bool {
        matches!(self.inodes[&ino].body, Body::Dir(_))
    }

    fn drop_link(&mut self, ino: u64) {
        let inode = self.inodes.get_mut(&ino).unwrap();
        inode.links -= 1;
        if inode.links == 0 {
            self.orphans.insert(ino);
        }
    }

    /// Directories with names of this inode, lowest number first.
    fn dirs_of(&self, ino: u64) -> Vec<u64> {
        let holds = |t: &ModelInode| matches!(&t.body, Body::Dir(names) if names.values().any(|i| *i == ino));
        let dirs: BTreeSet<u64> = self.inodes.iter().filter(|(_, t)| holds(t)).map(|(i, _)| *i).collect();
        dirs.into_iter().collect()
    }

    /// A name of `ino` was removed, or moved to `to`.
    fn settle_home(&mut self, ino: u64, to: Option<u64>) {
        let dirs = self.dirs_of(ino);
        let inode = self.inodes.get_mut(&ino).unwrap();
        if !dirs.is_empty() && !dirs.contains(&inode.home) {
            inode.home = to.unwrap_or(dirs[0]);
        }
    }

    fn find_parent(&self, dir: u64) -> u64 {
        let holds = |t: &ModelInode| matches!(&t.body, Body::Dir(names) if names.values().any(|i| *i == dir));
        self.inodes.iter().find(|(_, t)| holds(t)).map_or(1, |(i, _)| *i)
    }

    fn below(&self, mut at: u64, above: u64) -> bool {
        while at != above && at != 1 {
            at = self.find_parent(at);
        }
        at == above
    }

    pub fn create(&mut self, parent: u64, name: &str, body: Body, made: u64) -> Answer {
        let names = self.dir(parent)?;
        if names.contains_key(name) {
            return Err(Kind::Exists);
        }
        names.insert(name.into(), made);
        self.inodes.insert(made, ModelInode { body, links: 1, home: parent, uid: 10 });
        Ok(Some(made))
    }

    pub fn link(&mut self, ino: u64, parent: u64, name: &str) -> Answer {
        if self.dir(parent)?.contains_key(name) {
            return Err(Kind::Exists);
        }
        if self.is_dir(ino) {
            return Err(Kind::NotPermitted);
        }
        let inode = self.inodes.get_mut(&ino).ok_or(Kind::NotFound)?;
        if inode.links == 0 {
            return Err(Kind::NotFound);
        }
        inode.links += 1;
        self.dir(parent)?.insert(name.into(), ino);
        Ok(Some(ino))
    }

    pub fn remove(&mut self, parent: u64, name: &str, want_dir: bool) -> Answer {
        let ino = *self.dir(parent)?.get(name).ok_or(Kind::NotFound)?;
        match (&self.inodes[&ino].body, want_dir) {
            (Body::Dir(_), false) => return Err(Kind::IsDirectory),
            (Body::Dir(names), true) if !names.is_empty() => return Err(Kind::NotEmpty),
            (Body::Dir(_), true) => {}
            (_, true) => return Err(Kind::NotDirectory),
            (_, false) => {}
        }
        self.dir(parent)?.remove(name);
        self.drop_link(ino);
        self.settle_home(ino, None);
        Ok(None)
    }

    /// The path of a name, if its directory still has one.
    pub fn path(&self, dir: u64, name: &str) -> Option<String> {
        let mut path = name.to_owned();
        let mut at = dir;
        while at != 1 {
            let above = self.find_parent(at);
            let Body::Dir(names) = &self.inodes.get(&above)?.body else { return None };
            path = format!("{}/{path}", names.iter().find(|(_, ino)| **ino == at)?.0);
            at = above;
        }
        Some(path)
    }

    /// Files come back unchanged, directories empty and under a new number.
    pub fn restore(&mut self, ino: u64, made: u64, parent: u64, name: &str) -> Answer {
        if self.dir(parent)?.contains_key(name) {
            return Err(Kind::Exists);
        }
        let mut inode = self.inodes[&ino].clone();
        inode.links = 1;
        inode.home = parent;
        if !self.is_dir(ino) {
            assert!(made == ino && self.orphans.remove(&ino));
        }
        self.dir(parent)?.insert(name.into(), made);
        self.inodes.insert(made, inode);
        Ok(Some(made))
    }

    pub fn rename(&mut self, from: (u64, &str), to: (u64, &str), mode: RenameMode) -> Answer {
        self.dir(from.0)?;
        self.dir(to.0)?;
        let ino = *self.dir(from.0)?.get(from.1).ok_or(Kind::NotFound)?;
        let target = self.dir(to.0)?.get(to.1).copied();
        match (mode, target) {
            (RenameMode::NoReplace, Some(_)) => return Err(Kind::Exists),
            (RenameMode::Exchange, None) => return Err(Kind::NotFound),
            _ => {}
        }
        if self.is_dir(ino) && self.below(to.0, ino) {
            return Err(Kind::Invalid);
        }
        if target == Some(ino) {
            return Ok(None);
        }
        if mode == RenameMode::Exchange {
            let target = target.unwrap();
            if self.is_dir(target) && self.below(from.0, target) {
                return Err(Kind::Invalid);
            }
            self.dir(from.0)?.insert(from.1.into(), target);
            self.dir(to.0)?.insert(to.1.into(), ino);
            self.settle_home(ino, Some(to.0));
            self.settle_home(target, Some(from.0));
            return Ok(None);
        }
        if let Some(target) = target {
            match (self.is_dir(ino), &self.inodes[&target].body) {
                (true, Body::Dir(names)) if !names.is_empty() => return Err(Kind::NotEmpty),
                (true, Body::Dir(_)) => {}
                (true, _) => return Err(Kind::NotDirectory),
                (false, Body::Dir(_)) => return Err(Kind::IsDirectory),
                (false, _) => {}
            }
            self.drop_link(target);
        }
        self.dir(from.0)?.remove(from.1);
        self.dir(to.0)?.insert(to.1.into(), ino);
        if let Some(target) = target {
            self.settle_home(target, None);
        }
        self.settle_home(ino, Some(to.0));
        Ok(None)
    }

    /// Usage of a directory and everything below, computed by walking the tree.
    pub fn walk(&self, dir: u64, allocated: &HashMap<u64, u64>) -> Usage {
        let mut used = Usage { bytes: 0, inodes: 1 };
        for (ino, inode) in self.inodes.iter().filter(|(i, t)| t.home == dir && t.links > 0 && **i != 1) {
            let below = match inode.body {
                Body::Dir(_) => self.walk(*ino, allocated),
                _ => Usage { bytes: allocated[ino], inodes: 1 },
            };
            used.bytes += below.bytes;
            used.inodes += below.inodes;
        }
        used
    }

    pub fn bytes(&mut self, ino: u64) -> Result<&mut Vec<u8>, Kind> {
        match &mut self.inodes.get_mut(&ino).ok_or(Kind::Stale)?.body {
            Body::File(bytes) => Ok(bytes),
            Body::Dir(_) => Err(Kind::IsDirectory),
            Body::Other => Err(Kind::Invalid),
        }
    }

    /// Appends are writes at the current end.
    pub fn append(&mut self, ino: u64, pieces: &[Piece], len: u64) -> Answer {
        let bytes = self.bytes(ino)?;
        let start = bytes.len() as u64;
        if let [Piece::Inline(new)] = pieces {
            bytes.extend_from_slice(new);
            return Ok(Some(ino));
        }
        let moved: Vec<Piece> = pieces
            .iter()
            .map(|piece| match piece.clone() {
                Piece::Chunk(e) => Piece::Chunk(Extent { offset: e.offset + start, ..e }),
                Piece::Hole { offset, len } => Piece::Hole { offset: offset + start, len },
                inline @ Piece::Inline(_) => inline,
            })
            .collect();
        self.commit(ino, &moved, start + len)
    }

    pub fn clone_range(&mut self, from: (u64, u64), to: (u64, u64), len: u64) -> Answer {
        let source = self.bytes(from.0)?.clone();
        self.bytes(to.0)?;
        let stop = (from.1 + len).min(source.len() as u64);
        if from.1 >= stop {
            return Ok(None);
        }
        let part = &source[from.1 as usize..stop as usize];
        let end = to.1 as usize + part.len();
        if from.0 == to.0 && (from.1 as usize) < end && to.1 < stop {
            return Err(Kind::Invalid);
        }
        let target = self.bytes(to.0)?;
        target.resize(end.max(target.len()), 0);
        target[to.1 as usize..end].copy_from_slice(part);
        Ok(None)
    }

    pub fn commit(&mut self, ino: u64, pieces: &[Piece], size: u64) -> Answer {
        let bytes = self.bytes(ino)?;
        if let [Piece::Inline(new)] = pieces {
            bytes.clone_from(new);
        }
        let size = (size as usize).max(if matches!(pieces, [Piece::Inline(_)]) { 0 } else { bytes.len() });
        bytes.resize(size, 0);
        for piece in pieces {
            match piece {
                Piece::Inline(_) => {}
                Piece::Chunk(e) => {
                    let end = e.end() as usize;
                    bytes.resize(end.max(bytes.len()), 0);
                    for i in 0..e.len {
                        bytes[e.offset as usize + i as usize] = byte(e.chunk.id, e.chunk_offset + i);
                    }
                }
                Piece::Hole { offset, len } => {
                    let end = ((offset + len) as usize).min(bytes.len());
                    let start = (*offset as usize).min(end);
                    bytes[start..end].fill(0);
                }
            }
        }
        Ok(Some(ino))
    }
}
