//! Whether the cache lacks a recent backup.

use super::RunningNode;
use hfcache_base::seam::MonotonicTime;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;

/// A nightly backup may fail twice.
const AGE_MAX: Duration = Duration::from_secs(3 * 86_400);
/// A search may have to read all records of the cache. The next one waits so many times as long as it has taken.
const REST_FACTOR: u32 = 50;

#[derive(Clone, Copy, Debug)]
pub enum OverdueBackup {
    /// The last one has this age.
    Old(Duration),
    /// There is none, although some content cannot be downloaded again.
    Never,
}

/// The search for content that only a backup could bring back.
#[derive(Default)]
pub struct ContentSearch {
    /// When the next one may begin. Locked during a search.
    due: Arc<Mutex<MonotonicTime>>,
    has_found: Arc<AtomicBool>,
}

impl RunningNode {
    pub async fn overdue_backup(&self) -> Option<OverdueBackup> {
        let Some(last) = self.last_cache_backup() else {
            return self.needs_backup().await.then_some(OverdueBackup::Never);
        };
        let age = Duration::from_nanos(self.clock.wall().0.saturating_sub(last.0).max(0).unsigned_abs());
        (age > AGE_MAX).then_some(OverdueBackup::Old(age))
    }

    /// A search that takes long goes on by itself, and the result of the last one counts meanwhile.
    async fn needs_backup(&self) -> bool {
        let ContentSearch { due, has_found } = &self.content_search;
        if let (Some(endpoint), Ok(writer), Ok(mut due)) =
            (self.hub.get(), self.managed_writer(), Arc::clone(due).try_lock_owned())
            && *due <= self.clock.now()
        {
            let (gateways, clock, has_found) =
                (endpoint.gateways.clone(), self.clock.clone(), has_found.clone());
            let search = tokio::spawn(async move {
                let began = clock.now();
                match writer.backups().has_content_to_save(gateways.as_deref()).await {
                    Ok(is_found) => {
                        has_found.store(is_found, Relaxed);
                        *due = began.after(clock.now().since(began) * REST_FACTOR);
                    }
                    Err(error) => tracing::debug!(%error, "look for content that needs a backup"),
                }
            });
            let _slow = self.look(async { Ok(search.await) }).await;
        }
        has_found.load(Relaxed)
    }
}
