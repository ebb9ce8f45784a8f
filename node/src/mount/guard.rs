//! A helper process that keeps the mount of a node while no other process serves it: when the node is killed
//! (SIGKILL, out of memory) or restarted. Programs that use the mount wait meanwhile. If no new process takes
//! over in time, the helper unmounts. Otherwise, a dead mount would remain: every access to it fails with
//! ENOTCONN, even `mkdir -p` of the mount point in a start script.
//!
//! ```text
//! node       starts the guard, mounts, sends the descriptors of /dev/fuse through a socket, and keeps that open
//! guard      reads end-of-file when the node ends, and waits at DATA/mount.sock
//! next node  connects, receives the descriptors, and keeps this socket open
//! ```
//!
//! A node that finds the guard of another program starts its own, and gives it the descriptors. The new guard ends
//! the old one once it has them, so there is no moment in which only the node has the mount.
//!
//! The guard also sends notifications for the node, because they may wait for long ([`relay`]).
//!
//! On kernels that cannot repeat unanswered requests, a node that leaves also gives those to the guard.
//!
//! In a container, the guard would end with the node. There, a [keeper](super::keeper) in another container
//! starts it.
//!
//! A node that starts while the guard removes a dead mount cleans up, too. So both take a lock, and the guard
//! only removes the mount that it was started for.

use crate::data::DataDir;
use crate::data::config::MountConfig;
use crate::process::{self, ProgramFile};
use crate::socket::descriptors::{MESSAGE_MAX, read, send};
use crate::socket::short_path;
use anyhow::{Context, Result, bail};
use clap::Args;
use hfcache_fuse::kernel::mount_point::{self, is_mounted};
use hfcache_fuse::kernel::{Mount, MountParameters, Orphan, relay};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{RecvFlags, recv};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub(crate) const TAKE_OVER_SECONDS: u64 = 30;
/// How long to wait for the kernel to notice that the node is gone.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often to look whether a kept mount is still there. That reads the list of all mounts of the machine.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long threads may take to notice that the node is gone.
const THREAD_TIMEOUT: Duration = Duration::from_millis(200);
/// How often to check whether the process is stuck.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Names the socket of a keeper, if the node has one.
pub const KEEPER_VARIABLE: &str = "HFCACHE_KEEPER";
/// The name of the guard's socket in the data directory.
const SOCKET: &str = "mount.sock";
/// Tells the guard to let the mount go.
const RELEASE: u8 = b'x';
/// Comes with the descriptors for [`Orphan::unfinished`], which replace those that the guard has.
const UNFINISHED: u8 = b'u';
const STAND_IN: &str = " stand-in";

/// What a guard keeps, besides the descriptors.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct GuardState {
    terms: MountParameters,
    /// Options of the mount that cannot change while it is mounted.
    options: String,
    /// How long ago the last process has ended.
    #[serde(default)]
    ended_ms: u64,
    /// How many descriptors are sockets for notifications; they follow those of `/dev/fuse`.
    #[serde(default)]
    relay: usize,
    /// How many descriptors before those are for [`Orphan::unfinished`].
    #[serde(default)]
    unfinished: usize,
    /// The file that the guard runs. Those of earlier releases drop this.
    #[serde(default)]
    program: Option<ProgramFile>,
    /// The process of the guard that this one replaces.
    #[serde(default)]
    predecessor: Option<i32>,
}

impl GuardState {
    fn new(terms: &MountParameters, options: String) -> Self {
        let (terms, program) = (terms.clone(), process::program());
        Self { terms, options, ended_ms: 0, relay: 0, unfinished: 0, program, predecessor: None }
    }
}

/// The node's connection to its guard. Dropped after unmounting.
#[derive(Debug)]
pub struct Guard {
    socket: Option<UnixStream>,
    /// `None` if an earlier process has started it.
    child: Option<Child>,
}

impl Guard {
    /// Starts a guard for the mount that follows: this process may be killed as soon as it has mounted.
    pub fn start(data: &DataDir, config: &MountConfig) -> Result<Self> {
        Self::start_at(data, &mount_point::prepare(&config.point)?)
    }

    fn start_at(data: &DataDir, point: &Path) -> Result<Self> {
        if let Some(guard) = Self::of_keeper()? {
            return Ok(guard);
        }
        let (ours, theirs) = UnixStream::pair().context("create a socket")?;
        // Does not keep the node's output open.
        let child =
            command(data, point, theirs).stderr(Stdio::null()).spawn().context("start the mount guard")?;
        Ok(Self { socket: Some(ours), child: Some(child) })
    }

    /// Connects to the keeper as the guard; `None` if this node has no keeper.
    pub fn of_keeper() -> Result<Option<Self>> {
        let Some(path) = std::env::var_os(KEEPER_VARIABLE) else { return Ok(None) };
        let socket = UnixStream::connect(path).context("connect to the keeper of the mount")?;
        Ok(Some(Self { socket: Some(socket), child: None }))
    }

    pub fn has_ended(&self) -> bool {
        // A guard sends nothing but the mount.
        let peek = |socket| recv(socket, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        self.socket.as_ref().is_none_or(|socket| !matches!(peek(socket), Err(Errno::AGAIN | Errno::INTR)))
    }

    /// The process, if it still runs and this one can see it.
    fn process(&self) -> Option<Pid> {
        let pid = match &self.child {
            Some(child) => Pid::from_child(child),
            None => socket_peercred(self.socket.as_ref()?).ok()?.pid,
        };
        (!self.has_ended()).then_some(pid)
    }

    /// Passes the mount to the guard, with its [`options`].
    pub fn keep(&self, mount: &Mount, options: String) -> Result<()> {
        let socket = self.socket.as_ref().context("the guard has ended")?;
        let mut kept = GuardState::new(mount.terms(), options);
        if kept.terms.can_be_taken_over() {
            let (to_guard, of_guard) = relay::sockets()?;
            pass(socket, &mut kept, mount.queues(), &of_guard)?;
            mount.relay_through(to_guard);
        } else {
            pass(socket, &mut kept, std::iter::empty(), &[])?;
        }
        Ok(())
    }

    /// Makes the guard keep these for the next process, instead of earlier ones.
    pub fn keep_unfinished(&self, unfinished: &[OwnedFd]) -> Result<()> {
        let socket = self.socket.as_ref().context("the guard has ended")?;
        send(socket, &[UNFINISHED], &unfinished.iter().map(AsFd::as_fd).collect::<Vec<_>>())
    }

    /// Makes the guard of an earlier process remove its mount.
    pub fn let_go(mut self) {
        if let Some(mut socket) = self.socket.take() {
            // If it is gone, so is the mount.
            let _ = socket.write_all(&[RELEASE]);
            let _ = socket.read(&mut [0]);
        }
    }
}

pub fn has_keeper() -> bool {
    std::env::var_os(KEEPER_VARIABLE).is_some()
}

/// Starts a guard for the node at the other end of a socket.
pub(super) fn command(data: &DataDir, point: &Path, node: UnixStream) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("hfcache").args(["guard", "--point"]).arg(point).arg("--data").arg(data.path());
    // Not stopped by Ctrl-C.
    command.process_group(0).stdin(Stdio::from(OwnedFd::from(node))).stdout(Stdio::null());
    command
}

impl Drop for Guard {
    fn drop(&mut self) {
        // This makes the guard exit, because nothing is mounted any more. If the mount is left to the next
        // process, so is the guard.
        drop(self.socket.take());
    }
}

impl Guard {
    /// Waits until the guard has ended, after unmounting.
    pub fn end(mut self) {
        drop(self.socket.take());
        if let Some(mut child) = self.child.take()
            && let Err(e) = child.wait()
        {
            tracing::debug!(error = %e, "wait for the mount guard");
        }
    }
}

/// The mount of the last process, as this one has found it.
#[derive(Debug)]
pub struct FoundMount {
    pub orphan: Orphan,
    pub guard: Guard,
    pub options: String,
    pub ended: Duration,
    /// Whether this process continues the session of the last one, too.
    pub has_session: bool,
    /// Whether the guard runs the same program as this process.
    pub has_own_guard: bool,
}

impl FoundMount {
    /// Whether it has never shown any files.
    pub fn is_stand_in(&self) -> bool {
        self.options.ends_with(STAND_IN)
    }

    /// Gives the mount to a new guard, unless the one that has it runs this program and knows these options.
    pub fn renew_guard(&mut self, data: &DataDir, point: &Path, options: String) -> Result<()> {
        // A keeper is upgraded by itself.
        if self.has_own_guard && self.options == options || has_keeper() {
            return Ok(());
        }
        let new = Guard::start_at(data, &mount_point::resolve(point)?)?;
        let old = self.guard.process();
        let Orphan { terms, queues, unfinished, .. } = &self.orphan;
        let mut kept = GuardState {
            unfinished: unfinished.len(),
            predecessor: old.map(|old| old.as_raw_nonzero().get()),
            ..GuardState::new(terms, options.clone())
        };
        let (to_guard, of_guard) = relay::sockets()?;
        let socket = new.socket.as_ref().context("the guard has ended")?;
        pass(socket, &mut kept, queues.iter().chain(unfinished).map(AsFd::as_fd), &of_guard)?;
        let start = Instant::now();
        while !self.guard.has_ended() && start.elapsed() < TIMEOUT {
            if new.has_ended() {
                bail!("the new guard has ended");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if let Some(old) = old {
            // It may be a child of this process, and may have to wait for an answer from the mount before it ends.
            let _zombie = std::thread::Builder::new().spawn(move || waitpid(Some(old), WaitOptions::empty()));
        }
        (self.guard, self.orphan.relay, self.options, self.has_own_guard) = (new, to_guard, options, true);
        Ok(())
    }

    /// Lets it go if the configuration has changed in a way that needs a new mount.
    pub fn if_same(self, config: &MountConfig) -> Option<Self> {
        if [options(config), stand_in_options(config)].contains(&self.options) {
            return Some(self);
        }
        tracing::info!("the configuration of the mount has changed; open files fail");
        self.let_go();
        None
    }

    /// Removes the mount. Programs that use it get errors.
    pub fn let_go(self) {
        // The kernel notices once nobody has these any more.
        drop(self.orphan);
        self.guard.let_go();
    }
}

/// The options that cannot change while it is mounted.
pub fn options(config: &MountConfig) -> String {
    let MountConfig { point, subdir, read_only, allow_other, .. } = config;
    format!("{point:?} {subdir:?} {read_only} {allow_other} {:?}", config.squash)
}

/// The [`options`] of a stand-in. They differ, so that earlier releases do not continue with it.
pub fn stand_in_options(config: &MountConfig) -> String {
    options(config) + STAND_IN
}

/// Takes over the mount of the last process, if a guard has kept it.
pub fn find(data: &DataDir) -> Option<FoundMount> {
    let (_dir, path) = short_path(data.path(), SOCKET).ok()?;
    let socket = UnixStream::connect(path).ok()?;
    match receive(&socket) {
        Ok(Some(Received {
            kept: GuardState { terms, options, ended_ms, program, .. },
            queues,
            unfinished,
            relay,
        })) => {
            let guard = Guard { socket: Some(socket), child: None };
            let ended = Duration::from_millis(ended_ms);
            let orphan = Orphan { terms, queues, relay, unfinished };
            let has_own_guard = program.is_some() && program == process::program();
            Some(FoundMount { orphan, guard, options, ended, has_session: true, has_own_guard })
        }
        Ok(None) => None,
        Err(e) => {
            tracing::warn!(error = format!("{e:#}"), "cannot continue with the mount of the last process");
            Guard { socket: Some(socket), child: None }.let_go();
            None
        }
    }
}

/// A mount that another process has passed on.
struct Received {
    kept: GuardState,
    /// Descriptors of `/dev/fuse`.
    queues: Vec<OwnedFd>,
    unfinished: Vec<OwnedFd>,
    /// Sockets for notifications.
    relay: Vec<OwnedFd>,
}

/// Passes a mount to another process, with sockets for notifications.
fn pass<'a>(
    socket: &UnixStream,
    kept: &mut GuardState,
    queues: impl Iterator<Item = BorrowedFd<'a>>,
    relay: &'a [OwnedFd],
) -> Result<()> {
    kept.relay = relay.len();
    let descriptors: Vec<_> = queues.chain(relay.iter().map(AsFd::as_fd)).collect();
    send(socket, &serde_json::to_vec(&kept)?, &descriptors)
}

/// Receives what [`pass`] has sent. `None` if the other side has closed the socket.
fn receive(socket: &UnixStream) -> Result<Option<Received>> {
    let mut text = [0; MESSAGE_MAX];
    let (len, mut queues) = read(socket, &mut text)?;
    if len == 0 {
        return Ok(None);
    }
    let kept: GuardState = serde_json::from_slice(&text[..len])?;
    let mut last = |count| queues.len().checked_sub(count).map(|at| queues.split_off(at));
    let (relay, unfinished) =
        last(kept.relay).zip(last(kept.unfinished)).context("descriptors are missing")?;
    Ok(Some(Received { kept, queues, unfinished, relay }))
}

fn lock_file(data: &DataDir) -> PathBuf {
    data.path().join("mount.lock")
}

/// Makes sure that only one node or guard changes the mount at a time.
pub fn lock(data: &DataDir) -> Result<File> {
    let path = lock_file(data);
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    file.lock().with_context(|| format!("lock {}", path.display()))?;
    Ok(file)
}

/// The arguments of a guard process.
#[derive(Debug, Args)]
pub struct Watch {
    /// Data directory of the node
    #[arg(long)]
    data: PathBuf,
    /// Mount point
    #[arg(long)]
    point: PathBuf,
    /// How long to keep the mount for the next process
    #[arg(long, default_value_t = TAKE_OVER_SECONDS)]
    seconds: u64,
}

impl Watch {
    /// Runs in the guard process: waits until the node ends, then keeps its mount for the next one, or
    /// removes it.
    pub fn run(self) -> Result<u8> {
        // A different name, because it must survive `pkill -9 hfcache`.
        let _ = rustix::thread::set_name(c"hf-mount-guard");
        process::ignore_hangups();
        let data = DataDir::new(self.data);
        let mut node = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
        let Some(Received { mut kept, queues, mut unfinished, relay }) =
            receive(&node).context("receive the mount")?
        else {
            return remove_new(&data, &self.point);
        };
        let mut relaying = relay_through(relay, &queues)?;
        let (_dir, path) = short_path(data.path(), SOCKET)?;
        if let Some(old) = kept.predecessor.take().and_then(Pid::from_raw) {
            // In any other way, it would take the socket and the mount with it.
            let _gone = kill_process(old, Signal::KILL);
        }
        let _old = std::fs::remove_file(&path);
        let next = UnixListener::bind(&path).context("listen for the next process")?;
        next.set_nonblocking(true)?;
        let device = kept.terms.device().to_owned();
        while !is_let_go(&node, &mut unfinished, || mount_point::end(&self.point, &device))
            && !queues.is_empty()
            && is_mounted(&self.point, &device)?
        {
            let ended = Instant::now();
            let is_needed = || Ok(path.exists() && is_mounted(&self.point, &device)?);
            let Some(successor) = wait_for_next(&next, Duration::from_secs(self.seconds), is_needed)? else {
                break;
            };
            kept.ended_ms = ended.elapsed().as_millis() as u64;
            let (to_guard, of_guard) = relay::sockets()?;
            relaying.extend(relay_through(of_guard, &queues)?);
            kept.unfinished = unfinished.len();
            // If it is gone already, another one may follow.
            let _ = pass(&successor, &mut kept, queues.iter().chain(&unfinished).map(AsFd::as_fd), &to_guard);
            node = successor;
        }
        // Who connects now is refused.
        let _gone = std::fs::remove_file(&path);
        drop((next, queues, unfinished));
        remove_dead(&data, &self.point, &device, &relaying)
    }
}

/// Sends the notifications that arrive at these sockets.
fn relay_through(sockets: Vec<OwnedFd>, queues: &[OwnedFd]) -> Result<Vec<JoinHandle<()>>> {
    let start = |(socket, queue): (OwnedFd, &OwnedFd)| {
        let queue = queue.try_clone()?;
        std::thread::Builder::new().name("relay".to_owned()).spawn(move || relay::serve(&socket, queue))
    };
    let started: std::io::Result<_> = sockets.into_iter().zip(queues.iter().cycle()).map(start).collect();
    started.context("start a thread for notifications")
}

/// Waits until the process has ended. Returns whether it does not want the mount to be kept.
///
/// A process that is killed may never end: if one of its threads uses the mount itself, as the watchdog does,
/// or sends a notification without a relay, it waits for an answer that this process no longer gives. Then
/// `end` has to end the mount.
fn is_let_go(
    node: &UnixStream,
    unfinished: &mut Vec<OwnedFd>,
    end: impl Fn() -> hfcache_base::Result<()>,
) -> bool {
    let process = socket_peercred(node).map(|peer| peer.pid.as_raw_nonzero().get());
    let _ = node.set_read_timeout(Some(PROCESS_POLL_INTERVAL));
    let mut said = [0];
    let mut was_stuck = false;
    loop {
        match read(node, &mut said) {
            Ok((0, _)) => return false,
            Ok((_, descriptors)) if said[0] == UNFINISHED => *unfinished = descriptors,
            Ok(_) => return said[0] == RELEASE,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) if e.kind() == ErrorKind::WouldBlock => {
                let is_stuck = process.is_ok_and(is_stuck);
                if is_stuck && was_stuck {
                    // The next attempt follows.
                    let _ = end();
                }
                was_stuck = is_stuck;
            }
            Err(_) => return false,
        }
    }
}

/// Whether a process has ended, except for a thread that the kernel does not let go.
fn is_stuck(process: i32) -> bool {
    let state = |path: PathBuf| {
        let stat = std::fs::read_to_string(path).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next())
    };
    let process = PathBuf::from(format!("/proc/{process}"));
    if state(process.join("stat")) != Some('Z') {
        return false;
    }
    let mut threads = std::fs::read_dir(process.join("task")).into_iter().flatten().flatten();
    threads.any(|thread| state(thread.path().join("stat")) == Some('D'))
}

/// Waits for the next process. `None` if none came in time, or the mount or the data directory is gone.
fn wait_for_next(
    next: &UnixListener,
    timeout: Duration,
    is_needed: impl Fn() -> Result<bool>,
) -> Result<Option<UnixStream>> {
    // Rounds are counted, because the clock also runs while the machine stands still.
    for _ in 0..timeout.as_millis() / MOUNT_POLL_INTERVAL.as_millis() {
        if !is_needed()? {
            break;
        }
        match next.accept() {
            Ok((successor, _)) => {
                successor.set_nonblocking(false)?;
                return Ok(Some(successor));
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                // After a signal, the loop just goes on.
                let _ = poll(&mut [PollFd::new(next, PollFlags::IN)], Some(&MOUNT_POLL_INTERVAL.try_into()?));
            }
            Err(e) => return Err(e).context("wait for the next process"),
        }
    }
    Ok(None)
}

/// Removes the mount of a node that was killed before it could pass it on.
fn remove_new(data: &DataDir, point: &Path) -> Result<u8> {
    let _one = lock(data)?;
    if mount_point::is_dead(point) {
        mount_point::detach(point)?;
    }
    Ok(0)
}

/// Removes a mount that nobody serves.
fn remove_dead(data: &DataDir, point: &Path, device: &str, relaying: &[JoinHandle<()>]) -> Result<u8> {
    let start = Instant::now();
    loop {
        // If the data directory is gone, no node can start, so there is nobody to lock out.
        let held = File::open(lock_file(data)).ok();
        held.as_ref().map_or(Ok(()), File::lock)?;
        if !is_mounted(point, device)? {
            return Ok(0);
        }
        if relaying.iter().any(|thread| !thread.is_finished()) {
            if start.elapsed() > THREAD_TIMEOUT {
                // It waits for a program that waits for the mount, and keeps that alive.
                mount_point::end(point, device)?;
            }
        } else if mount_point::is_dead(point) {
            mount_point::detach(point)?;
            return Ok(0);
        }
        drop(held);
        if start.elapsed() > TIMEOUT {
            bail!("{} is still being served", point.display());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
