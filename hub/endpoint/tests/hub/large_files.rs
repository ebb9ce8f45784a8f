//! Files that are too large for Python clients over plain HTTP. The limit is low here, for the clients and
//! for the endpoint, which runs in this process on an in-memory cluster.

use aws_lc_rs::digest::{SHA256, digest};
use hfcache_base::access::User;
use hfcache_cache::ClusterCache;
use hfcache_endpoint::{Hub, HubOptions, TcpAccess, Tls, serve_tcp};
use hfcache_sim::mini::{FastClock, Node, ROOT, World, noise};
use hfcache_tests::certificates::Authority;
use hfcache_tests::hf::{self, Client, Pins};
use hfcache_tests::pattern::hex;
use serde_json::json;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const LIMIT: u64 = 1 << 20;
/// More than one of the parts that clients are told.
const SIZE: usize = (33 << 20) + 77;
/// After so many bytes from the server, some connections break.
const BROKEN_AFTER: u64 = 3 << 20;

/// A cluster with one model, which has a large file.
struct Model {
    node: Node,
    sha256: String,
}

impl Model {
    async fn new() -> Self {
        let node = World::empty().node();
        let content = noise(1, SIZE);
        let sha256 = hex(digest(&SHA256, &content).as_ref());
        let mut dirs = vec![];
        for path in [&["refs"][..], &["blobs"], &["snapshots", COMMIT], &["trees"]] {
            let mut at = ROOT;
            for name in [&["hub", "models--acme--huge"], path].concat() {
                at = match node.lookup(at, name).await {
                    Ok(found) => found.attr.ino,
                    Err(_) => node.mkdir(at, name).await.expect("make a directory"),
                };
            }
            dirs.push(at);
        }
        node.put(dirs[0], "main", COMMIT.as_bytes()).await;
        node.put(dirs[1], &sha256, &content).await;
        node.symlink(dirs[2], "model.bin", &format!("../../blobs/{sha256}")).await.expect("link the blob");
        let file = json!({ "size": SIZE, "blob_id": COMMIT, "lfs_sha256": sha256, "lfs_size": SIZE });
        let tree = json!({ "format_version": 1, "files": { "model.bin": file } }).to_string();
        node.put(dirs[3], &format!("{COMMIT}.json"), tree.as_bytes()).await;
        Self { node, sha256 }
    }

    /// Starts an endpoint, and returns its address.
    async fn serve(&self, plain_max: u64, access: TcpAccess) -> SocketAddr {
        let options = HubOptions { plain_max, ..HubOptions::new(Arc::new(FastClock::default())) };
        let hub = Hub::new(&ClusterCache::new(&self.node.files, ROOT), options);
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("listen");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(serve_tcp(hub, listener, access, Arc::new(|uid| Some(User { uid, gids: vec![uid] }))));
        address
    }
}

/// Passes connections on. The first ones that transfer much break.
fn unreliable(server: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
    let address = listener.local_addr().expect("an address");
    let left = Arc::new(AtomicU32::new(3));
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.expect("accept a client");
            let server = TcpStream::connect(server).expect("connect to the endpoint");
            let twin = |stream: &TcpStream| stream.try_clone().expect("clone a socket");
            let mut from = twin(&client);
            let mut to = twin(&server);
            thread::spawn(move || {
                let _ = std::io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            });
            let left = Arc::clone(&left);
            thread::spawn(move || pass_on(server, client, &left));
        }
    });
    address
}

fn pass_on(mut server: TcpStream, mut client: TcpStream, left: &AtomicU32) {
    let mut buffer = vec![0; 64 << 10];
    let mut passed = 0;
    while let Ok(read @ 1..) = server.read(&mut buffer) {
        passed += read as u64;
        let breaks = |left: u32| left.checked_sub(1);
        let is_broken =
            passed > BROKEN_AFTER && left.try_update(Ordering::SeqCst, Ordering::SeqCst, breaks).is_ok();
        if is_broken || client.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    let _ = client.shutdown(Shutdown::Both);
    let _ = server.shutdown(Shutdown::Both);
}

fn client(pins: Pins, url: &str, home: &Path) -> Client {
    let client = Client::at(pins, url, &home.join("hub"), home).with_env("HF_XET_CACHE", home.join("xet"));
    // This machine may have turned off the protocol that is tested here.
    let client = client.with_env("HF_HUB_DISABLE_XET", "0");
    // Otherwise, it waits for several seconds after each interruption.
    client.with_env("HF_XET_CLIENT_RETRY_BASE_DELAY", "50ms")
}

const FETCH: [&str; 3] = ["acme/huge", "--http-max", "1048576"];

/// Also if connections break, with and without TLS.
#[tokio::test(flavor = "multi_thread")]
async fn python_clients_load_files_that_are_too_large_for_plain_http() {
    let scratch = tempfile::tempdir().expect("create a directory");
    let model = Model::new().await;
    let home = scratch.path();
    let authority = Authority::new(home);
    let made = authority.issue("server", Ipv4Addr::LOCALHOST.into());
    let tls = Arc::new(Tls::new(&made.certificate, &made.key).expect("a certificate"));
    for (pins, tls) in [(Pins::Newest, None), (Pins::Newest, Some(tls)), (Pins::Hub0, None)] {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let address = model
            .serve(LIMIT, TcpAccess { tls, token: Some("hf_secret".into()), ..TcpAccess::default() })
            .await;
        let url = format!("{scheme}://{}", unreliable(address));
        let home = home.join(format!("{pins:?}-{scheme}"));
        let mut client = client(pins, &url, &home).with_token("hf_secret");
        for (name, value) in authority.variables() {
            client = client.with_env(name, value);
        }
        let seen = tokio::task::spawn_blocking(move || client.fetch(&FETCH)).await.expect("the client ends");
        assert_eq!(seen["files"]["model.bin"], model.sha256, "{pins:?} {scheme}");
    }
}

/// Otherwise, the test above would prove nothing.
#[tokio::test(flavor = "multi_thread")]
async fn clients_refuse_them_over_plain_http() {
    let scratch = tempfile::tempdir().expect("create a directory");
    let model = Model::new().await;
    let home = scratch.path();
    let address = model.serve(u64::MAX, TcpAccess::default()).await;
    let client = client(Pins::Newest, &format!("http://{address}"), home);
    let ended = tokio::task::spawn_blocking(move || hf::end(hf::start(client.script("fetch.py", &FETCH))));
    let output = ended.await.expect("the client ends").stderr;
    assert!(String::from_utf8_lossy(&output).contains("too large"), "{}", String::from_utf8_lossy(&output));
}
