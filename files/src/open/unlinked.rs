//! Open files without a name. The namespace keeps their inodes as long as a node holds them.

use super::table::Table;
use crate::Files;
use crate::env::Env;
use crate::file::OpenFile;
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::Op;
use hfcache_base::{InodeId, Kind};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often to look for files that are kept for this node, but are not open. No operation takes longer, so
/// whatever was not open twice is not about to be opened.
const CHECK_INTERVAL: Duration = OPERATION_TIMEOUT;

/// Releases files that nobody else would: another node may replace a file just before this one does, which
/// then keeps the wrong one, and a release may overtake the hold that it ends.
pub(crate) fn start(files: &Arc<Files>) {
    let before = Arc::new(Mutex::new(BTreeSet::new()));
    files.every(CHECK_INTERVAL, move |files| {
        let before = Arc::clone(&before);
        async move {
            let now = files.unlinked.kept_but_not_open().await;
            let before = std::mem::replace(&mut *before.lock(), now.clone());
            now.intersection(&before).for_each(|ino| files.unlinked.release(*ino));
        }
    });
}

/// Holds the inodes that have lost their last name while they are open here, and releases them.
pub(crate) struct UnlinkedFiles {
    env: Arc<Env>,
    table: Arc<Table>,
}

impl UnlinkedFiles {
    pub(crate) fn new(env: &Arc<Env>, table: &Arc<Table>) -> Self {
        Self { env: Arc::clone(env), table: Arc::clone(table) }
    }

    async fn kept_but_not_open(&self) -> BTreeSet<InodeId> {
        let meta = &self.env.meta;
        let Some(own) = meta.status().session else { return BTreeSet::new() };
        let mut kept = meta.read_known(|view| view.kept_for(own)).await.unwrap_or_default();
        kept.retain(|ino| !self.table.is_open(*ino));
        kept
    }

    /// A light member that does not know is told later if an open file has none.
    pub(crate) fn has_name(&self, ino: InodeId) -> bool {
        self.env.meta.read_stale().attr(ino).map_or_else(|e| e.kind() == Kind::Uncached, |now| now.nlink > 0)
    }

    pub(crate) fn last_name_removed(self: &Arc<Self>, ino: InodeId) {
        if let Some(file) = self.table.file(ino) {
            file.link.unlinked();
            self.hold(ino);
        }
    }

    /// Tells the namespace that an unlinked inode is open here.
    pub(crate) fn hold(self: &Arc<Self>, ino: InodeId) {
        let this = Arc::clone(self);
        self.env.runtime.spawn(async move {
            let Some(file) = this.table.file(ino) else { return };
            if !file.link.hold() {
                return;
            }
            if let Err(e) = this.env.meta.commit(Op::Hold { ino, hold: true }).await {
                tracing::warn!(ino = %ino, error = %e, "hold unlinked inode");
                file.link.release_hold();
            }
            // Closed meanwhile: nobody else will release it.
            if !this.table.is_open(ino) && file.link.release_hold() {
                this.release(ino);
            }
        });
    }

    /// Tells the namespace that an unlinked inode is no longer open here.
    pub(crate) fn release(self: &Arc<Self>, ino: InodeId) {
        let this = Arc::clone(self);
        self.env.runtime.spawn(async move {
            match this.env.meta.commit(Op::Hold { ino, hold: false }).await {
                Err(e) if e.kind() != Kind::NotFound && e.kind() != Kind::Stale => {
                    // The end of the session releases it, too.
                    tracing::warn!(ino = %ino, error = %e, "release unlinked inode");
                }
                _ => {}
            }
            if this.table.is_open(ino) {
                this.hold(ino);
            }
        });
    }

    /// A file that counted as unlinked has a name.
    pub(crate) fn named(self: &Arc<Self>, file: &OpenFile) {
        file.link.named();
        if !self.has_name(file.ino) {
            // Unlinked again meanwhile, and unnoticed.
            self.last_name_removed(file.ino);
        }
    }

    /// The file behind a name that is about to be removed, if it is open here: the removal must ask to hold
    /// it. Only a first guess: who opens it later learns of the removal when it is applied.
    pub(crate) fn before_removal(&self, parent: InodeId, name: &[u8]) -> Option<Arc<OpenFile>> {
        let attr = self.env.meta.read_stale().lookup(parent, name).ok()?;
        let file = self.table.file(attr.ino)?;
        file.link.removing_name();
        Some(file)
    }

    /// Updates a file after a name was removed with a hold. If that was its last name, this node now holds
    /// the inode.
    pub(crate) fn after_removal(self: &Arc<Self>, target: Option<Arc<OpenFile>>) {
        let Some(file) = target else { return };
        if self.has_name(file.ino) {
            return self.named(&file);
        }
        file.link.unlinked();
        // Closed meanwhile, too early to release the hold.
        if !self.table.is_open(file.ino) {
            self.release(file.ino);
        }
    }
}
