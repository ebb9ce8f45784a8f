//! Repeats each invalidation for the numbers that its inode has in views.

use super::nodes::Nodes;
use crate::request::{Call, Request};
use hfcache_base::InodeId;
use hfcache_base::seam::{Clock, LocalFile};
use hfcache_files::FrontCache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle as Runtime;

/// A request in a view may hold its directory while it waits for the one that is being answered.
const INVALIDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Inodes, each with the name in it that goes.
type Changed = Vec<(InodeId, Option<Vec<u8>>)>;

pub(super) struct Notifications {
    cache: Arc<dyn FrontCache>,
    nodes: Arc<Mutex<Nodes>>,
}

pub(super) fn changed_by(request: &Request) -> Changed {
    match &request.call {
        Call::Unlink { name } | Call::Rmdir { name } => vec![(request.ino, Some(name.clone()))],
        Call::Rename { name, new_parent, new_name, .. } => {
            vec![(request.ino, Some(name.clone())), (*new_parent, Some(new_name.clone()))]
        }
        Call::Setattr { .. } | Call::Setxattr { .. } | Call::Removexattr { .. } => vec![(request.ino, None)],
        _ => Vec::new(),
    }
}

impl Notifications {
    pub(super) fn new(cache: Arc<dyn FrontCache>, nodes: Arc<Mutex<Nodes>>) -> Self {
        Self { cache, nodes }
    }

    fn aliases(&self, ino: InodeId) -> Vec<InodeId> {
        self.nodes.lock().aliases(ino)
    }

    fn all_numbers(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        [ino].into_iter().chain(self.aliases(ino))
    }

    /// Tells the kernel of a change through this mount. It learns that from the reply, but only for the path
    /// it used.
    pub(super) async fn own_change(&self, changed: Changed, runtime: &Runtime, clock: &dyn Clock) {
        let mut names = Vec::new();
        for (ino, name) in changed {
            for id in self.aliases(ino) {
                self.cache.attr_changed(id);
                names.extend(name.clone().map(|name| (id, name)));
            }
        }
        if names.is_empty() || !self.cache.keeps_names() {
            return;
        }
        let cache = Arc::clone(&self.cache);
        let invalidate = move || names.iter().for_each(|(dir, name)| cache.name_gone(*dir, name));
        wait_for(invalidate, runtime, clock).await;
    }

    /// Drops the kernel's attributes of inodes that get no further invalidations. The kernel may keep their
    /// names for minutes. Without attributes, it asks before it uses them, is told that they are stale, and
    /// looks the path up again.
    pub(super) fn forgotten(&self, ids: &[InodeId]) {
        ids.iter().for_each(|id| self.cache.attr_changed(*id));
    }

    pub(super) async fn drop_pages(&self, ino: InodeId, runtime: &Runtime, clock: &dyn Clock) {
        let cache = Arc::clone(&self.cache);
        wait_for(move || cache.data_changed(ino), runtime, clock).await;
    }
}

async fn wait_for(invalidate: impl FnOnce() + Send + 'static, runtime: &Runtime, clock: &dyn Clock) {
    tokio::select! {
        _ = runtime.spawn_blocking(invalidate) => {}
        () = clock.sleep(INVALIDATE_TIMEOUT) => {}
    }
}

impl FrontCache for Notifications {
    fn attr_changed(&self, ino: InodeId) {
        self.all_numbers(ino).for_each(|id| self.cache.attr_changed(id));
    }

    fn data_changed(&self, ino: InodeId) {
        self.all_numbers(ino).for_each(|id| self.cache.data_changed(id));
    }

    fn page_changed(&self, ino: InodeId, offset: u64) {
        self.cache.page_changed(ino, offset);
    }

    fn grown(&self, ino: InodeId, from: u64, size: u64) {
        self.cache.grown(ino, from, size);
    }

    fn name_gone(&self, dir: InodeId, name: &[u8]) {
        self.all_numbers(dir).for_each(|id| self.cache.name_gone(id, name));
    }

    fn expire_name(&self, dir: InodeId, name: &[u8]) {
        self.all_numbers(dir).for_each(|id| self.cache.expire_name(id, name));
    }

    fn keeps_names(&self) -> bool {
        self.cache.keeps_names()
    }

    fn is_coherent_with_direct_writes(&self) -> bool {
        self.cache.is_coherent_with_direct_writes()
    }

    fn can_share(&self) -> bool {
        self.cache.can_share()
    }

    fn share(&self, copy: &dyn LocalFile) -> Option<u32> {
        self.cache.share(copy)
    }

    fn unshare(&self, number: u32) {
        self.cache.unshare(number);
    }
}
