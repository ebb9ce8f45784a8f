//! The running nodes of this machine, so that `--data` is optional if there is only one. Each node has a file
//! in `/run/hfcache` (root) or `$XDG_RUNTIME_DIR/hfcache`. Stale files do no harm, because the lock of the
//! data directory decides.

use super::{DEFAULT_DIR, DataDir};
use anyhow::{Result, bail};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredNode {
    pub pid: u32,
    pub data: PathBuf,
    pub mount: PathBuf,
    pub name: String,
    /// The URL of its Hub endpoint, if that is on.
    #[serde(default)]
    pub hub: Option<String>,
    /// The URL for programs of this machine whose cache is the mount.
    #[serde(default)]
    pub mounted: Option<String>,
    /// Whose bundles to import, see `hub.bundle_keys`.
    #[serde(default)]
    pub bundle_keys: Vec<String>,
    /// See `hub.intercept`.
    #[serde(default)]
    pub intercepts: bool,
    /// The certificate of the authority that it has made for that, as PEM.
    #[serde(default)]
    pub authority: Option<String>,
}

/// The file of this process; removed when dropped, with its socket.
#[derive(Debug)]
pub struct Registration(Option<PathBuf>);

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = std::fs::remove_file(path);
            let _ = std::fs::remove_file(path.with_extension(SOCKET));
        }
    }
}

/// Next to the file of a node is the socket that all users of the machine can open.
const SOCKET: &str = "sock";

/// Where the running node of a data directory listens for all users.
pub fn socket(data: &Path) -> Option<PathBuf> {
    let mut all = directories().into_iter().flat_map(|dir| entries(&dir).collect::<Vec<_>>());
    let (file, _) = all.find(|(_, entry)| entry.data == data && alive(entry))?;
    Some(file.with_extension(SOCKET))
}

fn directories() -> Vec<PathBuf> {
    let mut all = vec![PathBuf::from("/run/hfcache")];
    if let Some(dir) = std::env::var_os("XDG_RUNTIME_DIR").filter(|d| !d.is_empty()) {
        all.push(PathBuf::from(dir).join("hfcache"));
    }
    all
}

/// Adds this node. If that fails, commands just need `--data`.
pub fn register(entry: &RegisteredNode) -> Registration {
    for dir in directories() {
        match write(&dir, entry) {
            Ok(path) => return Registration(Some(path)),
            Err(e) => tracing::debug!(error = %e, dir = %dir.display(), "register node"),
        }
    }
    Registration(None)
}

fn write(dir: &Path, entry: &RegisteredNode) -> std::io::Result<PathBuf> {
    // All users may see the running nodes, whatever the umask.
    std::fs::create_dir_all(dir)?;
    std::fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    // Clean up after nodes that were killed, including an earlier run of this one.
    for (file, _) in entries(dir).filter(|(_, old)| old.data == entry.data || !exists(old.pid)) {
        let _ = std::fs::remove_file(file.with_extension(SOCKET));
        let _ = std::fs::remove_file(file);
    }
    let path = dir.join(format!("{}.json", std::process::id()));
    let temporary = path.with_added_extension("tmp");
    std::fs::write(&temporary, serde_json::to_vec(entry)?)?;
    std::fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
    std::fs::rename(&temporary, &path)?;
    Ok(path)
}

/// The running nodes that this user can see.
pub fn running() -> Vec<RegisteredNode> {
    running_in(&directories())
}

fn running_in(directories: &[PathBuf]) -> Vec<RegisteredNode> {
    let mut found: Vec<RegisteredNode> = Vec::new();
    for (_, entry) in directories.iter().flat_map(|dir| entries(dir)) {
        if !found.contains(&entry) && alive(&entry) {
            found.push(entry);
        }
    }
    found.sort_by(|a, b| a.data.cmp(&b.data));
    found
}

/// The files of a directory with their entries; skips damaged ones.
fn entries(dir: &Path) -> impl Iterator<Item = (PathBuf, RegisteredNode)> + use<> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|file| file.extension().is_some_and(|e| e == "json")).filter_map(|file| {
        let entry = serde_json::from_slice(&std::fs::read(&file).ok()?).ok()?;
        Some((file, entry))
    })
}

/// Asks the lock of the data directory, because a node that was killed and restarted has left an old file
/// behind. If this user cannot access the lock, checks that the process exists.
fn alive(entry: &RegisteredNode) -> bool {
    let data = DataDir::new(&entry.data);
    match data.in_use() {
        Some(_) => data.holder() == Some(entry.pid),
        None => exists(entry.pid),
    }
}

/// Whether there is a process with this ID. `/proc` may hide those of other users.
fn exists(pid: u32) -> bool {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return false };
    !matches!(test_kill_process(pid), Err(Errno::SRCH))
}

/// The given data directory, or else that of the only running node, or else the one that the systemd unit
/// uses.
pub fn resolve(data: Option<&Path>) -> Result<DataDir> {
    if let Some(data) = data {
        return Ok(DataDir::new(super::config::absolute(data)?));
    }
    let nodes = running();
    match nodes.as_slice() {
        [one] => Ok(DataDir::new(&one.data)),
        [] if DataDir::new(DEFAULT_DIR).holds_node() => Ok(DataDir::new(DEFAULT_DIR)),
        [] => bail!(
            "no running node found on this machine.\n\
             Start it with `hfcache node run --data DIR`, or specify its directory with --data."
        ),
        several => {
            let list: Vec<String> =
                several.iter().map(|e| format!("  --data {}  ({})", e.data.display(), e.name)).collect();
            bail!("several nodes are running on this machine; choose one with --data:\n{}", list.join("\n"))
        }
    }
}

/// The only running node. Users cannot read the data directory of root's node, but they can read this list.
/// If it is not clear which node is meant, the error suggests an option with the directory that `choose`
/// finds for a node.
pub fn only(option: &str, choose: impl Fn(&RegisteredNode) -> PathBuf) -> Result<RegisteredNode> {
    let mut nodes = running();
    match nodes.len() {
        1 => Ok(nodes.remove(0)),
        0 => bail!("no running node found on this machine; start it or use {option} DIR"),
        _ => {
            let list: Vec<String> =
                nodes.iter().map(|node| format!("  {option} {}", choose(node).display())).collect();
            bail!("several nodes are running on this machine; choose one with {option}:\n{}", list.join("\n"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    #[test]
    fn only_nodes_that_hold_their_directory_are_running() {
        let dir = TempDir::new().unwrap();
        let registry = TempDir::new().unwrap();
        let pid = std::process::id();
        let entry = RegisteredNode {
            pid,
            data: dir.path().into(),
            mount: "/mnt".into(),
            name: "a".into(),
            hub: None,
            mounted: None,
            bundle_keys: Vec::new(),
            intercepts: false,
            authority: None,
        };
        write(registry.path(), &entry).unwrap();
        // An earlier run of the same node, which was killed.
        let killed = serde_json::to_vec(&RegisteredNode { pid: 1, ..entry.clone() }).unwrap();
        std::fs::write(registry.path().join("1.json"), &killed).unwrap();
        std::fs::write(registry.path().join("torn.json"), "{\"da").unwrap();
        let places = [registry.path().to_path_buf()];
        assert_eq!(running_in(&places), vec![]);
        let lock = DataDir::new(dir.path()).lock().unwrap();
        assert_eq!(running_in(&places), vec![entry.clone()]);
        drop(lock);
        assert_eq!(running_in(&places), vec![]);
        write(registry.path(), &entry).unwrap();
        assert!(!registry.path().join("1.json").exists(), "a new run deletes the entry of the last one");
    }
}
