//! The namespace, which is only available while the node runs.

use hfcache_base::seam::{Clock, Meta};
use hfcache_base::{Error, Kind, Result};
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;

#[derive(Default)]
pub struct Namespace {
    meta: RwLock<Option<Arc<dyn Meta>>>,
    /// The node is past its start.
    started: SetOnce<()>,
}

impl Namespace {
    pub fn set(&self, meta: Option<Arc<dyn Meta>>) {
        *self.meta.write() = meta;
        let _again = self.started.set(());
    }

    /// Returns the namespace. Fails with [`Kind::Unavailable`] while the node starts or stops.
    pub fn get(&self) -> Result<Arc<dyn Meta>> {
        let meta = self.meta.read().clone();
        meta.ok_or_else(|| Error::new(Kind::Unavailable, "the namespace is not ready yet"))
    }

    /// Like [`Namespace::get`], but waits this long if the node is starting.
    pub async fn wait(&self, clock: &dyn Clock, timeout: Duration) -> Result<Arc<dyn Meta>> {
        tokio::select! {
            biased;
            _ = self.started.wait() => {}
            () = clock.sleep(timeout) => {}
        }
        self.get()
    }
}
