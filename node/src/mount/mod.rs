//! The mount of a running node.

pub(crate) mod clients;
pub mod environment;
pub mod guard;
pub mod jobs;
pub mod keeper;
pub mod loaders;
pub mod paths;
pub mod point;
pub(crate) mod programs;
mod sockets;
pub(crate) mod token;

use crate::data::config::MountConfig;
use crate::units::count;
use anyhow::{Context, Result, bail};
use guard::Guard;
use hfcache_files::Files;
use hfcache_fuse::kernel::OlderKernel;
use hfcache_fuse::kernel::{Mount, MountOptions};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tracing::error;

/// Set to 1, the mount uses no feature that Linux 5.10 lacks: to see how it works there, or to avoid a faulty
/// backport.
const AS_ON_5_10: &str = "HFCACHE_AS_ON_LINUX_5_10";
/// The same for `8.9` or `9.5`.
const AS_ON_RHEL: &str = "HFCACHE_AS_ON_RHEL";

pub fn default_options(point: &Path, runtime: Handle) -> MountOptions {
    let value = |name| std::env::var(name).unwrap_or_default();
    let as_on = match (value(AS_ON_5_10).as_str(), value(AS_ON_RHEL).as_str()) {
        ("1", _) => Some(OlderKernel::LINUX_5_10),
        (_, "8.9") => Some(OlderKernel::RHEL_8_9),
        (_, "9.5") => Some(OlderKernel::RHEL_9_5),
        _ => None,
    };
    MountOptions { as_on, ..MountOptions::new(point, runtime) }
}

/// Shared by all parts that may have to unmount. Empty until the node has mounted.
#[derive(Clone, Default)]
pub struct NodeMount(Arc<Inner>);

struct Mounted {
    files: Arc<Files>,
    mount: Arc<Mount>,
    /// `None` if it could not be started.
    guard: Option<Guard>,
}

#[derive(Default)]
struct Inner {
    mounted: Mutex<Option<Mounted>>,
    /// A lock that is held while the tree is being mounted.
    mounting: Arc<tokio::sync::Mutex<()>>,
    /// Set before unmounting on purpose.
    ending: AtomicBool,
}

impl NodeMount {
    /// Keep this until the mount is [`put`](Self::put) here. Otherwise a node that is stopped meanwhile would
    /// not find it.
    pub async fn mounting(&self) -> OwnedMutexGuard<()> {
        self.0.mounting.clone().lock_owned().await
    }

    pub fn put(&self, files: Arc<Files>, mount: Arc<Mount>, guard: Option<Guard>) {
        *self.0.mounted.lock() = Some(Mounted { files, mount, guard });
    }

    /// The files behind the mount, for everybody but the kernel; `None` before it is mounted and after.
    pub fn files(&self) -> Option<Arc<Files>> {
        self.0.mounted.lock().as_ref().map(|mounted| mounted.files.uncached())
    }

    /// Whether the kernel reads local copies by itself; `None` while nothing is mounted.
    pub fn has_passthrough(&self) -> Option<bool> {
        self.0.mounted.lock().as_ref().map(|mounted| mounted.files.shares_copies())
    }

    pub fn is_mounted(&self) -> bool {
        self.0.mounted.lock().is_some()
    }

    /// If the guard has ended, passes the mount to a new one from the keeper. Returns whether it has done so.
    pub fn renew_guard(&self, config: &MountConfig) -> Result<bool> {
        let mut mounted = self.0.mounted.lock();
        let Some(Mounted { mount, guard, .. }) = mounted.as_mut() else { return Ok(false) };
        if guard.as_ref().is_some_and(|guard| !guard.has_ended()) {
            return Ok(false);
        }
        // Without one, the next process cannot continue.
        *guard = None;
        let Some(new) = Guard::of_keeper()? else { return Ok(false) };
        new.keep(mount, config)?;
        *guard = Some(new);
        Ok(true)
    }

    /// Whether unmounting is intended.
    pub fn ending(&self) -> bool {
        self.0.ending.load(Ordering::SeqCst)
    }

    /// Leaves the mount and its open files to the next process. Returns `false` if that is impossible: then
    /// it must be taken down.
    pub async fn leave(&self) -> Result<bool> {
        let _done = self.0.mounting.lock().await;
        let can_continue =
            |Mounted { mount, guard, .. }: &Mounted| guard.is_some() && mount.terms().can_be_taken_over();
        if !self.0.mounted.lock().as_ref().is_some_and(can_continue) {
            return Ok(false);
        }
        self.0.ending.store(true, Ordering::SeqCst);
        let Some(Mounted { files, mount, guard }) = self.0.mounted.lock().take() else { return Ok(false) };
        let unfinished =
            tokio::task::spawn_blocking(move || mount.leave()).await.context("leave the mount")?;
        let pass_on = |unfinished: Vec<_>| match &guard {
            Some(guard) if !unfinished.is_empty() => guard.keep_unfinished(&unfinished),
            _ => Ok(()),
        };
        if let Err(e) = unfinished.map_err(Into::into).and_then(pass_on) {
            error!(error = format!("{e:#}"), "the requests that are under way will fail");
        }
        for file in files.shutdown().await {
            error!(ino = %file.ino, error = %file.error, "the next process has to save this file");
        }
        // It notices when this process ends.
        std::mem::forget(guard);
        Ok(true)
    }

    /// Unmounts, then saves all written data. The order makes sure that nothing is written in between. A
    /// second call does nothing.
    pub async fn take_down(&self) -> Result<()> {
        self.0.ending.store(true, Ordering::SeqCst);
        let _done = self.0.mounting.lock().await;
        let Some(Mounted { files, mount, guard }) = self.0.mounted.lock().take() else { return Ok(()) };
        let unmount = move || {
            let unmounted = mount.unmount();
            if let Some(guard) = guard {
                guard.end();
            }
            unmounted
        };
        let unmounted = tokio::task::spawn_blocking(unmount).await.context("unmount")?;
        // Save the data even if unmounting failed.
        let unsaved = files.shutdown().await;
        unmounted?;
        if let Some(first) = unsaved.first() {
            for file in &unsaved {
                error!(ino = %file.ino, error = %file.error, "save file");
            }
            let count = count(unsaved.len() as u64, "file", "files");
            bail!("{count} could not be saved; first error: {}", first.error);
        }
        Ok(())
    }
}
