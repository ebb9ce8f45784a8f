//! The node on this machine, as another container sees it.

use super::source::{TreePath, failed};
use anyhow::{Context, Result, bail};
use hfcache_cache::{PlainCache, PlainRepo};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_layout::{HUB, RepoId};
use hfcache_node::admin::AdminRequest;
use hfcache_node::admin::client::{REPLY_TIMEOUT, ask_async};
use hfcache_node::data::DataDir;
use hfcache_node::data::config::Config;
use hfcache_node::handlers::diagnose::status::{GetNodeInfo, GetStatus, HasMajority};
use hfcache_node::health::report;
use hfcache_node::hub::READERS_SOCKET;
use hfcache_node::mount::point::device_name;
use hfcache_node::socket::short_path;
use rustix::fs::{Mode, OFlags, fstat, mkdirat, open, openat};
use rustix::io::Errno;
use serde_json::Value;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// A node that takes longer to tell how it is counts as away.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Debug)]
pub struct LocalNode {
    pub data: DataDir,
    /// Where this process sees the root directory of the node.
    pub root: PathBuf,
}

/// The mount of the node.
#[derive(Clone, Debug)]
pub struct SeenMount {
    /// The path to use in requests to the node.
    pub there: PathBuf,
    pub here: PathBuf,
    pub device: String,
}

/// Runs something that may wait for the mount or the node. Unlike `hfcache_base::blocking`, it keeps
/// the type of the error, whose gRPC code the kubelet needs.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| std::panic::resume_unwind(e.into_panic()))
}

impl LocalNode {
    /// The node as seen from a container that has the same paths as the node's own.
    pub fn beside(data: DataDir) -> Self {
        Self { data, root: "/".into() }
    }

    pub fn seen_at(root: &Path, path: &Path) -> PathBuf {
        root.join(path.strip_prefix("/").unwrap_or(path))
    }

    pub async fn ask<R: AdminRequest<Reply: 'static>>(&self, request: R) -> Result<R::Reply> {
        self.ask_with(request, |_| ()).await
    }

    pub async fn ask_with<R: AdminRequest<Reply: 'static>>(
        &self,
        request: R,
        progress: impl FnMut(Value) + Send + 'static,
    ) -> Result<R::Reply> {
        ask_async(&self.data, request, REPLY_TIMEOUT, progress).await
    }

    pub async fn status(&self) -> Result<report::Status> {
        ask_async(&self.data, GetStatus::default(), STATUS_TIMEOUT, |_| ()).await
    }

    pub async fn is_serving(&self) -> bool {
        ask_async(&self.data, GetNodeInfo {}, STATUS_TIMEOUT, |_| ()).await.is_ok_and(|info| info.mounted)
    }

    /// The repository that a name stands for, which may be an alias.
    pub async fn find(&self, name: RepoId) -> Result<PlainRepo, Status> {
        let node = self.clone();
        blocking(move || PlainCache::new(node.mount()?.here.join(HUB)).find(&name).map_err(failed)).await
    }

    pub async fn has_majority(&self) -> Result<bool> {
        self.ask(HasMajority {}).await
    }

    /// Does not touch the mount.
    pub fn mount(&self) -> Result<SeenMount, Status> {
        let find = || {
            let there = Config::load_unchecked(&self.data)?.mount.point;
            let here = Self::seen_at(&self.root, &there);
            let mounted = mountinfo::top(&here)?.filter(|mount| mount.kind == mount_point::TYPE);
            let device =
                mounted.with_context(|| format!("nothing is mounted at {}", there.display()))?.device;
            anyhow::Ok(SeenMount { there, here, device })
        };
        let advice = "the hfcache node of this machine is not ready; if that lasts, look at its log";
        find().map_err(|e| failed(e.context(advice)))
    }

    /// The path of a socket of the Hub endpoint. It is valid as long as the descriptor is open.
    pub fn hub_socket(&self, is_read_only: bool) -> Result<(OwnedFd, PathBuf)> {
        let hub = Config::load_unchecked(&self.data)?.hub;
        if hub.address()?.is_none() {
            bail!("the Hub endpoint of this node is off; an administrator has to set hub.listen");
        }
        let path = match hub.socket {
            _ if is_read_only => self.data.path().join(READERS_SOCKET),
            socket if socket.is_absolute() => Self::seen_at(&self.root, &socket),
            socket => self.data.path().join(socket),
        };
        let (dir, name) = path.parent().zip(path.file_name()).context("hub.socket is no file")?;
        Ok(short_path(dir, &name.to_string_lossy())?)
    }
}

impl SeenMount {
    /// Opens a directory without following links. A volume skips the permissions of the directories above it,
    /// so from the depth `allowed` on, these must be open to everybody. Blocks.
    pub fn open(&self, path: &TreePath, allowed: usize, create: bool) -> Result<OwnedFd, Status> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let explain = |e: Errno| match e {
            Errno::NOENT => Status::not_found(format!(
                "{path} does not exist in the cache; correct the path, or set create: \"true\" in a writable volume"
            )),
            Errno::NOTDIR | Errno::LOOP => Status::invalid_argument(format!(
                "{path} is no directory, or leads through a link; name a directory"
            )),
            _ => failed(
                anyhow::Error::from(e).context(format!("open {path}; `hfcache status` tells why that fails")),
            ),
        };
        let mut dir = open(&self.here, flags, Mode::empty()).map_err(explain)?;
        for (depth, name) in path.names().iter().enumerate() {
            if depth >= allowed && fstat(&dir).map_err(explain)?.st_mode & 0o001 == 0 {
                return Err(Status::permission_denied(format!(
                    "{path} is in a private directory; use that as the volume, or ask an administrator for a rule that names {path}"
                )));
            }
            // The pod may run as any user.
            let mode = Mode::from_raw_mode(if depth + 1 == path.names().len() { 0o777 } else { 0o755 });
            dir = match openat(&dir, name, flags, Mode::empty()) {
                Err(Errno::NOENT) if create => match mkdirat(&dir, name, mode) {
                    Ok(()) | Err(Errno::EXIST) => openat(&dir, name, flags, Mode::empty()),
                    Err(e) => Err(e),
                },
                opened => opened,
            }
            .map_err(explain)?;
        }
        if device_name(fstat(&dir).map_err(explain)?.st_dev) != self.device {
            return Err(Status::unavailable(format!("{path} is not in the mount of the hfcache node")));
        }
        Ok(dir)
    }
}
