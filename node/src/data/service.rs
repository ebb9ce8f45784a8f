//! How to start a node on this machine. One that was started in a terminal ends at logout.

use super::{DEFAULT_DIR, DataDir};
use crate::units::quote;
use std::path::Path;

/// Where packages, `install.sh` and Ansible put the unit.
const UNIT_DIRS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Whether the systemd unit is installed, and would run this node.
pub fn has_unit(data: &DataDir) -> bool {
    data.path() == Path::new(DEFAULT_DIR)
        && UNIT_DIRS.iter().any(|dir| Path::new(dir).join("hfcache.service").exists())
}

/// The command that starts a node.
pub fn start_line(data: &DataDir) -> String {
    if has_unit(data) {
        "systemctl enable --now hfcache".into()
    } else {
        format!("hfcache node run --data {}", quote(data.path()))
    }
}
