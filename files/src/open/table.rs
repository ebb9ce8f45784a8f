//! The files that are open on this node.

use crate::committed::Committed;
use crate::env::Env;
use crate::file::OpenFile;
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::{Mutex, RwLock};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

const OPENS_MAX: usize = 1 << 20;
/// Most files to remember as opened.
const OPENED_MAX: usize = 1 << 16;

struct Open {
    file: Arc<OpenFile>,
    opens: usize,
}

/// The open files, by inode. The table's lock is a leaf: nothing is called while it is held.
#[derive(Default)]
pub(crate) struct Table {
    files: RwLock<HashMap<InodeId, Open>>,
    opens: AtomicUsize,
    last_handle: AtomicU64,
    /// What programs have opened since the last [`Table::take_used`].
    opened: Mutex<HashSet<InodeId>>,
    /// What was open at that call.
    was_open: Mutex<HashSet<InodeId>>,
    /// The last file that a program has created in each directory since [`Table::take_created`].
    created: Mutex<HashMap<InodeId, InodeId>>,
}

impl Table {
    pub(crate) fn file(&self, ino: InodeId) -> Option<Arc<OpenFile>> {
        self.files.read().get(&ino).map(|o| Arc::clone(&o.file))
    }

    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.files.read().contains_key(&ino)
    }

    pub(crate) fn files(&self) -> Vec<Arc<OpenFile>> {
        self.files.read().values().map(|o| Arc::clone(&o.file)).collect()
    }

    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.files.read().keys().copied().collect()
    }

    pub(crate) fn record_created(&self, dir: InodeId, ino: InodeId) {
        let mut created = self.created.lock();
        if created.len() < OPENED_MAX {
            created.insert(dir, ino);
        }
    }

    pub(crate) fn take_created(&self) -> Vec<InodeId> {
        std::mem::take(&mut *self.created.lock()).into_values().collect()
    }

    pub(crate) fn record_opened(&self, ino: InodeId) {
        let mut opened = self.opened.lock();
        if opened.len() < OPENED_MAX {
            opened.insert(ino);
        }
    }

    pub(crate) fn take_used(&self) -> Vec<InodeId> {
        let opened = std::mem::take(&mut *self.opened.lock());
        let open = self.files().into_iter().filter(|file| file.is_in_use());
        let open: HashSet<InodeId> = open.map(|file| file.ino).collect();
        let mut was_open = self.was_open.lock();
        let used = opened.into_iter().chain(open.intersection(&was_open).copied()).collect();
        *was_open = open;
        used
    }

    /// Registers an open of an inode. If the file is already open with newer content, it keeps that.
    pub(crate) fn open(&self, env: &Arc<Env>, committed: Arc<Committed>) -> Result<Arc<OpenFile>> {
        if self.opens.load(Ordering::Relaxed) >= OPENS_MAX {
            return Err(Error::new(Kind::Busy, "too many open files"));
        }
        let mut files = self.files.write();
        let open = files
            .entry(committed.attr.ino)
            .or_insert_with(|| Open { file: Arc::new(OpenFile::new(env, Arc::clone(&committed))), opens: 0 });
        open.opens += 1;
        let file = Arc::clone(&open.file);
        drop(files);
        self.opens.fetch_add(1, Ordering::Relaxed);
        file.install(committed);
        Ok(file)
    }

    /// Undoes one [`Table::open`]. Returns `true` if it was the last one: the file is gone from the table.
    pub(crate) fn close(&self, ino: InodeId) -> bool {
        let mut files = self.files.write();
        let Some(open) = files.get_mut(&ino) else { return false };
        self.opens.fetch_sub(1, Ordering::Relaxed);
        open.opens -= 1;
        let last = open.opens == 0;
        if last {
            files.remove(&ino);
        }
        last
    }

    /// How often an inode is open here.
    pub(crate) fn opens(&self, ino: InodeId) -> usize {
        self.files.read().get(&ino).map_or(0, |o| o.opens)
    }

    /// Handles with this number or a smaller one exist.
    pub(crate) fn handle_taken(&self, id: u64) {
        self.last_handle.fetch_max(id, Ordering::Relaxed);
    }

    pub(crate) fn next_handle(&self) -> u64 {
        self.last_handle.fetch_add(1, Ordering::Relaxed) + 1
    }
}
