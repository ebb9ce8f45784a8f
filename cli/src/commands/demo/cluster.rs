//! Starts and stops the nodes of the demo.

use anyhow::{Context, Result, anyhow, bail};
use hfcache_fuse::kernel::mount_point::detach;
use hfcache_fuse::kernel::mountinfo::{MountEntry, mounts};
use hfcache_node::admin::client;
use hfcache_node::data::DataDir;
use hfcache_node::handlers::diagnose::status::GetStatus;
use hfcache_node::health::report::Status;
use hfcache_node::process::TOKEN_VARIABLE;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

pub(super) const NODES: usize = 3;
/// How often to check a condition while waiting for it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a node to stop before killing it.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const LOG_TAIL: usize = 12;

pub(super) struct Cluster {
    dir: PathBuf,
    program: PathBuf,
    keep: bool,
    listen: Vec<SocketAddr>,
    http: Vec<SocketAddr>,
    state: Mutex<State>,
    /// Set after a signal. The thread that handles it cleans up and exits the process.
    pub(super) interrupted: AtomicBool,
}

#[derive(Default)]
struct State {
    nodes: [Option<Child>; NODES],
    /// Set when the nodes were cleaned up or left to the user: no more are started or stopped.
    over: bool,
}

impl Cluster {
    pub(super) fn new(dir: PathBuf, keep: bool) -> Result<Self> {
        let program = std::env::current_exe().context("find this program")?;
        let (listen, http) = free_ports(NODES)?;
        Ok(Self {
            dir,
            program,
            keep,
            listen,
            http,
            state: Mutex::default(),
            interrupted: AtomicBool::new(false),
        })
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    fn home(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node{}", node + 1))
    }

    pub(super) fn data(&self, node: usize) -> DataDir {
        DataDir::new(self.home(node).join("data"))
    }

    pub(super) fn mount(&self, node: usize) -> PathBuf {
        self.home(node).join("mount")
    }

    /// The cache directory for Hugging Face clients.
    pub(super) fn hub(&self, node: usize) -> PathBuf {
        self.mount(node).join("hub")
    }

    fn log(&self, node: usize) -> PathBuf {
        self.home(node).join("log")
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.state.lock().nodes.iter().flatten().map(Child::id).collect()
    }

    /// A program on a node, after the one line that every job starts with.
    pub(super) fn job(&self, node: usize, program: &str) -> Command {
        let mut job = Command::new("sh");
        job.args(["-c", r#"eval "$("$1" env --mount "$2")" || exit 1; shift 2; exec "$@""#, "job"]);
        job.arg(&self.program).arg(self.mount(node)).arg(program);
        // Python imports from its working directory.
        job.current_dir(&self.dir)
            .env("HF_HOME", self.dir.join("hf"))
            .env_remove("HF_HUB_OFFLINE")
            .stdin(Stdio::null());
        job
    }

    /// `is_complete` says that the cache has all files of its commits.
    pub(super) fn import(&self, node: usize, from: &Path, is_complete: bool) -> Result<()> {
        let from = from.to_string_lossy();
        let hub = self.hub(node);
        let hub = hub.to_string_lossy();
        let args = ["import", &from, "--cache", &hub].into_iter().chain(is_complete.then_some("--complete"));
        self.command(&args.collect::<Vec<_>>(), None).map(drop)
    }

    /// Runs an hfcache command and returns its output.
    fn command(&self, args: &[&str], token: Option<&str>) -> Result<String> {
        let mut command = Command::new(&self.program);
        command.args(args).envs(token.map(|token| (TOKEN_VARIABLE, token)));
        let out = command.stdin(Stdio::null()).output().context("run hfcache")?;
        if !out.status.success() {
            bail!("`hfcache {}`: {}", args[..2].join(" "), String::from_utf8_lossy(&out.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&out.stdout).trim().to_owned())
    }

    fn make(&self, node: usize, verb: &str, token: Option<&str>) -> Result<()> {
        let data = self.data(node);
        let mount = self.mount(node);
        fs::create_dir_all(&mount).with_context(|| format!("create {}", mount.display()))?;
        let listen = self.listen[node].to_string();
        let http = self.http[node].to_string();
        let name = format!("node{}", node + 1);
        let data = data.path().to_string_lossy();
        let mount = mount.to_string_lossy();
        let mut args = vec!["node", verb];
        args.extend(["--data", &data, "--mount", &mount, "--listen", &listen, "--http", &http]);
        args.extend(["--name", &name, "--no-run"]);
        self.command(&args, token).map(drop)
    }

    pub(super) fn init(&self) -> Result<()> {
        self.make(0, "init", None)
    }

    pub(super) fn join(&self, node: usize, token: &str) -> Result<()> {
        self.make(node, "join", Some(token))
    }

    pub(super) fn token(&self) -> Result<String> {
        let data = self.data(0);
        self.command(&["token", "create", "--data", &data.path().to_string_lossy(), "--uses", "2"], None)
    }

    /// Starts a node and waits until its mount is ready.
    pub(super) fn start(&self, node: usize, timeout: Duration) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log(node))
            .with_context(|| format!("open {}", self.log(node).display()))?;
        let mut command = Command::new(&self.program);
        command.args(["node", "run", "--data"]).arg(self.data(node).path());
        if !self.keep {
            command.arg("--with-parent");
        }
        // A separate process group, so that Ctrl-C only reaches the demo, which stops the nodes in order.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        {
            let mut state = self.state.lock();
            if state.over {
                bail!("the demo was stopped");
            }
            state.nodes[node] = Some(command.spawn().context("start a node")?);
        }
        self.wait(timeout, &format!("node {} to be ready", node + 1), || {
            self.still_runs(node)?;
            Ok(self.status(node).is_ok_and(|s| s.mount.ready).then_some(()))
        })
    }

    fn still_runs(&self, node: usize) -> Result<()> {
        let mut state = self.state.lock();
        let Some(child) = &mut state.nodes[node] else { bail!("node {} was stopped", node + 1) };
        match child.try_wait()? {
            Some(status) => bail!("node {} exited with {status}", node + 1),
            None => Ok(()),
        }
    }

    fn status(&self, node: usize) -> Result<Status> {
        client::parse(client::ask(&self.data(node), GetStatus::default(), Duration::from_secs(5), |_| ())?)
    }

    /// Waits until node 1 reports a healthy cluster with this many members.
    pub(super) fn wait_healthy(&self, members: usize, timeout: Duration) -> Result<Status> {
        let mut last = String::new();
        self.wait(timeout, "a healthy cluster", || match self.status(0) {
            Ok(status) if status.healthy && status.nodes.len() == members => Ok(Some(status)),
            Ok(status) => {
                last = status.problems.join("; ");
                Ok(None)
            }
            Err(e) => {
                last = format!("{e:#}");
                Ok(None)
            }
        })
        .map_err(|e| if last.is_empty() { e } else { e.context(last.clone()) })
    }

    fn wait<T>(
        &self,
        timeout: Duration,
        what: &str,
        mut look: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        let start = Instant::now();
        loop {
            if let Some(found) = look()? {
                return Ok(found);
            }
            if start.elapsed() > timeout {
                return Err(anyhow!("timed out after {} s waiting for {what}", timeout.as_secs()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGKILL.
    pub(super) fn kill(&self, node: usize) -> Result<()> {
        let Some(mut child) = self.state.lock().nodes[node].take() else {
            bail!("node {} is not running", node + 1)
        };
        child.kill().context("kill a node")?;
        child.wait().context("wait for a killed node")?;
        Ok(())
    }

    /// The last lines of every node's log.
    pub(super) fn log_tails(&self) -> Vec<(usize, String)> {
        let tail = |node: usize| {
            let text = fs::read_to_string(self.log(node)).ok()?;
            let lines: Vec<&str> = text.lines().collect();
            Some((node + 1, lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n")))
        };
        (0..NODES).filter_map(tail).collect()
    }

    /// Leaves the nodes to the user.
    pub(super) fn release(&self) {
        self.state.lock().over = true;
    }

    /// Stops the nodes, killing those that do not exit in time, then unmounts and deletes everything.
    pub(super) fn clean_up(&self) -> Result<()> {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.over, true) {
            return Ok(());
        }
        for child in state.nodes.iter().flatten() {
            let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
            // Fails if the node has just exited. Its PID cannot be reused before the wait below.
            let _ = pid.map(|pid| kill_process(pid, Signal::TERM));
        }
        let start = Instant::now();
        for child in state.nodes.iter_mut().flatten() {
            while child.try_wait()?.is_none() {
                if start.elapsed() > STOP_TIMEOUT {
                    child.kill()?;
                    child.wait()?;
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        for mount in self.mounts()?.iter().rev() {
            // The guard of a killed node may have done it first.
            if let Err(e) = detach(&mount.point)
                && self.mounts()?.contains(mount)
            {
                return Err(e.into());
            }
        }
        // Never delete inside a mount: that would delete the stored files.
        if let Some(mount) = self.mounts()?.first() {
            bail!("{} is still mounted; unmount it and remove {}", mount.point.display(), self.dir.display());
        }
        fs::remove_dir_all(&self.dir).with_context(|| format!("remove {}", self.dir.display()))
    }

    /// The mounts in the directory of the demo.
    fn mounts(&self) -> Result<Vec<MountEntry>> {
        Ok(mounts()?.into_iter().filter(|m| m.point.starts_with(&self.dir)).collect())
    }
}

/// Finds free loopback ports: two in a row for each node, and one for its Hub endpoint. Another program may
/// take one before the node does; then the node reports an error.
fn free_ports(nodes: usize) -> Result<(Vec<SocketAddr>, Vec<SocketAddr>)> {
    let mut taken = BTreeSet::new();
    let mut find = |span: u16| -> Result<SocketAddr> {
        for _ in 0..1_000 {
            let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("find a free port")?;
            let port = probe.local_addr()?.port();
            let ports = port..=port.saturating_add(span);
            let free = ports.clone().all(|p| {
                !taken.contains(&p) && p < u16::MAX && UdpSocket::bind((Ipv4Addr::LOCALHOST, p)).is_ok()
            });
            if free {
                taken.extend(ports);
                return Ok((Ipv4Addr::LOCALHOST, port).into());
            }
        }
        bail!("no free ports on 127.0.0.1")
    };
    let listen = (0..nodes).map(|_| find(1)).collect::<Result<_>>()?;
    let http = (0..nodes).map(|_| find(0)).collect::<Result<_>>()?;
    Ok((listen, http))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_do_not_collide() {
        let (listen, http) = free_ports(3).unwrap();
        let mut all: Vec<u16> = listen.iter().flat_map(|a| [a.port(), a.port() + 1]).collect();
        all.extend(http.iter().map(SocketAddr::port));
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!((all.len(), count), (9, 9));
    }
}
