//! The files of one writer: a few names in a few directories. The number of a file is its owner.

use super::history::{Fact, Facts, History};
use crate::clients::close;
use crate::power::Power;
use crate::world::Running;
use hfcache_base::meta::Attr;
use hfcache_base::{InodeId, Kind, NodeId, Result};
use hfcache_files::{Caller, OpenMode};
use parking_lot::Mutex;

pub const NAMES: usize = 6;
/// A size that is larger than any file, so that one read returns one version.
pub const SIZE_MAX: u32 = 1 << 20;

pub struct Tree {
    pub number: usize,
    /// Other trees may use them, too.
    pub dirs: [InodeId; 2],
    /// Where its writer runs.
    pub node: NodeId,
    pub power: Power,
    pub history: Mutex<History>,
}

impl Tree {
    pub fn name(&self, name: usize) -> (InodeId, Vec<u8>) {
        (self.dirs[name % self.dirs.len()], format!("{}.{name}", self.number).into_bytes())
    }

    /// Everything about a name, without the kernel's caches.
    pub async fn read(&self, node: &Running, name: usize) -> Result<Facts> {
        let (dir, text) = self.name(name);
        let found = exists(node.files.lookup(dir, &text).await.map(|entry| entry.attr))?;
        let mut facts = facts_of(name, found.as_ref());
        if let Some(attr) = found {
            let handle = node.files.open(Caller::default(), attr.ino, OpenMode::default()).await?.handle;
            let bytes = node.files.read(&handle, 0, SIZE_MAX).await.map(|data| data.to_vec());
            close(node, &handle).await?;
            facts.push((Fact::Content(attr.uid), crc32c::crc32c(&bytes?)));
        }
        Ok(facts)
    }

    /// What `stat` shows.
    pub async fn stat(&self, node: &Running, name: usize) -> Result<Facts> {
        let (dir, text) = self.name(name);
        Ok(facts_of(name, exists(node.kernel.stat(&node.files, dir, &text).await)?.as_ref()))
    }
}

pub fn exists<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(e) if e.kind() == Kind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn facts_of(name: usize, found: Option<&Attr>) -> Facts {
    match found {
        Some(attr) => vec![(Fact::Name(name), attr.uid), (Fact::Mode(attr.uid), attr.mode)],
        None => vec![(Fact::Name(name), 0)],
    }
}
