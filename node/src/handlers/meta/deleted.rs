//! Finds what was deleted since a backup.

use crate::backups::OpenBackup;
use crate::handlers::trash::{TrashPages, is_below};
use hfcache_base::meta::{FileKind, Timestamp, Trashed};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{InodeId, Result};
use std::collections::{BTreeMap, HashSet};

/// What the trash says about the time since the backup.
#[derive(Default)]
pub struct Deleted {
    /// What existed at the time to restore and was deleted later: the oldest version of each path below the
    /// one to restore. Also directories above it.
    pub after: BTreeMap<Vec<u8>, Trashed>,
    /// All inodes in `after`.
    pub inodes: HashSet<InodeId>,
    /// Deleted before that time.
    pub before: HashSet<InodeId>,
}

impl Deleted {
    pub async fn find(
        meta: &dyn Meta,
        backup: &OpenBackup,
        from: &[u8],
        above: bool,
        at: Timestamp,
    ) -> Result<Self> {
        let mut found = Self::default();
        let mut pages = TrashPages::new(meta);
        loop {
            let page = pages.next().await?;
            if page.is_empty() {
                return Ok(found);
            }
            let then = backup.content.view();
            for entry in page {
                let is_directory = entry.attr.kind == FileKind::Directory;
                let on_the_way = above && is_directory && is_below(from, &entry.path);
                // Nobody knows when a file was created. Temporary files were also written after that time.
                // Directories change when they are emptied.
                let existed = || is_directory || entry.attr.mtime <= at || then.attr(entry.id.ino).is_ok();
                if entry.id.at <= at {
                    found.before.insert(entry.id.ino);
                } else if (is_below(&entry.path, from) || on_the_way) && existed() {
                    found.inodes.insert(entry.id.ino);
                    found.after.entry(entry.path.clone()).or_insert(entry);
                }
            }
        }
    }
}
