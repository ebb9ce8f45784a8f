//! Whether the disk with the data directory takes writes. Without it, programs on this node cannot write.

use crate::data::DataDir;
use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long a write may take, as on disks with shards.
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
struct Probes {
    /// When the one began that has not returned yet.
    running: Option<MonotonicTime>,
    error: Option<String>,
    lacks_inodes: bool,
}

#[derive(Clone, Default)]
pub struct DataDisk(Arc<Mutex<Probes>>);

impl DataDisk {
    /// Tries a write, unless the last one has not returned. It goes on if the caller gives up.
    pub async fn probe(&self, data: &DataDir, clock: &dyn Clock) {
        {
            let mut probes = self.0.lock();
            if let Some(began) = probes.running {
                if clock.now().since(began) >= TIMEOUT {
                    probes.report(Some("writing to it does not finish".into()));
                }
                return;
            }
            probes.running = Some(clock.now());
        }
        let probes = self.0.clone();
        let data = data.clone();
        let write = move || {
            // A full disk is reported elsewhere.
            let error = data.rewrite_pid().err().filter(|e| e.kind() != ErrorKind::StorageFull);
            let lacks_inodes = lacks_inodes(data.path());
            let mut probes = probes.lock();
            probes.running = None;
            probes.lacks_inodes = lacks_inodes;
            probes.report(error.map(|e| e.to_string()));
        };
        let _slow = clock.within(Duration::from_millis(100), tokio::task::spawn_blocking(write)).await;
    }

    pub fn fault(&self) -> Option<String> {
        self.0.lock().error.clone()
    }

    pub fn lacks_inodes(&self) -> bool {
        self.0.lock().lacks_inodes
    }
}

/// Whether the file system of a directory has free space, but no free inodes. Some file systems do not count them.
pub fn lacks_inodes(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail == 0 && disk.f_bavail > 0)
}

impl Probes {
    fn report(&mut self, error: Option<String>) {
        match (&self.error, &error) {
            (None, Some(error)) => tracing::error!(error, "the disk with the data directory does not work"),
            (Some(_), None) => tracing::info!("the disk with the data directory works again"),
            _ => {}
        }
        self.error = error;
    }
}
