//! Tells the watchdog of systemd (`WatchdogSec=`) that this process works: its runtime runs tasks, and its
//! mount responds. Otherwise, systemd kills and restarts the node.
//!
//! A missing quorum is no reason to restart: `statfs` only needs this node.

use super::systemd;
use crate::mount::NodeMount;
use std::path::PathBuf;
use tokio::runtime::Handle;

/// How many times to report within the time that systemd waits.
const REPORTS: u32 = 4;

/// Starts a thread that reports for as long as the process works. Does nothing if systemd does not expect it.
pub fn start(runtime: Handle, mount: NodeMount, point: PathBuf) {
    let Some(timeout) = systemd::watchdog() else { return };
    let body = move || {
        while is_working(&runtime, &mount, &point) {
            systemd::notify("WATCHDOG=1");
            std::thread::sleep(timeout / REPORTS);
        }
    };
    if let Err(e) = std::thread::Builder::new().name("watchdog".into()).spawn(body) {
        tracing::warn!(error = %e, "start the watchdog thread: systemd will restart this node");
    }
}

/// Probes the runtime and the mount, and blocks if one of them hangs. Returns `false` when the node has
/// ended.
fn is_working(runtime: &Handle, mount: &NodeMount, point: &PathBuf) -> bool {
    let (send, receive) = std::sync::mpsc::sync_channel(1);
    runtime.spawn(async move {
        let _ = send.send(());
    });
    if receive.recv().is_err() {
        return false;
    }
    if mount.is_mounted() {
        // Always goes to the server. An error is a response, too.
        let _ = rustix::fs::statfs(point);
    }
    true
}
