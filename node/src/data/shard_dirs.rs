//! Remembers where a node has shards, so that no change of its configuration hides them. A directory that
//! leaves the configuration stays in use until it is drained. If it is gone, the node refuses to start.

use super::config::Config;
use super::contents::{check_new_disk, has_shards, is_disk};
use super::disks::{self, Examined};
use super::{DataDir, json_file};
use anyhow::{Result, bail};
use hfcache_net::Identity;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

fn read(data: &DataDir) -> Result<Option<BTreeSet<PathBuf>>> {
    let dirs: Option<Vec<PathBuf>> = json_file::read_or_discard(&data.used_disks())?;
    Ok(dirs.map(|dirs| dirs.iter().map(|dir| data.path().join(dir).components().collect()).collect()))
}

fn write(data: &DataDir, dirs: &BTreeSet<PathBuf>) -> Result<()> {
    if read(data)?.as_ref() == Some(dirs) {
        return Ok(());
    }
    // The data directory may be moved.
    let dirs = Vec::from_iter(dirs.iter().map(|dir| dir.strip_prefix(data.path()).unwrap_or(dir)));
    data.write_atomic(&data.used_disks(), &serde_json::to_vec(&dirs)?, 0o600)
}

/// The directories that may have shards. If the list is missing or damaged, the saved configuration stands in.
pub fn remembered(data: &DataDir) -> Result<BTreeSet<PathBuf>> {
    if let Some(dirs) = read(data)? {
        return Ok(dirs);
    }
    let mounts = disks::recorded_mounts(data)?;
    let saved = Config::load_unchecked(data).map(|config| config.disk_roots(data)).unwrap_or_default();
    Ok(saved.into_iter().filter(|dir| mounts.contains_key(dir) || is_disk(dir)).collect())
}

/// Records a directory of shards. Call this before the disk gets its first shard.
pub fn remember(data: &DataDir, dir: &Path) -> Result<()> {
    let mut dirs = remembered(data)?;
    dirs.insert(dir.to_owned());
    write(data, &dirs)
}

/// Forgets a directory of shards. Call this when the disk has no shards that the node needs.
pub fn forget(data: &DataDir, dir: &Path) -> Result<()> {
    let mut dirs = remembered(data)?;
    dirs.remove(dir);
    write(data, &dirs)
}

/// Links and bind mounts give a directory several names.
fn is_same(a: &Path, b: &Path) -> bool {
    let id = |dir: &Path| dir.metadata().ok().map(|dir| (dir.dev(), dir.ino()));
    a == b || id(a).is_some_and(|a| Some(a) == id(b))
}

/// Where shards may be that are in no list.
fn unlisted(data: &DataDir) -> Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    if read(data)?.is_none() {
        dirs.extend(disks::recorded_mounts(data)?.into_keys());
        dirs.extend(data.path().read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
        dirs.retain(|dir| disks::is_marked_as_own(data, dir));
    }
    dirs.push(data.path().into());
    Ok(dirs)
}

/// Returns the directories with shards that are not in this configuration. Fails if the node would lose sight
/// of shards, or if a new disk has files of others. Changes nothing.
pub fn check(data: &DataDir, config: &Config) -> Result<Vec<PathBuf>> {
    let configured = config.disk_roots(data);
    let remembered = remembered(data)?;
    let new = Vec::from_iter(configured.iter().filter(|dir| !remembered.contains(*dir)));
    new.iter().try_for_each(|dir| check_new_disk(data, dir))?;
    let is_dropped = |dir: &PathBuf| !configured.iter().any(|other| is_same(dir, other));
    let (mut visible, missing): (Vec<_>, Vec<_>) = remembered
        .iter()
        .filter(|dir| is_dropped(dir))
        .cloned()
        .partition(|dir| dir == data.path() || is_disk(dir));
    // A disk may be mounted at another path now.
    let is_moved = |dir: &Path| {
        disks::is_marked_as_own(data, dir)
            && has_shards(dir)
            && !remembered.iter().any(|old| is_same(dir, old))
    };
    if missing.len() > new.iter().filter(|dir| is_moved(dir)).count() {
        bail!(
            "this node has stored data in {dir}, which is no longer in `disks` and cannot be found.\n\
             Keep it in `disks` until you have run `hfcache disk drain {dir}` and `hfcache disk remove {dir}` on the \
             running node. If the disk is lost, run `hfcache disk remove {dir} --force` instead.",
            dir = missing[0].display()
        );
    }
    if config.storage {
        visible.extend(unlisted(data)?.into_iter().filter(is_dropped));
    }
    let mut leaving: Vec<PathBuf> = Vec::new();
    for dir in visible {
        let is_own = dir == data.path() || !disks::is_marked_as_other(data, &dir);
        if is_own && has_shards(&dir) && !leaving.iter().any(|other| is_same(&dir, other)) {
            leaving.push(dir);
        }
    }
    if let Some(dir) = leaving.first().filter(|_| !config.storage) {
        bail!(
            "this node has stored data in {}, which storage = false would hide.\n\
             Keep storage = true until `hfcache node drain` has moved it to the other nodes.",
            dir.display()
        );
    }
    Ok(leaving)
}

/// The disks with which a node starts: those of its configuration, and those that it has to drain.
pub fn open(data: &DataDir, identity: &Identity, config: &Config) -> Result<Examined> {
    let leaving = check(data, config)?;
    for dir in &leaving {
        tracing::warn!(disk = %dir.display(), "this is no longer in `disks`; moving its data to the other disks");
    }
    let dirs = [config.disk_roots(data), leaving].concat();
    let before = remembered(data)?;
    let examined = disks::examine(data, identity, &dirs, &before)?;
    let used = dirs.into_iter().filter(|dir| examined.usable.contains(dir) || before.contains(dir));
    // A node must also start on a full disk.
    if let Err(e) = write(data, &used.collect()) {
        tracing::warn!(error = format!("{e:#}"), "record the disks of this node");
    }
    Ok(examined)
}
