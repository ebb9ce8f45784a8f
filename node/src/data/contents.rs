//! Tells what hfcache has created in a node's directories from everything else, which it never deletes.

use super::config::copies::SUBDIRECTORY;
use super::{DataDir, private};
use anyhow::{Context, Result, bail};
use hfcache_base::limits::PARTITIONS;
use hfcache_storage::ShardKey;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Says whose disk it is.
pub const MARKER: &str = "hfcache-disk.json";
/// All names in a data directory, except those of a disk. A number follows a final hyphen. The Ansible role has the
/// same list.
const DATA_NAMES: &str = "admin.sock backups disk-mounts.json disks.json drained-disks.json first-directories \
    first-managed first-token.json first-trash format hfcache.toml hold hot hub.sock identity last-majority \
    left lock members.json mount.lock mount.sock notes notes.next raft raft-count ran read.sock root-secret \
    scrub.json superseded.json intercept-authority.crt intercept-secret.pem \
    copy-mounts.json last-failure last-known.json last-members.json raft.damaged usage.json \
    endpoint.sock journal raft.before-generation- recovery.json used-tokens.json";

/// Lists a directory. Empty if it does not exist.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match dir.read_dir() {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The name of a file, or the one that it will have if it is still being written.
fn final_name(path: &Path) -> &str {
    name(path).trim_end_matches(".tmp")
}

fn partitions(disk: &Path) -> impl Iterator<Item = PathBuf> {
    (0..PARTITIONS).map(move |partition| disk.join(format!("shards/{partition:03x}")))
}

fn is_shard(file: &Path) -> bool {
    file.parent().is_some_and(|partition| ShardKey::parse(name(partition), name(file)).is_some())
}

/// A probe, or the name of a shard with a number.
fn is_temporary(file: &Path) -> bool {
    let parts: Vec<&str> = name(file).split('.').collect();
    let is_hex = parts.iter().all(|part| u64::from_str_radix(part, 16).is_ok());
    matches!(parts[..], ["probe"] | ["probe", "new"]) || (is_hex && parts.len() == 4 && parts[0].len() == 16)
}

/// Whether a node has used this directory as a disk. Writing the marker may have failed.
pub fn is_disk(dir: &Path) -> bool {
    dir.join(MARKER).exists() || partitions(dir).all(|partition| partition.is_dir())
}

/// What cannot be listed may have some.
pub fn has_shards(disk: &Path) -> bool {
    partitions(disk)
        .any(|partition| list(&partition).map_or(true, |files| files.iter().any(|file| is_shard(file))))
}

/// Fails if a directory that is about to become a disk has files of others.
pub fn check_new_disk(data: &DataDir, dir: &Path) -> Result<()> {
    let shown = dir.display();
    let is_disk = is_disk(dir);
    if dir == data.path() || (is_disk && fs::metadata(dir).is_ok_and(|dir| private::is_private(&dir))) {
        return Ok(());
    }
    let is_ours = |path: &PathBuf| match final_name(path) {
        private::LOST_FOUND | SUBDIRECTORY | MARKER => true,
        "shards" | "tmp" if is_disk => true,
        _ => path == data.path(),
    };
    if let Some(other) =
        list(dir).with_context(|| format!("list {shown}"))?.iter().find(|path| !is_ours(path))
    {
        bail!(
            "{shown} is not empty (it contains {:?}), and a node needs its disks for itself.\n\
             Use a separate directory, such as {shown}/hfcache.",
            name(other)
        );
    }
    Ok(())
}

/// Fails if a new node would take files of others for its own.
pub fn check_new_data_dir(data: &DataDir) -> Result<()> {
    // An earlier attempt has created the lock first.
    if data.lock_file().exists() || data.holds_node() {
        return Ok(());
    }
    let shown = data.path().display();
    for name in ["backups", "hot", "notes", "tmp"] {
        let path = data.path().join(name);
        if path.is_file()
            || list(&path).is_ok_and(|all| all.iter().any(|one| !one.ends_with(private::LOST_FOUND)))
        {
            bail!(
                "{shown} contains {name:?}, and a node needs that name for itself.\n\
                 Use a separate directory, such as {shown}/hfcache."
            );
        }
    }
    Ok(())
}

/// Deletes some files of a directory, and then the directory if it is empty.
fn delete_in(dir: &Path, is_ours: impl Fn(&Path) -> bool) -> io::Result<()> {
    list(dir)?.iter().filter(|file| is_ours(file)).try_for_each(fs::remove_file)?;
    let _not_empty = fs::remove_dir(dir);
    Ok(())
}

/// Deletes the shards on a disk. Its marker stays, so that the next node accepts what else is there.
pub fn delete_shards(disk: &Path) -> Result<()> {
    let delete = || {
        partitions(disk).try_for_each(|partition| delete_in(&partition, is_shard))?;
        delete_in(&disk.join("shards"), |_| false)?;
        delete_in(&disk.join("tmp"), is_temporary)
    };
    delete().with_context(|| format!("delete the shards in {}", disk.display()))
}

fn is_data_name(name: &str) -> bool {
    let numbered = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let name = if numbered.ends_with('-') { numbered } else { name };
    DATA_NAMES.split(' ').chain([MARKER]).any(|ours| ours == name)
}

/// Deletes the node in a data directory.
pub fn delete_node(data: &DataDir) -> Result<()> {
    delete_shards(data.path())?;
    for path in list(data.path()).context("list the data directory")? {
        if is_data_name(final_name(&path)) {
            let deleted = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            deleted.with_context(|| format!("delete {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_of_a_data_directory_is_known() {
        let paths = include_str!("mod.rs").split("self.0.join(\"").skip(1);
        let names: Vec<_> = paths.filter_map(|rest| rest.split('"').next()).collect();
        assert!(names.contains(&"raft"));
        for name in names.into_iter().chain(["raft.before-generation-12", "journal", "endpoint.sock"]) {
            assert!(
                is_data_name(name) || name == "tmp",
                "{name} belongs neither to the node nor to its disk"
            );
        }
        assert!(!is_data_name("raft2") && !is_data_name("backups-2026"));
    }

    #[test]
    fn the_ansible_role_deletes_the_same_names() {
        let role = include_str!("../../../deploy/ansible/roles/hfcache/tasks/absent.yml");
        assert!(role.split_whitespace().collect::<Vec<_>>().join(" ").contains(DATA_NAMES));
    }
}
