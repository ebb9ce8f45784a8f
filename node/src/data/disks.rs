//! Finds disks that must not be used:
//! - A disk that is not mounted where it was before. The node would rebuild its shards into the empty mount
//!   point and fill the disk below it.
//! - A disk of another cluster. Its shards would be deleted as garbage.
//! - A directory with files of others, who would be locked out.

use super::config::Config;
use super::contents::{MARKER, check_new_disk, is_disk};
use super::{DataDir, json_file, private};
use anyhow::{Result, bail};
use hfcache_base::{Error, Kind};
use hfcache_fuse::kernel::mountinfo::{self, MountEntry};
use hfcache_net::Identity;
use hfcache_storage::CheckMount;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Shard directories and the mount points they are in.
type Mounts = BTreeMap<PathBuf, PathBuf>;

#[derive(Default)]
pub struct Examined {
    pub usable: Vec<PathBuf>,
    /// Others, and why they cannot be used.
    pub unusable: Vec<(PathBuf, String)>,
}

/// Whose disk it is, in a file on the disk.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    cluster: String,
    node: String,
}

impl Owner {
    fn of(identity: &Identity) -> Self {
        Self { cluster: identity.cluster().to_string(), node: identity.node().to_string() }
    }
}

/// Whether a disk has the marker of this node; `None` if either is unknown.
fn compare_marker(data: &DataDir, dir: &Path) -> Option<bool> {
    let owner: Owner = json_file::read(&dir.join(MARKER), "").ok()??;
    Some(owner == Owner::of(&Identity::load(&data.identity()).ok()?))
}

pub fn is_marked_as_own(data: &DataDir, dir: &Path) -> bool {
    compare_marker(data, dir) == Some(true)
}

pub fn is_marked_as_other(data: &DataDir, dir: &Path) -> bool {
    compare_marker(data, dir) == Some(false)
}

/// Creates the private directory of a new disk, unless it has files of others.
pub fn create(data: &DataDir, dir: &Path) -> Result<()> {
    check_new_disk(data, dir)?;
    if dir.is_dir() { private::close(dir) } else { private::make(dir) }
}

/// Marks a disk as one of this node. Fails if it has data of another cluster.
pub fn claim(data: &DataDir, identity: &Identity, dir: &Path) -> Result<()> {
    let file = dir.join(MARKER);
    let shown = dir.display();
    let me = Owner::of(identity);
    let owner: Option<Owner> = json_file::read(&file, "delete it if the disk belongs to this node")?;
    if let Some(other) = owner.as_ref().filter(|owner| owner.cluster != me.cluster)
        && dir.join("shards").exists()
    {
        bail!(
            "{shown} has data of another cluster ({}).\nUse another disk, or move {shown}/shards away.",
            other.cluster
        );
    }
    if owner.as_ref() != Some(&me)
        && let Err(e) = data.write_atomic(&file, &serde_json::to_vec(&me)?, 0o600)
    {
        // Its data can be read nevertheless.
        tracing::warn!(disk = %shown, error = format!("{e:#}"), "mark a disk as one of this node");
    }
    Ok(())
}

/// `used` are those that the node had before.
pub fn examine(
    data: &DataDir,
    identity: &Identity,
    dirs: &[PathBuf],
    used: &BTreeSet<PathBuf>,
) -> Result<Examined> {
    let missing = unmounted(data, dirs)?;
    let mut examined = Examined::default();
    for dir in dirs.iter().cloned() {
        let problem = prepare(data, identity, &dir, missing.get(&dir), used)?;
        match problem {
            Some(reason) => {
                tracing::error!(disk = %dir.display(), why = reason, "cannot use this disk");
                examined.unusable.push((dir, reason));
            }
            None => examined.usable.push(dir),
        }
    }
    // Again, for the directories that were just created.
    unmounted(data, dirs)?;
    Ok(examined)
}

/// Examines a disk again that could not be used at the start. Returns why it still cannot.
pub fn examine_late(
    data: &DataDir,
    identity: &Identity,
    dir: &Path,
    used: &BTreeSet<PathBuf>,
) -> Result<Option<String>> {
    if is_marked_as_other(data, dir) {
        return Ok(Some("it has the data of another node".into()));
    }
    let dirs = [dir.to_owned()];
    let missing = missing(&recorded_mounts(data)?, &dirs, &found(&dirs, &mountinfo::mounts()?));
    prepare(data, identity, dir, missing.get(dir), used)
}

/// Makes a disk one of this node, or returns why it cannot be used. `left` is the mount point that it no longer is in.
fn prepare(
    data: &DataDir,
    identity: &Identity,
    dir: &Path,
    left: Option<&PathBuf>,
    used: &BTreeSet<PathBuf>,
) -> Result<Option<String>> {
    let mounts = mountinfo::mounts()?;
    // A new disk has no recorded mount point yet.
    let expected = if is_disk(dir) { None } else { unmounted_in_fstab(dir, &mounts) };
    Ok(match left.or(expected.as_ref()) {
        _ if dir == data.path() => None,
        Some(point) if is_wiped(dir, point, &mounts) => {
            Some(format!("it does not exist, although a disk is mounted at {}", point.display()))
        }
        Some(point) => Some(format!("no disk is mounted at {}", point.display())),
        // In a pod, each directory of the machine is a mount point, with or without a disk.
        None if crate::chart::is_in_use() && used.contains(dir) && !is_disk(dir) => {
            Some(format!("its {MARKER} is gone, so the disk is not mounted or was replaced"))
        }
        None => {
            let closed = if is_disk(dir) { private::close(dir) } else { create(data, dir) };
            let usable = closed.and_then(|()| claim(data, identity, dir));
            usable.err().map(|e| format!("{e:#}"))
        }
    })
}

/// Where the disks were mounted at the last start, or when they were added.
pub fn recorded_mounts(data: &DataDir) -> Result<Mounts> {
    let file = data.disk_mounts();
    // The record only tells an empty mount point from a new disk. That needs none if all disks have their marker.
    let are_all_here = || {
        let dirs = Config::load_unchecked(data).map(|config| config.disk_roots(data));
        dirs.is_ok_and(|dirs| {
            dirs.iter().all(|dir| dir.starts_with(data.path()) || is_marked_as_own(data, dir))
        })
    };
    let mounts = json_file::read(&file, "mount all disks, delete it and start again")
        .or_else(|error| if are_all_here() { json_file::read_or_discard(&file) } else { Err(error) });
    Ok(mounts?.unwrap_or_default())
}

/// Records where the disks are mounted. Returns those that no longer are.
fn unmounted(data: &DataDir, dirs: &[PathBuf]) -> Result<Mounts> {
    record_mounts(data, &data.disk_mounts(), &recorded_mounts(data)?, dirs)
}

/// Keeps copies off the disk below a mount point: one that a directory in `dirs` had before, or that
/// `/etc/fstab` names. A machine without a disk for its data directory remembers nothing. Creates a
/// directory again that was deleted from its disk, as epilogs do with scratch space.
pub fn check_for_copies(data: DataDir, dirs: Vec<PathBuf>) -> CheckMount {
    let unmounted = Mutex::new(Mounts::new());
    Box::new(move |copies| {
        let mut unmounted = unmounted.lock();
        // If the data directory is full or broken, the last answer still holds.
        let file = data.path().join("copy-mounts.json");
        let before = json_file::read_or_discard(&file).map(Option::unwrap_or_default);
        match before.and_then(|before| record_mounts(&data, &file, &before, &dirs)) {
            Ok(now) => *unmounted = now,
            Err(e) => tracing::debug!(error = format!("{e:#}"), "record mounts"),
        }
        let dir = copies.parent().unwrap_or(copies);
        let mounts = mountinfo::mounts()?;
        let before = unmounted.get(dir).cloned();
        let was_wiped = before.as_ref().is_some_and(|point| is_wiped(dir, point, &mounts));
        let before = if was_wiped { None } else { before };
        match before.or_else(|| unmounted_in_fstab(copies, &mounts)) {
            Some(point) => {
                Err(Error::new(Kind::NotFound, format!("no disk is mounted at {}", point.display())))
            }
            None if was_wiped => Ok(DirBuilder::new().recursive(true).mode(0o755).create(dir)?),
            None => Ok(()),
        }
    })
}

/// Whether a directory is gone from a disk that is still mounted at `point`.
fn is_wiped(dir: &Path, point: &Path, mounts: &[MountEntry]) -> bool {
    let nearest = dir.ancestors().find(|above| above.symlink_metadata().is_ok());
    nearest.is_some_and(|above| above != dir && mount_point_of(above, mounts).as_deref() == Some(point))
}

/// A mount point above a directory, which `/etc/fstab` names and on which nothing is mounted.
pub fn unmounted_in_fstab(dir: &Path, mounts: &[MountEntry]) -> Option<PathBuf> {
    let table = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    listed_points(&table).find(|point| {
        dir.starts_with(point)
            && point.canonicalize().is_ok_and(|real| mounts.iter().all(|m| m.point != real))
    })
}

/// The mount points in `/etc/fstab`, without the root, which a container may not list as mounted.
fn listed_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.filter_map(|line| line.split_whitespace().nth(1)).filter(|point| *point != "/").map(PathBuf::from)
}

fn record_mounts(data: &DataDir, file: &Path, before: &Mounts, dirs: &[PathBuf]) -> Result<Mounts> {
    // Directories in the data directory cannot go missing on their own.
    let dirs: Vec<PathBuf> = dirs.iter().filter(|dir| !dir.starts_with(data.path())).cloned().collect();
    let mut now = found(&dirs, &mountinfo::mounts()?);
    let missing = missing(before, &dirs, &now);
    now.extend(missing.clone());
    if now != *before {
        data.write_atomic(file, &serde_json::to_vec(&now)?, 0o600)?;
    }
    Ok(missing)
}

/// Records where a new disk is mounted.
pub fn note(data: &DataDir, dir: &Path) -> Result<()> {
    let file = data.disk_mounts();
    let mut mounts = recorded_mounts(data)?;
    mounts.extend(found(&[dir.to_owned()], &mountinfo::mounts()?));
    data.write_atomic(&file, &serde_json::to_vec(&mounts)?, 0o600)
}

/// Disks that get no new data, also after a restart.
pub fn drained(data: &DataDir) -> Result<BTreeSet<PathBuf>> {
    let file = data.drained_disks();
    Ok(json_file::read(&file, "delete it, and run `hfcache disk drain` again")?.unwrap_or_default())
}

pub fn set_drained(data: &DataDir, dir: &Path, drained: bool) -> Result<()> {
    let mut dirs = self::drained(data)?;
    let changed = if drained { dirs.insert(dir.to_owned()) } else { dirs.remove(dir) };
    if changed {
        data.write_atomic(&data.drained_disks(), &serde_json::to_vec(&dirs)?, 0o600)?;
    }
    Ok(())
}

fn mount_point_of(dir: &Path, mounts: &[MountEntry]) -> Option<PathBuf> {
    let real = dir.canonicalize().ok()?;
    let points = mounts.iter().map(|m| &m.point).filter(|point| real.starts_with(point));
    points.max_by_key(|point| point.components().count()).cloned()
}

fn found(dirs: &[PathBuf], mounts: &[MountEntry]) -> Mounts {
    dirs.iter().filter_map(|dir| Some((dir.clone(), mount_point_of(dir, mounts)?))).collect()
}

/// Finds disks that are no longer below their recorded mount points.
fn missing(before: &Mounts, dirs: &[PathBuf], now: &Mounts) -> Mounts {
    let is_missing = |dir: &PathBuf, point: &PathBuf| match now.get(dir) {
        // A new mount between the two is fine.
        Some(new) => !new.starts_with(point),
        None => true,
    };
    let known = before.iter().filter(|(dir, _)| dirs.contains(dir));
    known
        .filter(|(dir, point)| is_missing(dir, point))
        .map(|(dir, point)| (dir.clone(), point.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn mount(point: &Path) -> MountEntry {
        let point = point.canonicalize().unwrap();
        MountEntry {
            device: "0:1".into(),
            point,
            kind: "ext4".into(),
            source: "disk".into(),
            is_read_only: false,
            owner: None,
        }
    }

    #[test]
    fn a_disk_with_data_of_another_cluster_is_refused() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path());
        let disk = dir.path().join("disk");
        let [one, other] = [1, 2].map(|_| Identity::new_cluster().unwrap());
        std::fs::create_dir_all(disk.join("shards")).unwrap();
        claim(&data, &one, &disk).unwrap();
        claim(&data, &one, &disk).unwrap();
        let error = claim(&data, &other, &disk).unwrap_err().to_string();
        assert!(error.contains("another cluster") && error.contains("disk/shards"), "{error}");
        std::fs::remove_dir(disk.join("shards")).unwrap();
        claim(&data, &other, &disk).unwrap();
        assert!(claim(&data, &one, &disk).is_ok(), "it is empty");
    }

    #[test]
    fn a_disk_that_is_not_mounted_is_missed() {
        let dir = TempDir::new().unwrap();
        let disks = ["one", "two/deep"].map(|d| dir.path().join(d)).to_vec();
        disks.iter().for_each(|d| std::fs::create_dir_all(d).unwrap());
        let root = mount(Path::new("/"));
        let both = found(&disks, &[root.clone(), mount(&disks[0]), mount(&dir.path().join("two"))]);
        let first = |mounts: Mounts| mounts.into_keys().next();
        assert_eq!(first(missing(&both, &disks, &both)), None);
        let one = found(&disks, &[root.clone(), mount(&disks[0])]);
        assert_eq!(first(missing(&both, &disks, &one)).as_ref(), Some(&disks[1]));
        // A disk was removed from the configuration, or added, or was not a separate disk before.
        assert_eq!(first(missing(&both, &disks[..1], &one)), None);
        assert_eq!(first(missing(&one, &disks, &both)), None);
        assert_eq!(first(missing(&Mounts::new(), &disks, &one)), None);
        // The directory is gone, too.
        std::fs::remove_dir_all(&disks[1]).unwrap();
        let point = &both[&disks[1]];
        assert!(is_wiped(&disks[1], point, &[root.clone(), mount(point)]));
        assert!(!is_wiped(&disks[1], point, std::slice::from_ref(&root)));
        assert_eq!(missing(&both, &disks, &found(&disks, &[root])).len(), 2);
    }
}
