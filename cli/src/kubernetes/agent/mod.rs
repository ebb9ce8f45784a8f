//! The first process of a container with a node. It restarts the node at once, because the kubelet would wait
//! for longer than a session lasts. In a rollout, the new pod starts first and asks the old one to make way,
//! so that pulling an image costs no time.

mod drains;
mod duties;
mod members;
mod rollout;
mod secrets;
mod setup;
mod warmups;

use super::api::Api;
use super::local::LocalNode;
use super::{in_container, probe, stopped};
use anyhow::{Context, Result, bail};
use clap::Args;
use hfcache_node::data::DataDir;
use hfcache_node::log::LogOptions;
use hfcache_node::mount::guard::KEEPER_VARIABLE;
use hfcache_node::mount::keeper;
use rollout::Rollout;
use rustix::process::{Pid, Signal, kill_process};
use setup::{SETTINGS_VARIABLE, Setup};
use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an agent that has made way lets the other one go first.
const STEP_BACK: Duration = Duration::from_secs(2);
/// How many failures in a row end the container. Kubernetes then shows that, and an older pod takes over
/// again.
const FAILURES_MAX: u32 = 5;
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// A node that has run for this long has not failed in a row.
const STEADY: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct Agent {
    #[command(flatten)]
    setup: Setup,
    /// YAML file that says which namespaces may use what
    #[arg(long, value_name = "FILE")]
    rules: PathBuf,
    /// Restart the node even if the cluster cannot spare it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    log: LogOptions,
}

/// The right to run the node of this machine.
struct NodeLock {
    _lock: File,
    /// Whoever connects wants it.
    successors: UnixListener,
}

impl Agent {
    pub fn run(self) -> Result<u8> {
        in_container(&self.log, self.serve())
    }

    async fn serve(&self) -> Result<()> {
        // A pod with wrong settings must not stop one that works.
        self.setup.config(None)?;
        let api = Api::of_this_pod()?;
        let mut stopped = pin!(stopped()?);
        let mut is_new = true;
        self.setup.check_disks(&api).await?;
        let rollout = Rollout {
            api: api.clone(),
            node: LocalNode::beside(DataDir::new(&self.setup.data)),
            machine: self.setup.name.clone(),
            mount: self.setup.mount.clone(),
            waits_for_cluster: !self.setup.light && !self.force,
        };
        let mut handover = tokio::select! {
            handover = rollout.wait_for_turn() => handover,
            () = &mut stopped => return Ok(()),
        };
        probe::report(Some("the node is starting"));
        loop {
            let turn = tokio::select! {
                turn = self.take_turn(std::mem::take(&mut is_new)) => turn?,
                () = &mut stopped => return Ok(()),
            };
            let mut startup = JoinSet::new();
            startup.spawn(rollout.clone().finish(handover.take()));
            let mut node = None;
            let is_stopped = tokio::select! {
                failed = self.keep_running(&api, &mut node) => return failed,
                _ = turn.successors.accept() => false,
                () = &mut stopped => true,
            };
            if let Some(mut node) = node {
                // Programs wait for the next process.
                if let Some(pid) = node.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                    kill_process(pid, Signal::USR1)?;
                }
                node.wait().await?;
            }
            if is_stopped {
                return Ok(());
            }
            info!("a newer pod runs the node now");
        }
    }

    /// A new agent asks for it. Others wait until that has ended.
    async fn take_turn(&self, is_new: bool) -> Result<NodeLock> {
        let [lock, socket] = ["lock", "agent"].map(|end| self.setup.mount.with_added_extension(end));
        let lock = File::create(&lock).with_context(|| format!("open {}", lock.display()))?;
        if !is_new {
            sleep(STEP_BACK).await;
        }
        let mut has_asked = !is_new;
        loop {
            match lock.try_lock() {
                Err(TryLockError::WouldBlock) => {
                    has_asked = has_asked || UnixStream::connect(&socket).await.is_ok()
                }
                locked => break locked?,
            }
            sleep(POLL_INTERVAL).await;
        }
        let _old = std::fs::remove_file(&socket);
        Ok(NodeLock { _lock: lock, successors: UnixListener::bind(socket)? })
    }

    /// Runs the node, and restarts it when it ends. Only returns with an error. `node` holds the running
    /// process.
    async fn keep_running(&self, api: &Api, node: &mut Option<Child>) -> Result<()> {
        let data = DataDir::new(&self.setup.data);
        let mut failures = 0;
        while failures < FAILURES_MAX {
            let config = self.setup.prepare(api, failures > 0).await?;
            let mut command = Command::new("/proc/self/exe");
            command.arg0("hfcache").args(["node", "run", "--data"]).arg(data.path());
            command.env(KEEPER_VARIABLE, keeper::socket(&self.setup.mount)).env_remove(SETTINGS_VARIABLE);
            let child = node.insert(command.spawn().context("start the node")?);
            let began = Instant::now();
            let mut duties = JoinSet::new();
            if !self.setup.light {
                let local = LocalNode::beside(data.clone());
                duties.spawn(duties::run(api.clone(), local, config.name, self.rules.clone()));
            }
            let status = child.wait().await?;
            warn!(%status, "the node has ended; starting it again");
            // A signal is no fault of its own.
            if status.code().is_some_and(|code| code != 0) {
                failures = if began.elapsed() < STEADY { failures + 1 } else { 1 };
                sleep(FAILURE_PAUSE).await;
            }
        }
        bail!("the node does not start; see the errors above")
    }
}
