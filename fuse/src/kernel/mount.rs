//! Mounting and unmounting.

use super::abi::cap;
use super::device::Device;
use super::features::Features;
use super::mount_point::{TYPE, abort, detach, is_mounted, prepare};
use super::notify::Notifier;
use super::session::Session;
use super::take_over::{MountParameters, Orphan, PendingRequest, pack, repeat_requests, unpack};
use super::{fusermount, init, mountinfo};
use crate::request::{FileSystem, Gate};
use hfcache_base::limits::FUSE_IO_MAX;
use hfcache_base::limits::Tuning;
use hfcache_base::{Error, Kind, Result};
use hfcache_files::FrontCache as _;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use std::collections::BTreeSet;
use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tracing::{info, warn};

/// How long unmounting waits for requests in flight before it interrupts them.
const DRAIN: Duration = Duration::from_secs(2);
/// How long it then waits for the interrupted requests.
const DRAIN_INTERRUPTED: Duration = Duration::from_secs(1);
/// How long the kernel may take to release the mount after that.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct MountOptions {
    /// An empty directory.
    pub point: PathBuf,
    /// The first column of `df`.
    pub fsname: String,
    /// Other users may use the mount. Without root, this needs `user_allow_other` in `/etc/fuse.conf`;
    /// otherwise it is ignored with a warning.
    pub allow_other: bool,
    pub read_only: bool,
    /// The kernel checks permissions, using the attributes it gets. Otherwise the file system has to.
    pub kernel_checks: bool,
    /// Threads that serve requests; 0 chooses automatically.
    pub threads: usize,
    /// The kernel's read-ahead; only root can raise it above 128.
    pub readahead_kib: u32,
    /// Serves requests that have to wait.
    pub runtime: tokio::runtime::Handle,
    /// Rate limits.
    pub gate: Option<Arc<dyn Gate>>,
    pub device: PathBuf,
    /// Uses no feature that this kernel lacks.
    pub as_on: Option<init::OlderKernel>,
}

impl MountOptions {
    pub fn new(point: impl Into<PathBuf>, runtime: tokio::runtime::Handle) -> Self {
        Self {
            point: point.into(),
            fsname: "hfcache".to_owned(),
            allow_other: true,
            read_only: false,
            kernel_checks: true,
            threads: 0,
            readahead_kib: 4096,
            runtime,
            gate: None,
            device: PathBuf::from("/dev/fuse"),
            as_on: None,
        }
    }

    fn threads(&self) -> usize {
        if self.threads == 0 {
            Tuning::get().mount_threads
        } else {
            self.threads.min(Tuning::UPPER_BOUND.mount_threads)
        }
    }
}

/// A mounted file system. Unmounted when dropped.
pub struct Mount {
    session: Arc<Session>,
    notifier: Arc<Notifier>,
    /// The anchor, or else all queues. See [`super::take_over`].
    kept: Vec<Arc<Device>>,
    point: PathBuf,
    terms: MountParameters,
    done: Mutex<bool>,
}

impl std::fmt::Debug for Mount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mount").field("point", &self.point).finish_non_exhaustive()
    }
}

impl Mount {
    /// Mounts and starts to serve. Blocks for some milliseconds, or longer if a dead mount has to be removed.
    /// Errors say how to fix the problem.
    pub fn start(options: MountOptions, fs: Arc<dyn FileSystem>) -> Result<Self> {
        let point = prepare(&options.point)?;
        let served = Self::serve_new(&point, mount(&point, &options)?, &options, fs);
        if served.is_err() {
            // The device is closed by now, so nothing can hang on it.
            if let Err(error) = detach(&point) {
                warn!(point = %point.display(), %error, "unmount after a failed start");
            }
        }
        served
    }

    /// Continues to serve a mount whose process has ended. Its open files must be known to `fs`. Dropping the
    /// orphan after an error ends the mount: open files then fail with ENOTCONN.
    pub fn take_over(options: &MountOptions, fs: Arc<dyn FileSystem>, mut orphan: Orphan) -> Result<Self> {
        let point = orphan.check(&options.point)?;
        let devices =
            |fds: Vec<OwnedFd>| fds.into_iter().map(Device::from_fd).map(Arc::new).collect::<Vec<_>>();
        let requests = unpack(&mut orphan.unfinished)?;
        let kept = devices(orphan.queues);
        let first = kept.first().ok_or(Kind::NoDevice)?;
        let queues = if orphan.terms.has_anchor {
            let mut queues = devices(orphan.unfinished);
            queues.extend(more_queues(first, options.threads().saturating_sub(queues.len()), options));
            queues
        } else {
            // Before this process reads any, or it would serve some of them twice.
            repeat_requests(first)?;
            kept.clone()
        };
        let mount = Self::serve(&point, orphan.terms, kept, queues, requests, options, fs)?;
        mount.relay_through(orphan.relay);
        Ok(mount)
    }

    fn serve_new(
        point: &Path,
        device: Device,
        options: &MountOptions,
        fs: Arc<dyn FileSystem>,
    ) -> Result<Self> {
        let device = Arc::new(device);
        let negotiated = init::negotiate(&device, options.kernel_checks, options.as_on)?;
        let mounted = mountinfo::top(point)?.filter(|mounted| mounted.kind == TYPE);
        let number = mounted
            .map(|mounted| mounted.device)
            .ok_or_else(|| Error::new(Kind::Internal, "the new mount is not in /proc/self/mountinfo"))?;
        let repeats = Features::from(negotiated).repeats_requests;
        let mut queues = more_queues(&device, options.threads() - usize::from(repeats), options);
        let has_anchor = !repeats && !queues.is_empty();
        let kept = if has_anchor {
            vec![device]
        } else {
            queues.insert(0, device);
            queues.clone()
        };
        if let Err(error) = raise_readahead(&number, options.readahead_kib) {
            info!(%error, "using the kernel's default readahead");
        }
        let minor = negotiated.kernel_minor;
        let flags = negotiated.flags;
        let by_helper = needs_helper();
        let terms = MountParameters { minor, flags, device: number, by_helper, has_anchor };
        Self::serve(point, terms, kept, queues, Vec::new(), options, fs)
    }

    fn serve(
        point: &Path,
        terms: MountParameters,
        kept: Vec<Arc<Device>>,
        queues: Vec<Arc<Device>>,
        unanswered: Vec<PendingRequest>,
        options: &MountOptions,
        fs: Arc<dyn FileSystem>,
    ) -> Result<Self> {
        let negotiated = terms.negotiated();
        let first = queues.first().map(Arc::clone).ok_or_else(|| Error::from(Kind::NoDevice))?;
        let threads = options.threads();
        let notifier = Arc::new(Notifier::new(first, negotiated));
        info!(
            point = %point.display(),
            protocol = negotiated.kernel_minor,
            flags = format_args!("{:#x}", negotiated.flags),
            threads,
            queues = queues.len(),
            names = notifier.keeps_names(),
            "mounted"
        );
        for (flag, lost) in [(cap::POSIX_LOCKS, "fcntl locks"), (cap::FLOCK_LOCKS, "flock")] {
            if negotiated.flags & flag == 0 {
                warn!("this kernel handles {lost} locally: they will not exclude other nodes");
            }
        }
        fs.mounted(Arc::<Notifier>::clone(&notifier));
        let session = Session::new(fs, options.gate.clone(), options.runtime.clone(), queues, negotiated);
        session.finish_for_another(unanswered);
        session.spawn(threads)?;
        Ok(Self { session, notifier, kept, point: point.to_owned(), terms, done: Mutex::new(false) })
    }

    /// What another process needs to take over, with [`Mount::queues`].
    pub fn terms(&self) -> &MountParameters {
        &self.terms
    }

    pub fn queues(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.kept.iter().map(|queue| queue.as_fd())
    }

    /// Lets the process at the other end of these sockets send the notifications that may wait, from now on.
    /// See [`super::relay`].
    pub fn relay_through(&self, sockets: Vec<OwnedFd>) {
        self.notifier.relay_through(sockets);
    }

    /// Stops serving without unmounting: another process takes over. Blocks for up to some seconds until
    /// requests in flight are answered. If the kernel will not repeat the others, it returns them for
    /// [`Orphan::unfinished`].
    pub fn leave(&self) -> Result<Vec<OwnedFd>> {
        let mut done = self.done.lock();
        let requests =
            if std::mem::replace(&mut *done, true) { Vec::new() } else { self.session.leave(DRAIN) };
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        pack(&self.session.queues, &requests).map_err(|e| Error::io(e).context("pass on unanswered requests"))
    }

    /// Returns the threads that wait for an answer. Those that have waited for a download or a lock for some seconds
    /// get EINTR, because the kernel cannot suspend a machine while any thread waits for FUSE.
    pub fn prepare_suspend(&self) -> BTreeSet<u32> {
        self.session.suspend.notify_waiters();
        self.session.inflight.threads()
    }

    /// Becomes true when the kernel will send no more requests: after [`Mount::unmount`], or because someone
    /// else unmounted it.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.session.watch()
    }

    /// Unmounts. If the mount is in use, requests in flight get some seconds to finish; then it is removed
    /// anyway, and open files fail with ENOTCONN. Blocks. Further calls do nothing. On error the session
    /// continues.
    pub fn unmount(&self) -> Result<()> {
        let mut done = self.done.lock();
        if *done || self.session.wait_over(Duration::ZERO) {
            return Ok(());
        }
        if is_mounted(&self.point, &self.terms.device)? {
            self.take_down()?;
        } else {
            warn!(point = %self.point.display(), "already unmounted, or something else is mounted over it");
        }
        if !self.session.wait_over(RELEASE_TIMEOUT) {
            // Another mount namespace or a bind mount still uses it.
            abort(&self.terms.device);
            if !self.session.wait_over(Duration::from_secs(1)) {
                warn!(point = %self.point.display(), "the mount is still in use; it ends with this process");
                self.session.finish();
            }
        }
        *done = true;
        info!(point = %self.point.display(), "unmounted");
        Ok(())
    }

    fn take_down(&self) -> Result<()> {
        let busy = if self.terms.by_helper {
            fusermount::unmount(&self.point, false).is_err()
        } else {
            match rustix::mount::unmount(&self.point, UnmountFlags::NOFOLLOW) {
                Ok(()) | Err(Errno::INVAL | Errno::NOENT) => false,
                Err(Errno::BUSY) => true,
                Err(e) => {
                    return Err(Error::io(e.into()).context(format!("unmount {}", self.point.display())));
                }
            }
        };
        if !busy {
            return Ok(());
        }
        if !self.session.inflight.wait_idle(DRAIN) {
            self.session.inflight.interrupt_all();
            self.session.inflight.wait_idle(DRAIN_INTERRUPTED);
        }
        if self.terms.by_helper {
            fusermount::unmount(&self.point, true)?;
            abort(&self.terms.device);
            return Ok(());
        }
        // FORCE aborts the connection, so that open files can't keep it alive for ever.
        let flags = UnmountFlags::NOFOLLOW | UnmountFlags::FORCE | UnmountFlags::DETACH;
        match rustix::mount::unmount(&self.point, flags) {
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
            Err(e) => Err(Error::io(e.into()).context(format!("unmount {}", self.point.display()))),
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            warn!(point = %self.point.display(), %error, "unmount");
        }
    }
}

/// How this process can mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountMethod {
    /// mount(2), as root.
    Direct,
    Fusermount,
}

/// Checks that this process can mount. Errors say how to fix the problem.
pub fn mount_method() -> Result<MountMethod> {
    Device::open(Path::new("/dev/fuse"))?;
    if needs_helper() {
        fusermount::check().map(|()| MountMethod::Fusermount)
    } else {
        Ok(MountMethod::Direct)
    }
}

fn needs_helper() -> bool {
    !rustix::process::geteuid().is_root()
}

/// Asks the kernel what it can do, by mounting at an empty directory for a moment.
pub fn probe(options: &MountOptions) -> Result<Features> {
    let device = mount(&options.point, options)?;
    let negotiated = init::negotiate(&device, false, options.as_on);
    drop(device);
    detach(&options.point)?;
    negotiated.map(Features::from)
}

/// Fewer than `count` if this user cannot open the device. Then threads share a queue.
fn more_queues(device: &Device, count: usize, options: &MountOptions) -> Vec<Arc<Device>> {
    let another = |_| {
        device.another(&options.device).inspect_err(|error| info!(%error, "threads share request queues"))
    };
    (0..count).map(another).map_while(Result::ok).map(Arc::new).collect()
}

fn mount(point: &Path, options: &MountOptions) -> Result<Device> {
    if needs_helper() {
        return mount_by_helper(point, options);
    }
    let device = Device::open(&options.device)?;
    let uid = rustix::process::getuid().as_raw();
    let gid = rustix::process::getgid().as_raw();
    let mut data = format!(
        "fd={},rootmode=40000,user_id={uid},group_id={gid},max_read={FUSE_IO_MAX}",
        device.as_fd().as_raw_fd()
    );
    if options.kernel_checks {
        data.push_str(",default_permissions");
    }
    if options.allow_other {
        data.push_str(",allow_other");
    }
    let data = CString::new(data).map_err(|_| Error::from(Kind::Invalid))?;
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    if options.read_only {
        flags |= MountFlags::RDONLY;
    }
    match rustix::mount::mount(options.fsname.as_str(), point, TYPE, flags, data.as_c_str()) {
        Ok(()) => Ok(device),
        Err(e @ (Errno::PERM | Errno::ACCESS)) => Err(Error::new(
            Kind::NotPermitted,
            "no permission to mount: this needs CAP_SYS_ADMIN (in a container `--cap-add SYS_ADMIN`, and \
             AppArmor must allow mount), or a user other than root with fusermount3 installed",
        )
        .with_source(std::io::Error::from(e))),
        Err(e @ Errno::NODEV) => {
            Err(Error::new(Kind::NoDevice, "this kernel has no FUSE: run `modprobe fuse`")
                .with_source(std::io::Error::from(e)))
        }
        Err(e) => Err(Error::io(e.into()).context(format!("mount at {}", point.display()))),
    }
}

fn mount_by_helper(point: &Path, options: &MountOptions) -> Result<Device> {
    if !options.device.exists() {
        // This error is clearer than the helper's.
        Device::open(&options.device)?;
    }
    if options.fsname.contains(',') {
        return Err(Error::new(Kind::Invalid, "the file system name contains a comma"));
    }
    let mut text = format!("fsname={},subtype=hfcache,nosuid,nodev,max_read={FUSE_IO_MAX}", options.fsname);
    if options.kernel_checks {
        text.push_str(",default_permissions");
    }
    if options.read_only {
        text.push_str(",ro");
    }
    if options.allow_other {
        if fusermount::user_allow_other() {
            match fusermount::mount(point, &format!("{text},allow_other")) {
                Ok(device) => return Ok(device),
                Err(error) => warn!(%error, "cannot mount for all users; trying for this one only"),
            }
        } else {
            warn!("only this user can use the mount: `user_allow_other` is not in /etc/fuse.conf");
        }
    }
    fusermount::mount(point, &text)
}

fn raise_readahead(device: &str, kib: u32) -> Result<()> {
    let path = format!("/sys/class/bdi/{device}/read_ahead_kb");
    std::fs::write(&path, kib.to_string()).map_err(|e| Error::io(e).context(format!("write {path}")))
}
