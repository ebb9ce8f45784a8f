//! Reacts to changes of the namespace, by this node and by others, before this node reports them as applied.

use crate::Files;
use crate::cache::Cache;
use crate::env::{CHANGE_TIMEOUT, Env};
use crate::open::table::Table;
use crate::open::unlinked::UnlinkedFiles;
use futures::FutureExt;
use futures::future::join_all;
use hfcache_base::InodeId;
use hfcache_base::meta::{Applied, Change};
use hfcache_base::seam::{ChangeSink, Wait};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often the session is checked.
const SESSION_INTERVAL: Duration = Duration::from_secs(1);

/// Subscribes to changes without keeping the files alive.
pub(crate) struct Sink(pub(crate) Weak<Files>);

impl ChangeSink for Sink {
    fn announced(&self, batch: &[Applied]) -> Option<Wait> {
        let files = self.0.upgrade()?;
        files.watcher.record_sizes(batch);
        files.cache.announced(batch)
    }

    fn applied(&self, batch: &[Applied]) {
        if let Some(files) = self.0.upgrade() {
            files.watcher.applied(batch);
        }
    }

    fn unfinished(&self) -> Option<Wait> {
        let files = self.0.upgrade()?;
        let waits = [files.cache.grown(), files.cache.names_forgotten()];
        let waits: Vec<Wait> = waits.into_iter().flatten().collect();
        (!waits.is_empty()).then(|| -> Wait { Box::pin(join_all(waits).map(drop)) })
    }

    fn replaced(&self) {
        if let Some(files) = self.0.upgrade() {
            files.cache.state_replaced();
            files.env.count_change();
            files.cache.release_immutable(files.cache.immutable_inodes());
            files.watcher.everything_is_stale();
            let anonymous = files
                .table
                .files()
                .into_iter()
                .filter(|file| !file.link.is_unlinked() && !files.unlinked.has_name(file.ino));
            anonymous.for_each(|file| files.unlinked.last_name_removed(file.ino));
        }
    }

    fn in_use(&self) -> Vec<InodeId> {
        let Some(files) = self.0.upgrade() else { return Vec::new() };
        [files.open_files(), files.cache.immutable_inodes()].concat()
    }
}

/// Keeps the open files and the caches of the front end in line with the namespace.
pub(crate) struct ChangeWatcher {
    pub(crate) env: Arc<Env>,
    pub(crate) table: Arc<Table>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) unlinked: Arc<UnlinkedFiles>,
}

impl ChangeWatcher {
    /// Remembers how large open files are before these changes.
    fn record_sizes(&self, batch: &[Applied]) {
        for change in batch.iter().flat_map(|applied| &applied.changes) {
            if let Change::Inode { ino, data: true } = change
                && let Some(file) = self.table.file(*ino)
                && let Ok(attr) = self.env.meta.read_stale().attr(*ino)
            {
                file.is_about_to_change(attr.size);
            }
        }
    }

    fn applied(&self, batch: &[Applied]) {
        self.env.count_change();
        self.cache.changes_applied();
        self.cache.check_immutable(batch);
        let own = self.env.session.id.load(Ordering::Relaxed);
        // A front end learns of its own attribute changes from the reply, but other nodes may show them
        // earlier. Between processes of a single node, its own ordering is enough.
        let own_attrs =
            self.env.has_uncached_changes() || self.env.is_setting_attrs() && !self.env.meta.is_alone();
        let mut taken = BTreeSet::new();
        for applied in batch {
            // Session ids are never reused: an outdated one only causes a needless notification.
            let remote = applied.session.0 != own || own == 0;
            for change in &applied.changes {
                match change {
                    Change::Inode { ino, data } => self.inode_changed(*ino, *data, remote, own_attrs),
                    // ACLs are cached and dropped with the attributes.
                    Change::Acl(ino) => self.cache.attr_changed(*ino, remote),
                    Change::Orphaned(ino) => self.unlinked.last_name_removed(*ino),
                    Change::Restored { ino, parent } => {
                        // The front end gets no reply about this, even if this node requested it.
                        if let Some(file) = self.table.file(*ino) {
                            file.link.named();
                        }
                        self.cache.attr_changed(*ino, true);
                        self.cache.attr_changed(*parent, true);
                    }
                    Change::Reaped(ino) => self.env.pages.mark_stale(*ino),
                    Change::DirectoryDelegated { dir, is_new: false, .. } if remote => {
                        taken.insert(*dir);
                    }
                    _ => {}
                }
            }
        }
        if !taken.is_empty() {
            self.cache.forget_delegated();
            self.keep_directories(&taken);
        }
    }

    fn inode_changed(&self, ino: InodeId, data: bool, remote: bool, own_attrs: bool) {
        if let Some(file) = self.table.file(ino) {
            file.attr_changed();
            file.kernel.follow_copy();
            if remote && data {
                self.cache.bytes_changed(file);
            }
        }
        if remote && data {
            self.env.pages.mark_stale(ino);
        }
        if remote || data || own_attrs {
            self.cache.attr_changed(ino, remote);
        }
    }

    /// Recalls directories with files that are open here, if another node is about to take them. Their
    /// readers would hear of the changes too late.
    fn keep_directories(&self, taken: &BTreeSet<InodeId>) {
        let view = self.env.meta.read_stale();
        let dirs = self.table.files().into_iter().filter_map(|file| view.directory_of(file.ino).ok());
        let kept: BTreeSet<InodeId> = dirs.filter(|dir| taken.contains(dir)).collect();
        if kept.is_empty() {
            return;
        }
        let meta = Arc::clone(&self.env.meta);
        self.env.runtime.spawn(async move {
            if let Err(e) = meta.recall(kept, CHANGE_TIMEOUT).await {
                tracing::warn!(error = %e, "recall directories with open files");
            }
        });
    }

    fn everything_is_stale(&self) {
        self.env.pages.mark_all_stale();
        for file in self.table.files() {
            file.mark_stale();
            file.kernel.follow_copy();
            self.cache.bytes_changed(file);
        }
        self.cache.all_pages_changed();
    }

    /// Records which changes are this node's own, and whether its session was lost.
    pub(crate) fn check_session(&self) {
        let session = &self.env.session;
        let status = self.env.meta.status();
        self.env.outage.check(status.leased, self.env.clock.now());
        let id = status.session.map_or(0, |s| s.0);
        let before = session.id.swap(id, Ordering::Relaxed);
        if id == before {
            return;
        }
        if id == 0 {
            tracing::warn!(
                "lost contact with the cluster; only a managed cache can be read until it is back"
            );
            session.lost.store(true, Ordering::Relaxed);
        } else if session.lost.swap(false, Ordering::Relaxed) || before != 0 {
            tracing::info!("reconnected to the cluster");
            self.everything_is_stale();
        }
    }
}

/// Watches this node's session.
pub(crate) fn start(files: &Arc<Files>) {
    files.watcher.check_session();
    files.every(SESSION_INTERVAL, |files| async move {
        files.watcher.check_session();
        files.cache.sweep_immutable();
    });
}
