//! `hfcache prepare-suspend`, for deploy/systemd/hfcache-sleep.
//!
//! The kernel cannot freeze a thread that waits for FUSE, and it freezes the node that would answer. So programs have
//! to be out of the mount before: they are stopped, which takes effect as soon as they have their answer.

use crate::commands::prelude::*;
use hfcache_fuse::kernel::procfs::proc_text;
use hfcache_node::admin::client::{ask, parse};
use hfcache_node::data::DataDir;
use hfcache_node::data::registry::{self, RegisteredNode};
use hfcache_node::handlers::suspend::PrepareSuspend;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Without a cluster, requests fail sooner. systemd waits 90 seconds for its scripts.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// So many looks in a row must find the mount idle, because a busy program is not in it all the time.
const IDLE_LOOKS: u32 = 100;

#[derive(Debug, Args)]
pub struct PrepareSuspendCommand {
    /// Only for the node with this data directory
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// The process of a thread, unless somebody has stopped it already. Then it has to stay so after the suspend.
fn running_process(thread: u32) -> Option<Pid> {
    let field = |of: &str, name: &str| {
        let status = proc_text(format!("/proc/{of}/status"))?;
        status.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
    };
    let process = field(&thread.to_string(), "Tgid:")?;
    let pending = u64::from_str_radix(&field(&process, "ShdPnd:")?, 16).ok()?;
    let is_stopped =
        field(&process, "State:")?.starts_with('T') || pending >> (Signal::STOP.as_raw() - 1) & 1 == 1;
    if is_stopped { None } else { Pid::from_raw(process.parse().ok()?) }
}

fn empty_mount(node: &RegisteredNode) -> Result<()> {
    let (data, start) = (DataDir::new(&node.data), Instant::now());
    let (mut idle, mut seen) = (0, BTreeSet::new());
    while idle < IDLE_LOOKS {
        let threads: BTreeSet<u32> = parse(ask(&data, PrepareSuspend {}, TIMEOUT, |_| ())?)?;
        idle = if threads.is_empty() { idle + 1 } else { 0 };
        if idle == 0 && start.elapsed() > TIMEOUT {
            bail!("the threads {threads:?} still wait in {}", node.mount.display());
        }
        for process in threads.into_iter().filter_map(running_process) {
            let number = process.as_raw_nonzero().get().unsigned_abs();
            // The node uses its own mount.
            if number != node.pid && seen.insert(number) {
                // First, so that it is continued even if this command is killed.
                print(number)?;
                let _ended = kill_process(process, Signal::STOP);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

impl PrepareSuspendCommand {
    /// Prints the processes that need SIGCONT afterwards.
    pub fn run(self) -> Result<u8> {
        let mut nodes = registry::running();
        nodes.retain(|node| self.data.as_ref().is_none_or(|data| *data == node.data));
        nodes.iter().try_for_each(empty_mount).map(|()| 0)
    }
}
