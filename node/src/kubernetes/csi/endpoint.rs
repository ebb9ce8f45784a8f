//! The Hub endpoint for pods that have the cache as a volume. The kernel tells which process of which pod has opened a connection.
//! The plugin passes it on to a Unix socket of the node, as the user and with the groups of that process.

use super::http;
use super::records::Records;
use crate::client::user_dirs;
use crate::handlers::space::share::DERIVED;
use crate::kubernetes::local::{LocalNode, blocking};
use anyhow::{Context, Result};
use hfcache_hub::{User, socket_in};
use hyper::StatusCode;
use parking_lot::Mutex;
use rustix::fs::{Gid, Uid};
use rustix::thread::{
    CapabilitiesSecureBits, set_capabilities_secure_bits, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use std::collections::BTreeSet;
use std::fs::{read_dir, read_link, read_to_string};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncWriteExt, BufReader, copy_buf, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

const REFUSAL: &str = "this endpoint only answers pods on this machine that have the whole hfcache cache as a volume; add that \
                       volume, and use status.hostIP in HF_ENDPOINT";
/// How long a client waits while the node restarts.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Closing a connection with unread bytes would discard the last answer.
const LINGER: Duration = Duration::from_secs(2);
const BUFFER: usize = 64 << 10;
/// Everybody can connect, and each time all processes are looked at.
static SEARCHES: Semaphore = Semaphore::const_new(2);
/// By the last byte of an address, so that a pod has only one connection in the queue for a search.
static TURNS: [Semaphore; 256] = [const { Semaphore::const_new(1) }; 256];
/// The users whose directories for datasets were made.
static PREPARED: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

struct PodClient {
    user: User,
    may_write: bool,
}

pub async fn serve(listener: TcpListener, node: LocalNode, records: Records) {
    http::accept(listener, http::CONNECTIONS_MAX, move |stream| {
        pass_on(stream, node.clone(), records.clone())
    })
    .await;
}

async fn pass_on(stream: TcpStream, node: LocalNode, records: Records) {
    let Ok(from) = stream.peer_addr() else {
        return;
    };
    let Ok(to) = stream.local_addr() else {
        return;
    };
    let Ok(()) = stream.set_nodelay(true) else {
        return;
    };
    let last_byte = match from.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    let turn = TURNS[usize::from(last_byte)].acquire().await;
    let search = SEARCHES.acquire().await;
    let client = blocking(move || identify(&records, from, to)).await;
    drop((search, turn));
    let Some(client) = client else {
        tracing::info!(target: "hfcache_audit", client = %from.ip(), why = REFUSAL, "refused");
        return http::answer(stream, StatusCode::FORBIDDEN, REFUSAL.into()).await;
    };
    let (send, connected) = tokio::sync::oneshot::channel();
    // A thread of its own, because it never gets its rights back.
    let _started = std::thread::Builder::new().spawn(move || send.send(connect_as(&client, &node)).is_ok());
    let connected = async { anyhow::Ok(tokio::net::UnixStream::from_std(connected.await??)?) };
    match connected.await {
        Ok(hub) => relay(stream, hub).await,
        Err(e) => http::answer(stream, StatusCode::SERVICE_UNAVAILABLE, format!("{e:#}")).await,
    }
}

/// The node may refuse an upload without reading it. The client still has to get that answer.
async fn relay(mut client: TcpStream, mut hub: tokio::net::UnixStream) {
    let (from_client, mut to_client) = client.split();
    let (from_hub, mut to_hub) = hub.split();
    let mut from_client = BufReader::with_capacity(BUFFER, from_client);
    let mut from_hub = BufReader::with_capacity(BUFFER, from_hub);
    let requests = async {
        let _refused = copy_buf(&mut from_client, &mut to_hub).await;
        let _gone = (to_hub.shutdown().await, copy_buf(&mut from_client, &mut sink()).await);
        std::future::pending().await
    };
    let answers = async {
        let _gone = (copy_buf(&mut from_hub, &mut to_client).await, to_client.shutdown().await);
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        () = requests => {}
        () = answers => {}
    }
}

/// Finds the process that has this connection open, in the pods that have the cache.
fn identify(records: &Records, from: SocketAddr, to: SocketAddr) -> Option<PodClient> {
    let mut volumes = records.all().ok()?;
    volumes.retain(|volume| volume.path.has_cache());
    // A pod may have several.
    volumes.sort_by_key(|volume| !volume.is_writable());
    volumes.first()?;
    read_dir("/proc").ok()?.flatten().find_map(|process| {
        process.file_name().to_str()?.parse::<u32>().ok()?;
        let process = process.path();
        // With systemd, the names of control groups have underscores.
        let groups = read_to_string(process.join("cgroup")).ok()?.replace('_', "-");
        let volume =
            volumes.iter().find(|volume| groups.contains(&format!("pod{}", volume.asked.pod_uid)))?;
        has_connection(&process, from, to).then_some(())?;
        let user = user_in(&read_to_string(process.join("status")).ok()?)?;
        Some(PodClient { user, may_write: volume.is_writable() })
    })
}

/// Pods in the network of the machine all see the same connections, so the descriptor decides.
fn has_connection(process: &Path, from: SocketAddr, to: SocketAddr) -> bool {
    let find = |table| socket_in(&read_to_string(process.join(table)).ok()?, from, to);
    let Some((_, inode)) = ["net/tcp", "net/tcp6"].into_iter().find_map(find) else { return false };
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

/// Makes this thread the user for good.
fn connect_as(PodClient { user, may_write }: &PodClient, node: &LocalNode) -> Result<UnixStream> {
    let (_dir, path) = node.hub_socket(!may_write)?;
    let writable = may_write.then(|| node.mount().ok()).flatten();
    let uid = Uid::from_raw(user.uid);
    let groups = Vec::from_iter(user.gids.iter().copied().map(Gid::from_raw));
    let gid = *groups.first().context("the user has no group")?;
    let began = Instant::now();
    // Changing the user keeps the capabilities, to get through the private directory of the socket.
    set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
    set_thread_groups(&groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    let stream = loop {
        match UnixStream::connect(&path) {
            Err(_) if began.elapsed() < PATIENCE => std::thread::sleep(RETRY_AFTER),
            connected => break connected.context("the hfcache node of this machine does not answer")?,
        }
    };
    if let Some(mount) = writable.filter(|_| PREPARED.lock().insert(user.uid)) {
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
        let from = stream.local_addr().unwrap();
        let parent = std::os::unix::process::parent_id();
        assert!(has_connection(Path::new("/proc/self"), from, to));
        assert!(!has_connection(Path::new(&format!("/proc/{parent}")), from, to));
        let status = "Name:\tUid: 0\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\nGroups:\t9 10 \n";
        assert_eq!(user_in(status), Some(User { uid: 4, gids: vec![8, 9, 10] }));
    }
}
