//! What a container is waiting for. Its probe fails with these words, so they are also in the pod's events.

use anyhow::{Result, ensure};
use std::fs;

/// Each container has its own. Empty if it waits for nothing.
const FILE: &str = "/var/run/hfcache-waiting";

/// Records what the container waits for. `None` lets the probe pass.
pub(super) fn report(waiting: Option<&str>) {
    let text = waiting.unwrap_or_default();
    if fs::read_to_string(FILE).is_ok_and(|before| before == text) {
        return;
    }
    tracing::info!("{}", waiting.unwrap_or("ready"));
    let draft = format!("{FILE}.tmp");
    if let Err(error) = fs::write(&draft, text).and_then(|()| fs::rename(&draft, FILE)) {
        tracing::warn!(%error, "write {FILE}");
        // On a full disk, the probe must not go on passing.
        let _absent = fs::remove_file(FILE);
    }
}

pub fn check() -> Result<()> {
    let waiting = fs::read_to_string(FILE).unwrap_or_else(|_| "starting".into());
    ensure!(waiting.is_empty(), waiting);
    Ok(())
}
