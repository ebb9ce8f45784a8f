//! The part of the demo with a client of the Hugging Face Hub.

use super::cluster::Cluster;
use super::show::Show;
use anyhow::{Context, Result, bail, ensure};
use hfcache_cache::PlainCache;
use hfcache_node::accounts::Database;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

/// Uploads the model in a cache to one node with the real `hf`, and downloads it from another one.
pub(super) fn upload_and_download(cluster: &Cluster, show: &Show, cache: &Path) -> Result<()> {
    let is_installed =
        Command::new("hf").arg("version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    if !is_installed {
        show.line("        skipped uploads to the Hub endpoint: this needs the program hf (pip install huggingface_hub)");
        return Ok(());
    }
    let uid = rustix::process::geteuid().as_raw();
    let name = Some(Database::Passwd.name(uid)).filter(|name| *name != uid.to_string());
    let repo = format!("{}/checkpoint", name.unwrap_or_else(|| format!("uid-{uid}")));
    let hf = |node: usize, args: &[&str]| -> Result<()> {
        let output =
            cluster.job(node, "hf").args(args).env("HF_TOKEN", "hf_demo").output().context("run hf")?;
        if !output.status.success() {
            bail!("`hf {}`: {}", args[0], String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    };
    let files = match PlainCache::new(cache).repos()?.first() {
        Some(repo) => repo.dir().join("snapshots").join(repo.commits()?.concat()),
        None => bail!("{} has no repository", cache.display()),
    };
    let source = files.to_string_lossy();
    let target = cluster.dir().join("downloaded");
    let step = show.step("upload the model to node 1 with `hf upload`, as if it were the Hugging Face Hub");
    hf(0, &["upload", &repo, &source])?;
    step.done("");
    let step = show.step("download it from node 3 with `hf download`");
    hf(2, &["download", &repo, "--local-dir", &target.to_string_lossy()])?;
    let mut compared = 0;
    for entry in fs::read_dir(&files).with_context(|| format!("list {source}"))? {
        let entry = entry?;
        if entry.path().is_file() {
            let same = fs::read(entry.path())? == fs::read(target.join(entry.file_name()))?;
            ensure!(same, "{} is different after the download", entry.path().display());
            compared += 1;
        }
    }
    step.done(&format!("all {compared} files are the same"));
    Ok(())
}
