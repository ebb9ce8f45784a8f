//! The end of the demo: a job loads the model by name.

use super::cluster::Cluster;
use super::model::REPO;
use super::show::Show;
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::{Command, Stdio};

const IS_INSTALLED: &str =
    "from importlib.util import find_spec; assert find_spec('transformers') and find_spec('torch')";

/// Loads the generated model on a node with the real `transformers`, and compares its output with that from
/// the cache `local`.
pub(super) fn by_name(cluster: &Cluster, show: &Show, node: usize, local: &Path) -> Result<()> {
    let found = Command::new("python3").args(["-c", IS_INSTALLED]).stdin(Stdio::null()).output();
    if !found.is_ok_and(|found| found.status.success()) {
        show.line(
            "        skipped loading the model: this needs Python packages (pip install transformers torch)",
        );
        return Ok(());
    }
    let step = show.step(&format!("load {REPO} by name on node {} with transformers and torch", node + 1));
    let mut job = cluster.job(node, "python3");
    let output =
        job.args(["-c", include_str!("load.py"), REPO]).arg(local).output().context("run python3")?;
    ensure!(output.status.success(), "load {REPO}: {}", String::from_utf8_lossy(&output.stderr).trim());
    step.done("same output as from a local disk");
    Ok(())
}
