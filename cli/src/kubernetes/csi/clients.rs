//! Who is at the other end of a connection. The kernel tells which process of which pod has opened it.

use super::records::{Records, VolumeRecord};
use crate::client::user_dirs;
use crate::kubernetes::local::{LocalNode, blocking};
use anyhow::{Context, Result};
use hfcache_base::access::User;
use hfcache_endpoint::{only_socket_from, socket_in};
use hfcache_fuse::kernel::procfs::proc_text;
use hfcache_node::handlers::space::share::DERIVED;
use parking_lot::Mutex;
use rustix::fs::{Gid, Uid};
use rustix::net::sockopt::{ip_original_dst, ipv6_original_dst};
use rustix::thread::{
    CapabilitiesSecureBits, set_capabilities_secure_bits, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{read_dir, read_link, read_to_string};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// How long a client waits while the node restarts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The users whose directories for datasets were made.
static PREPARED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

pub enum PodClient {
    /// The client's pod has the whole cache as a volume.
    WithCache {
        user: User,
        may_write: bool,
    },
    InNamespace(String),
}

pub struct PodClients {
    records: Records,
    pod_logs: PathBuf,
    /// Everybody can connect, and a search may look at all processes.
    searches: Semaphore,
    /// The process that was found last, by the last byte of its address. A search begins there. The lock
    /// keeps a pod from having more than one connection in the queue.
    last_found: [tokio::sync::Mutex<Option<PathBuf>>; 256],
}

impl PodClients {
    pub fn new(records: Records, pod_logs: PathBuf) -> Arc<Self> {
        let last_found = std::array::from_fn(|_| Default::default());
        Arc::new(Self { records, pod_logs, searches: Semaphore::new(2), last_found })
    }

    pub async fn identify(self: Arc<Self>, stream: &TcpStream) -> Option<PodClient> {
        let from = stream.peer_addr().ok()?;
        let (last_byte, original) = match from.ip() {
            IpAddr::V4(ip) => (ip.octets()[3], ip_original_dst(stream).map(SocketAddr::from)),
            IpAddr::V6(ip) => (ip.octets()[15], ipv6_original_dst(stream).map(SocketAddr::from)),
        };
        // The client's socket has the address of the Service, which the kernel has translated.
        let to = original.or_else(|_| stream.local_addr()).ok()?;
        let mut last_found = self.last_found[usize::from(last_byte)].lock().await;
        let _search = self.searches.acquire().await;
        let first = last_found.clone();
        let this = self.clone();
        let (process, client) = blocking(move || {
            let (process, pod_uid) = find_process(first, from, to)?;
            this.describe(&process, &pod_uid).map(|client| (process, client))
        })
        .await?;
        *last_found = Some(process);
        Some(client)
    }

    fn describe(&self, process: &Path, pod_uid: &str) -> Option<PodClient> {
        let mut caches = self.records.all().ok()?;
        caches.retain(|volume| volume.asked.pod_uid == pod_uid && volume.path.has_cache());
        if !caches.is_empty() {
            let user = user_in(&proc_text(process.join("status"))?)?;
            return Some(PodClient::WithCache {
                user,
                may_write: caches.iter().any(VolumeRecord::is_writable),
            });
        }
        // These are called NAMESPACE_POD_UID. Asking the API would need the right to read all pods.
        read_dir(&self.pod_logs).ok()?.flatten().find_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let (namespace, _pod) = name.strip_suffix(pod_uid)?.strip_suffix('_')?.split_once('_')?;
            Some(PodClient::InNamespace(namespace.to_owned()))
        })
    }
}

/// The directory in `/proc` of the process that has this connection open, and the UID of its pod.
fn find_process(first: Option<PathBuf>, from: SocketAddr, to: SocketAddr) -> Option<(PathBuf, String)> {
    let all = read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let mut by_network = BTreeMap::new();
    first.into_iter().chain(all).find_map(|process| {
        let pod_uid = pod_in(&read_to_string(process.join("cgroup")).ok()?)?;
        let network = read_link(process.join("ns/net")).ok()?;
        if !by_network.contains_key(&network) {
            by_network.insert(network.clone(), find_socket(&process, from, to).ok()?);
        }
        has_open(&process, by_network[&network]?).then_some((process, pod_uid))
    })
}

/// The UID of a pod, from `/proc/PID/cgroup`. The outermost counts, because a pod may name the groups below
/// its own.
fn pod_in(groups: &str) -> Option<String> {
    groups.split(['/', '\n']).find_map(|name| {
        // With systemd, the names have underscores.
        let uid = name.trim_end_matches(".slice").rsplit_once("pod")?.1.replace('_', "-");
        (uid.len() >= 32 && uid.chars().all(|c| c.is_ascii_hexdigit() || c == '-')).then_some(uid)
    })
}

/// The inode of a connection in the network of a process. Fails if that has ended.
fn find_socket(process: &Path, from: SocketAddr, to: SocketAddr) -> std::io::Result<Option<u64>> {
    let table = read_to_string(process.join("net/tcp"))?;
    let table = table + &read_to_string(process.join("net/tcp6")).unwrap_or_default();
    if let Some((_, inode)) = socket_in(&table, from, to) {
        return Ok(Some(inode));
    }
    // If eBPF has translated the address of the Service, nothing says what it was. The client's address is
    // then enough, but only if that is its pod's own: masqueraded clients share the one of the machine.
    let network = read_link(process.join("ns/net"))?;
    let is_shared = ["/proc/1/ns/net", "/proc/self/ns/net"]
        .iter()
        .any(|of| read_link(of).is_ok_and(|other| other == network));
    if is_shared || from.ip().to_canonical().is_loopback() {
        return Ok(None);
    }
    Ok(only_socket_from(&table, from))
}

/// Pods in the network of the machine all see the same connections, so the descriptor decides.
fn has_open(process: &Path, inode: u64) -> bool {
    let socket = format!("socket:[{inode}]");
    let mut open = read_dir(process.join("fd")).into_iter().flatten().flatten();
    open.any(|file| read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket.as_str()))
}

/// The IDs that count for files, from `/proc/PID/status`.
pub(super) fn user_in(status: &str) -> Option<User> {
    let ids = |key: &str| -> Option<Vec<u32>> {
        let line = status.lines().find_map(|line| line.strip_prefix(key))?;
        line.split_whitespace().map(|id| id.parse().ok().filter(|id| *id != u32::MAX)).collect()
    };
    Some(User { uid: *ids("Uid:")?.get(3)?, gids: [vec![*ids("Gid:")?.get(3)?], ids("Groups:")?].concat() })
}

/// Connects to the endpoint of the node as a user.
pub async fn connect(node: LocalNode, user: User, may_write: bool) -> Result<tokio::net::UnixStream> {
    let (send, connected) = tokio::sync::oneshot::channel();
    // A thread of its own, because it never gets its rights back.
    std::thread::Builder::new().spawn(move || send.send(connect_as(&node, &user, may_write)).is_ok())?;
    Ok(tokio::net::UnixStream::from_std(connected.await??)?)
}

/// Makes this thread the user for good.
fn connect_as(node: &LocalNode, user: &User, may_write: bool) -> Result<UnixStream> {
    let (_dir, path) = node.hub_socket(!may_write)?;
    let writable = if may_write { node.mount().ok() } else { None };
    let uid = Uid::from_raw(user.uid);
    let groups: Vec<_> = user.gids.iter().copied().map(Gid::from_raw).collect();
    let gid = *groups.first().context("the user has no group")?;
    let began = Instant::now();
    // Changing the user keeps the capabilities, to get through the private directory of the socket.
    set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
    set_thread_groups(&groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    let stream = loop {
        match UnixStream::connect(&path) {
            Err(_) if began.elapsed() < CONNECT_TIMEOUT => std::thread::sleep(RETRY_AFTER),
            connected => break connected.context("the hfcache node of this machine does not answer")?,
        }
    };
    let is_first = writable.is_some() && PREPARED.lock().insert(user.uid);
    if is_first && let Some(mount) = writable {
        // As `hfcache env` does. Clients would create them for everybody to read.
        for error in DERIVED.iter().filter_map(|name| user_dirs::directory(&mount.here, name, None).err()) {
            tracing::warn!(uid = user.uid, error = format!("{error:#}"), "create the directories of a user");
        }
    }
    stream.set_nonblocking(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_found_with_its_user() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let stream = std::net::TcpStream::connect(to).unwrap();
        let inode = find_socket(Path::new("/proc/self"), stream.local_addr().unwrap(), to).unwrap().unwrap();
        let parent = std::os::unix::process::parent_id();
        assert!(has_open(Path::new("/proc/self"), inode));
        assert!(!has_open(Path::new(&format!("/proc/{parent}")), inode));
        let status = "Name:\tUid: 0\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\nGroups:\t9 10 \n";
        assert_eq!(user_in(status), Some(User { uid: 4, gids: vec![8, 9, 10] }));
    }

    #[test]
    fn a_pod_is_known_by_its_outermost_control_group() {
        let uid = "0a1b2c3d-0000-4000-8000-0123456789ab";
        for groups in [
            format!("9:rdma:/\n4:memory:/kubepods/besteffort/pod{uid}/abc/pod{}\n", "f".repeat(32)),
            format!("0::/kubepods.slice/kubepods-burstable-pod{}.slice/abc.scope\n", uid.replace('-', "_")),
        ] {
            assert_eq!(pod_in(&groups).as_deref(), Some(uid));
        }
        assert_eq!(pod_in("0::/system.slice/podman.service\n"), None);
    }
}
