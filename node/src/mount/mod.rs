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
mod stand_in;
pub(crate) mod token;

use crate::data::DataDir;
use crate::data::config::MountConfig;
use crate::units::count;
use anyhow::{Context, Result, bail};
use guard::{FoundMount, Guard};
use hfcache_files::Files;
use hfcache_fuse::kernel::OlderKernel;
use hfcache_fuse::kernel::{Mount, MountOptions};
use hfcache_fuse::request::FileSystem;
use parking_lot::Mutex;
use stand_in::StandInMount;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tracing::{error, warn};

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

/// Continues with the mount that was found if possible, and mounts anew otherwise. `kept_options` are for the guard.
/// Blocks.
pub fn take_over_or_mount(
    data: &DataDir,
    config: &MountConfig,
    kept_options: String,
    options: MountOptions,
    serving: Arc<dyn FileSystem>,
    found: Option<FoundMount>,
) -> Result<(Arc<Mount>, Option<Guard>)> {
    if let Some(mut found) = found {
        if let Err(e) = found.renew_guard(data, &config.point, kept_options.clone()) {
            warn!(error = format!("{e:#}"), "cannot replace the mount guard");
        }
        let FoundMount { orphan, guard, .. } = found;
        // They are this process's now, and must fail if it crashes.
        let taken = if orphan.unfinished.is_empty() { Ok(()) } else { guard.keep_unfinished(&[]) };
        match taken.and_then(|()| Ok(Mount::take_over(&options, serving.clone(), orphan)?)) {
            Ok(mount) => return Ok((Arc::new(mount), Some(guard))),
            Err(e) => {
                warn!(error = %e, "cannot continue with the mount; open files fail");
                guard.let_go();
            }
        }
    }
    let _one = guard::lock(data)?;
    let guard = Guard::start(data, config);
    let mount = Mount::start(options, serving)?;
    let keep = |guard: Guard| guard.keep(&mount, kept_options).map(|()| guard);
    let guard = guard.and_then(keep).inspect_err(|e| {
        warn!(error = format!("{e:#}"), "no mount guard: if this node is killed, a dead mount will remain");
    });
    Ok((Arc::new(mount), guard.ok()))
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
    /// What is mounted until then, if that takes long.
    stand_in: Mutex<Option<StandInMount>>,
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

    /// Mounts a stand-in, or continues with that of the last process, unless the node has mounted or is stopping.
    pub async fn stand_in(
        &self,
        data: &DataDir,
        config: &MountConfig,
        found: Option<FoundMount>,
    ) -> Result<()> {
        let mounting = self.mounting().await;
        if self.is_mounted() || self.ending() {
            return Ok(());
        }
        let (this, data, config) = (self.clone(), data.clone(), config.clone());
        let start = move || {
            let stand_in = StandInMount::start(&data, &config, found)?;
            *this.0.stand_in.lock() = Some(stand_in);
            drop(mounting);
            Ok(())
        };
        tokio::task::spawn_blocking(start).await.context("mount")?
    }

    /// Ends the stand-in, if there is one. With `continues`, it returns the mount if somebody can go on with it.
    /// Call this while [`mounting`](Self::mounting). Blocks.
    pub fn end_stand_in(&self, continues: bool) -> Result<Option<FoundMount>> {
        let Some(stand_in) = self.0.stand_in.lock().take() else { return Ok(None) };
        if continues { stand_in.leave() } else { stand_in.unmount().map(|()| None) }
    }

    /// See [`Mount::prepare_suspend`].
    pub fn prepare_suspend(&self) -> BTreeSet<u32> {
        self.0.mounted.lock().as_ref().map(|mounted| mounted.mount.prepare_suspend()).unwrap_or_default()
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
        new.keep(mount, guard::options(config))?;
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
        let this = self.clone();
        if let Some(stand_in) = tokio::task::spawn_blocking(move || this.end_stand_in(true)).await?? {
            self.0.ending.store(true, Ordering::SeqCst);
            // The guard keeps it, but there is no session to continue.
            std::mem::forget(stand_in.guard);
            return Ok(false);
        }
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
        let this = self.clone();
        tokio::task::spawn_blocking(move || this.end_stand_in(false)).await??;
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
