//! The mount of a node that has waited too long for its cluster. The node later continues with it as with the mount
//! of an earlier process, so whoever has bound or entered it meanwhile sees the files, too.

use super::guard::{self, FoundMount, Guard};
use super::{default_options, take_over_or_mount};
use crate::data::DataDir;
use crate::data::config::MountConfig;
use anyhow::Result;
use hfcache_base::InodeId;
use hfcache_fuse::StandIn;
use hfcache_fuse::export::{Export, ExportOptions};
use hfcache_fuse::kernel::{Mount, Orphan};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// All its functions block.
pub(super) struct StandInMount {
    mount: Arc<Mount>,
    guard: Option<Guard>,
    options: String,
}

impl StandInMount {
    /// `found` is the stand-in of the last process.
    pub(super) fn start(data: &DataDir, config: &MountConfig, found: Option<FoundMount>) -> Result<Self> {
        let mut mount_options = default_options(&config.point, Handle::current());
        mount_options.allow_other = config.allow_other;
        mount_options.read_only = config.read_only;
        mount_options.kernel_checks =
            Export::kernel_checks(&ExportOptions { root: InodeId::ROOT, ids: config.ids()? });
        let options = guard::stand_in_options(config);
        let (mount, guard) =
            take_over_or_mount(data, config, options.clone(), mount_options, Arc::new(StandIn), found)?;
        Ok(Self { mount, guard, options })
    }

    /// Stops answering, so that this process or the next can continue. Unmounts if that is impossible.
    pub(super) fn leave(self) -> Result<Option<FoundMount>> {
        let Self { mount, guard, options } = self;
        let guard = match guard {
            Some(guard) if mount.terms().can_be_taken_over() => guard,
            guard => return Self { mount, guard, options }.unmount().map(|()| None),
        };
        let queues: std::io::Result<Vec<OwnedFd>> =
            mount.queues().map(|queue| queue.try_clone_to_owned()).collect();
        let (terms, queues) = (mount.terms().clone(), queues?);
        let orphan = Orphan { terms, queues, relay: Vec::new(), unfinished: mount.leave()? };
        Ok(Some(FoundMount {
            orphan,
            guard,
            options,
            ended: Duration::ZERO,
            has_session: false,
            has_own_guard: true,
        }))
    }

    pub(super) fn unmount(self) -> Result<()> {
        let unmounted = self.mount.unmount();
        if let Some(guard) = self.guard {
            guard.end();
        }
        Ok(unmounted?)
    }
}
