//! `hfcache status --nhc`: whether jobs on this machine can use the mount, for health checks of batch
//! systems. It needs no quorum.

use crate::commands::client::Client;
use hfcache_base::Result;
use hfcache_base::limits::SESSION_LEASE;
use hfcache_node::admin::client::{ask, parse};
use hfcache_node::handlers::diagnose::status::{GetNodeInfo, GetOwnFault};
use hfcache_node::running::node_info::NodeInfo;
use hfcache_node::units::rough;
use rustix::fs::statfs;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Timeout for the node, and for its mount.
const TIMEOUT: Duration = Duration::from_secs(2);
/// `f_type` of file systems in user space.
const FUSE: u64 = 0x6573_5546;

/// Returns the line to print, and whether jobs may start. With `strict`, a warning counts as an error.
pub fn check(client: &Client, strict: bool) -> (String, bool) {
    match mount(client) {
        Ok((mount, None)) => (format!("OK: hfcache is mounted at {mount}"), true),
        Ok((mount, Some(error))) => {
            (format!("WARNING: hfcache only serves cached models at {mount}: {error}"), !strict)
        }
        Err(error) => (format!("ERROR: hfcache: {}", error.replace('\n', " ")), false),
    }
}

/// The mount point, and a warning.
fn mount(client: &Client) -> Result<(String, Option<String>), String> {
    let data = client.data_dir().map_err(|e| format!("{e:#}"))?;
    let reply = ask(&data, GetNodeInfo {}, TIMEOUT, |_| ()).map_err(|e| e.to_string())?;
    let info: NodeInfo = parse(reply).map_err(|e| format!("{e:#}"))?;
    let warning = match evaluate(&info) {
        // Taking machines out of service would not bring the quorum back.
        Err(error) if info.serves_in_outage => Some(error),
        judged => judged.map(|()| None)?,
    };
    // A node that is slow to test its routes has no known fault.
    let fault = ask(&data, GetOwnFault {}, 2 * TIMEOUT, |_| ()).ok().and_then(|reply| parse(reply).ok());
    if let Some(Some(fault)) = fault {
        return Err(fault);
    }
    // A mount that hangs must not block this command.
    let (send, result) = channel();
    let path = info.mount.clone();
    let shown = info.mount.display().to_string();
    std::thread::spawn(move || send.send(statfs(&path).map(|found| found.f_type as u64)));
    match result.recv_timeout(TIMEOUT) {
        Ok(Ok(FUSE)) => Ok((shown, warning)),
        Ok(Ok(_)) => Err(format!("nothing is mounted at {shown}; restart the node")),
        Ok(Err(e)) => Err(format!("access {shown}: {e}")),
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
            Err(format!("{shown} does not respond"))
        }
    }
}

fn evaluate(info: &NodeInfo) -> Result<(), String> {
    // Files can still be used for that long.
    let lost = info.seconds_without_lease.filter(|seconds| *seconds >= SESSION_LEASE.as_secs());
    if let Some(seconds) = lost {
        return Err(format!("no quorum for {}; `hfcache status` shows what to do", rough(seconds)));
    }
    if info.mounted && info.session.is_some() { Ok(()) } else { Err("the node is starting".into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::SessionId;

    #[test]
    fn an_election_is_no_reason_to_drain_a_machine() {
        let mut info = NodeInfo { mounted: true, session: Some(SessionId(1)), ..NodeInfo::default() };
        for (seconds, usable) in [(None, true), (Some(3), true), (Some(10), false)] {
            info.seconds_without_lease = seconds;
            assert_eq!(evaluate(&info).is_ok(), usable, "{seconds:?}");
        }
        assert!(evaluate(&NodeInfo::default()).unwrap_err().contains("is starting"));
    }
}
