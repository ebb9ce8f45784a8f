//! The running nodes of this machine, so that `--data` is optional if there is only one. Each node has a file
//! in `/run/hfcache` (root) or `/tmp/hfcache-UID`, where colleagues find it. It keeps that file locked, which programs
//! see whatever their namespaces. So the files of nodes that were killed do no harm. Tokens are sent to the endpoint
//! in a file, so that needs more proof; see [`RegisteredNode::endpoint`].

use super::{DEFAULT_DIR, DataDir};
use anyhow::{Result, anyhow, bail};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use serde::{Deserialize, Serialize};
use std::fs::{File, Permissions, TryLockError};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredNode {
    pub pid: u32,
    pub data: PathBuf,
    pub mount: PathBuf,
    pub name: String,
    /// What the file says, which may be stale. Commands call [`Self::endpoint`].
    #[serde(flatten)]
    pub listed_endpoint: ListedEndpoint,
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

/// The Hub endpoint of a node. The default stands for one that is off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedEndpoint {
    /// The URL, once the node has the port.
    pub hub: Option<String>,
    /// The same for programs of this machine whose cache is the mount.
    pub mounted: Option<String>,
    /// Why the node cannot have the port.
    pub fault: Option<String>,
    /// Whether the node has not tried to get the port yet.
    pub is_starting: bool,
}

impl RegisteredNode {
    /// The endpoint that this node has now. Fails if it is neither bound nor off. Blocks during a restart.
    pub fn endpoint(&self) -> Result<ListedEndpoint> {
        for _ in 0..RESTART_POLLS {
            // Anybody can lock the file that a killed node has left, but only the node can listen next to it.
            let alive = file_of(&self.data).filter(|(file, _)| is_listening(&file.with_extension(SOCKET)));
            match alive.map(|(_, entry)| entry.listed_endpoint).filter(|listed| !listed.is_starting) {
                Some(ListedEndpoint { fault: Some(fault), .. }) => bail!(fault),
                Some(listed) => return Ok(listed),
                // The mount stays during a restart.
                None if mountinfo::top(&self.mount)?.is_some() => std::thread::sleep(POLL_INTERVAL),
                None => break,
            }
        }
        bail!("the node of {} is not ready; run `hfcache status` to find out why", self.mount.display())
    }

    /// The URL of [`Self::endpoint`], for clients with a cache of their own.
    pub fn endpoint_url(&self) -> Result<String> {
        let off = || anyhow!("the Hub endpoint of this node is off; see hub.listen in `hfcache config show`");
        self.endpoint()?.hub.ok_or_else(off)
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Together as long as the guard keeps the mount for the next process.
const RESTART_POLLS: u32 = 300;
/// Next to the file of a node is the socket that all users of the machine can open.
const SOCKET: &str = "sock";
const OF_ROOT: &str = "/run/hfcache";
const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// The entry of this process; removed when dropped, with its socket.
#[derive(Debug)]
pub struct Registration {
    entry: RegisteredNode,
    directory: PathBuf,
    /// The file is locked.
    listed: Option<(PathBuf, File)>,
}

impl Registration {
    /// Adds this node. If that fails, commands just need `--data`.
    pub fn new(entry: RegisteredNode) -> Self {
        let uid = rustix::process::geteuid().as_raw();
        // An administrator may have given that directory to the account of the node.
        let is_of_machine = uid == 0 || is_owned(OF_ROOT.as_ref(), uid);
        Self::in_directory(if is_of_machine { OF_ROOT.into() } else { directory_of(uid) }, entry)
    }

    fn in_directory(directory: PathBuf, entry: RegisteredNode) -> Self {
        // Somebody else may have taken its name.
        let is_own = is_owned(&directory, rustix::process::geteuid().as_raw());
        for (file, old) in entries(&directory) {
            // Anybody can lock the file that an earlier run of this node has left.
            if is_own && (old.data == entry.data || !is_locked(&file)) {
                remove(&file);
            }
        }
        let mut registration = Self { entry, directory, listed: None };
        registration.renew();
        registration
    }

    /// Writes the entry again if somebody has removed or changed it. Returns the path for its socket.
    pub fn renew(&mut self) -> Option<PathBuf> {
        let content = serde_json::to_vec(&self.entry).ok()?;
        if !self.listed.as_ref().is_some_and(|(path, file)| is_intact(path, file, &content)) {
            self.withdraw();
            let dir = &self.directory;
            self.listed = write(dir, self.entry.pid, &content)
                .inspect_err(|e| tracing::debug!(error = %e, dir = %dir.display(), "register node"))
                .ok();
        }
        self.listed.as_ref().map(|(path, _)| path.with_extension(SOCKET))
    }

    /// Changes the file in place, so that it keeps its lock and its socket.
    pub fn set_endpoint(&mut self, endpoint: ListedEndpoint) {
        self.entry.listed_endpoint = endpoint;
        if let (Some((_, file)), Ok(content)) = (&self.listed, serde_json::to_vec(&self.entry)) {
            let _renewed_later =
                file.write_all_at(&content, 0).and_then(|()| file.set_len(content.len() as u64));
        }
    }

    pub fn withdraw(&mut self) {
        let Some((path, file)) = self.listed.take() else { return };
        drop(file);
        // Another node may have taken the name.
        if !is_locked(&path) {
            remove(&path);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.withdraw();
    }
}

fn remove(file: &Path) {
    let _ = std::fs::remove_file(file.with_extension(SOCKET));
    let _ = std::fs::remove_file(file);
}

fn is_intact(path: &Path, file: &File, content: &[u8]) -> bool {
    let has_mode = |path: &Path, mode| path.metadata().is_ok_and(|about| about.mode() & mode == mode);
    path.metadata().is_ok_and(|named| file.metadata().is_ok_and(|own| own.ino() == named.ino()))
        && has_mode(path, FILE_MODE)
        && path.parent().is_some_and(|dir| has_mode(dir, DIRECTORY_MODE))
        && std::fs::read(path).is_ok_and(|found| found == content)
}

fn write(dir: &Path, pid: u32, content: &[u8]) -> std::io::Result<(PathBuf, File)> {
    // All users may see the running nodes, whatever the umask.
    std::fs::create_dir_all(dir)?;
    if !is_owned(dir, rustix::process::geteuid().as_raw()) {
        return Err(ErrorKind::PermissionDenied.into());
    }
    std::fs::set_permissions(dir, Permissions::from_mode(DIRECTORY_MODE))?;
    let mut path = dir.join(format!("{pid}.json"));
    let mut others = 0;
    // Nodes in different namespaces can have the same process ID.
    let mut file = loop {
        match File::options().write(true).create_new(true).mode(0o600).open(&path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => others += 1,
            created => break created?,
        }
        path = dir.join(format!("{pid}-{others}.json"));
    };
    let filled = file.lock().and_then(|()| file.write_all(content));
    filled
        .and_then(|()| file.set_permissions(Permissions::from_mode(FILE_MODE)))
        .inspect_err(|_| remove(&path))?;
    Ok((path, file))
}

/// Where the running node of a data directory listens for all users.
pub fn socket(data: &Path) -> Option<PathBuf> {
    Some(file_of(data)?.0.with_extension(SOCKET))
}

fn file_of(data: &Path) -> Option<(PathBuf, RegisteredNode)> {
    let mut all = entries(OF_ROOT.as_ref()).chain(of_users(|_| true));
    all.find(|(file, entry)| entry.data == data && is_locked(file))
}

fn is_owned(dir: &Path, uid: u32) -> bool {
    dir.symlink_metadata().is_ok_and(|about| about.is_dir() && about.uid() == uid)
}

fn directory_of(uid: u32) -> PathBuf {
    format!("/tmp/hfcache-{uid}").into()
}

/// The nodes of users other than root. Anybody can write to `/tmp`, so an entry only counts if the kernel says that its
/// author has made its mount.
fn of_users(is_wanted: impl Fn(u32) -> bool) -> Vec<(PathBuf, RegisteredNode)> {
    let mut found = Vec::new();
    for mount in
        mountinfo::mounts().unwrap_or_default().into_iter().filter(|mount| mount.kind == mount_point::TYPE)
    {
        let Some(owner) =
            mount.owner.filter(|owner| is_wanted(*owner) && is_owned(&directory_of(*owner), *owner))
        else {
            continue;
        };
        let is_it = |(file, entry): &(PathBuf, RegisteredNode)| entry.mount == mount.point && is_locked(file);
        found.extend(entries(&directory_of(owner)).filter(is_it));
    }
    found
}

/// The running nodes that a command uses without being told. Those of colleagues only count if there is no other,
/// and never for root.
pub fn running() -> Vec<RegisteredNode> {
    let me = rustix::process::geteuid().as_raw();
    let own = running_with(|uid| uid == me);
    if own.is_empty() && me != 0 { all_running() } else { own }
}

/// All running nodes that this user can name.
pub fn all_running() -> Vec<RegisteredNode> {
    running_with(|_| true)
}

fn running_with(is_wanted: impl Fn(u32) -> bool) -> Vec<RegisteredNode> {
    let mut found = running_in(OF_ROOT.as_ref());
    for (_, entry) in of_users(is_wanted) {
        if !found.contains(&entry) {
            found.push(entry);
        }
    }
    found
}

fn running_in(directory: &Path) -> Vec<RegisteredNode> {
    let mut found: Vec<RegisteredNode> = Vec::new();
    for (file, entry) in entries(directory) {
        if !found.contains(&entry) && is_locked(&file) {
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

fn is_locked(file: &Path) -> bool {
    File::open(file).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Does not wait for a node that accepts no more connections.
fn is_listening(path: &Path) -> bool {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let connected = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
        .and_then(|socket| connect(socket, &SocketAddrUnix::new(path)?));
    matches!(connected, Ok(()) | Err(Errno::AGAIN))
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
        several => Err(choose_among(several)),
    }
}

/// All commands that look for a node accept this option.
fn choose_among(nodes: &[RegisteredNode]) -> anyhow::Error {
    let list: Vec<String> =
        nodes.iter().map(|node| format!("  --mount {}  ({})", node.mount.display(), node.name)).collect();
    anyhow!("several nodes are running on this machine; choose one with --mount:\n{}", list.join("\n"))
}

/// The only running node. Users cannot read the data directory of root's node, but they can read this list.
pub fn only() -> Result<RegisteredNode> {
    let mut nodes = running();
    match nodes.len() {
        1 => Ok(nodes.remove(0)),
        0 => bail!("no running node found on this machine; start it or use --mount DIR"),
        _ => Err(choose_among(&nodes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn entry(data: &str) -> RegisteredNode {
        RegisteredNode {
            pid: 1,
            data: data.into(),
            mount: "/mnt".into(),
            name: "a".into(),
            listed_endpoint: ListedEndpoint::default(),
            bundle_keys: Vec::new(),
            intercepts: false,
            authority: None,
        }
    }

    #[test]
    fn only_nodes_that_lock_their_entry_are_running() {
        let registry = TempDir::new().unwrap();
        let place = registry.path().to_path_buf();
        std::fs::write(place.join("7.json"), serde_json::to_vec(&entry("/killed")).unwrap()).unwrap();
        std::fs::write(registry.path().join("torn.json"), "{\"da").unwrap();
        assert_eq!(running_in(&place), []);
        let both = ["/a", "/b"].map(|data| Registration::in_directory(place.clone(), entry(data)));
        assert_eq!(running_in(&place), ["/a", "/b"].map(entry), "although all have one process ID");
        assert!(!registry.path().join("7.json").exists(), "a new run deletes the entries of killed nodes");
        drop(both);
        assert_eq!(running_in(&place), []);
    }

    #[test]
    fn an_entry_comes_back_whatever_is_done_to_it() {
        let top = TempDir::new().unwrap();
        let place = top.path().join("hfcache");
        let mut registration = Registration::in_directory(place.clone(), entry("/a"));
        let harms: [fn(&Path) -> std::io::Result<()>; 4] = [
            |file| std::fs::remove_file(file),
            |file| std::fs::write(file, "{"),
            |file| std::fs::set_permissions(file, Permissions::from_mode(0o600)),
            |file| std::fs::remove_dir_all(file.parent().unwrap()),
        ];
        let file = place.join("1.json");
        for harm in harms {
            harm(&file).unwrap();
            assert_eq!(registration.renew(), Some(file.with_extension(SOCKET)));
            assert_eq!(
                (running_in(&place), file.metadata().unwrap().mode() & 0o777),
                (vec![entry("/a")], FILE_MODE)
            );
        }
    }
}
