//! Continues to serve a mount that another process has served. The kernel keeps a mount as long as any
//! process has one of its queues open. Linux 6.9 repeats the requests that were not answered
//! (`FUSE_NOTIFY_RESEND`).
//!
//! With other kernels, only an *anchor* is kept: a queue that nobody reads from. A process that leaves on
//! purpose passes on its other queues with the requests that it has not answered. If it crashes, the kernel
//! closes them, and fails those requests.

use super::abi::{cap, notice};
use super::device::Device;
use super::init::Negotiated;
use super::mount_point::{is_mounted, resolve};
use bytes::Bytes;
use hfcache_base::{Error, Kind, Result};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What was agreed with the kernel when a file system was mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountParameters {
    /// Protocol version and capabilities.
    pub(super) minor: u32,
    pub(super) flags: u64,
    /// Device number, as in the mount table.
    pub(super) device: String,
    pub(super) by_helper: bool,
    #[serde(default)]
    pub(super) has_anchor: bool,
}

impl MountParameters {
    /// Whether another process can continue.
    pub const fn can_be_taken_over(&self) -> bool {
        self.has_anchor || self.flags & cap::HAS_RESEND != 0
    }

    pub(super) const fn negotiated(&self) -> Negotiated {
        Negotiated { kernel_minor: self.minor, flags: self.flags }
    }

    pub fn device(&self) -> &str {
        &self.device
    }
}

/// A mount whose process has ended.
#[derive(Debug)]
pub struct Orphan {
    pub terms: MountParameters,
    /// The anchor, or all request queues: the kernel fails the requests of one that nobody has open.
    pub queues: Vec<OwnedFd>,
    /// Sockets for notifications; see [`super::relay`].
    pub relay: Vec<OwnedFd>,
    /// What [`super::Mount::leave`] has returned.
    pub unfinished: Vec<OwnedFd>,
}

impl Orphan {
    /// Returns the mount point without symbolic links. Fails if something else is mounted there now.
    pub(super) fn check(&self, point: &Path) -> Result<PathBuf> {
        let point = resolve(point)?;
        if is_mounted(&point, &self.terms.device)? {
            return Ok(point);
        }
        Err(Error::new(Kind::NotFound, format!("the mount at {} is gone", point.display())))
    }
}

/// Makes the kernel repeat all requests that were read and not answered.
pub(super) fn repeat_requests(device: &Device) -> Result<()> {
    device.notice(notice::RESEND, &[]).map_err(|e| Error::io(e.into()).context("ask for unanswered requests"))
}

/// A request as the kernel has sent it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingRequest {
    /// Where it has to be answered.
    pub(super) queue: usize,
    pub(super) message: Bytes,
}

/// Returns the queues, and last a file with the requests. Each has the number of its queue in front, as one
/// byte.
pub(super) fn pack(queues: &[Arc<Device>], requests: &[PendingRequest]) -> std::io::Result<Vec<OwnedFd>> {
    let mut file = File::from(memfd_create("requests", MemfdFlags::CLOEXEC)?);
    for PendingRequest { queue, message } in requests {
        file.write_all(&[u8::try_from(*queue).map_err(std::io::Error::other)?])?;
        file.write_all(message)?;
    }
    queues.iter().map(|queue| queue.as_fd().try_clone_to_owned()).chain([Ok(file.into())]).collect()
}

/// Takes the file from what [`pack`] has returned, so that the queues are left.
pub(super) fn unpack(packed: &mut Vec<OwnedFd>) -> Result<Vec<PendingRequest>> {
    let Some(mut file) = packed.pop().map(File::from) else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut all))?;
    let mut rest = all.as_slice();
    let mut requests = Vec::new();
    while let Some((&queue, after)) = rest.split_first() {
        // A message begins with its length.
        let len = after.first_chunk().map(|len| u32::from_ne_bytes(*len) as usize);
        let found =
            len.and_then(|len| after.split_at_checked(len)).filter(|_| usize::from(queue) < packed.len());
        let (message, after) =
            found.ok_or_else(|| Error::new(Kind::Corrupt, "the unanswered requests are damaged"))?;
        requests.push(PendingRequest { queue: queue.into(), message: Bytes::copy_from_slice(message) });
        rest = after;
    }
    Ok(requests)
}
