//! Tests with clients that violate the protocol, using hand-made frames and records.

use crate::budget::HEADS;
use crate::frame::{FRAME_LEN, Frame, Type, decode_error};
use crate::identity::key::{NAME, NodeKey};
use crate::tls::{self, Purpose};
use crate::{Identity, NetConfig, Network, bulk, quic};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::select_all;
use hfcache_base::limits::{CALL_BODY_MAX, CALL_HEAD_MAX};
use hfcache_base::seam::{Answer, Net, Service, ServiceId};
use hfcache_base::{Epoch, Kind, Member, NodeId, Result};
use quinn::{Connection, ConnectionError, Endpoint, ReadError, ReadToEndError, RecvStream, SendStream};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

#[derive(Default)]
struct Count(AtomicUsize);

#[async_trait]
impl Service for Count {
    async fn serve(&self, _from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(Answer { head, body: Bytes::new() })
    }
}

struct Target {
    node: Arc<Network>,
    served: Arc<Count>,
}

async fn target() -> Target {
    let config = NetConfig { listen: "127.0.0.1:0".parse().unwrap(), advertise: None, run: 1, bulk: true };
    let node = Network::start(Identity::new_cluster().unwrap(), config).await.unwrap();
    let served = Arc::new(Count::default());
    node.serve(ServiceId::Shards, served.clone());
    Target { node, served }
}

fn endpoint() -> Endpoint {
    let socket = quic::bind_udp("QUIC/UDP", "127.0.0.1:0".parse().unwrap()).unwrap();
    quic::endpoint(socket, None, b"raw").unwrap()
}

impl Target {
    async fn dial(&self, key: &NodeKey, purpose: Purpose) -> Connection {
        let server = self.node.identity().key().hash();
        tls::connect(&endpoint(), key, self.node.listen(), vec![server], purpose, quic::LightEnds::Neither)
            .unwrap()
            .await
            .unwrap()
    }

    /// Makes these nodes members next to the target, starting with n2.
    fn admit(&self, keys: &[&NodeKey]) {
        let keys = [&[self.node.identity().key()], keys].concat();
        let addr = "127.0.0.1:9".parse().unwrap();
        let member = |(key, id): (&&NodeKey, u64)| Member { id: NodeId(id), addr, key: key.hash() };
        self.node.set_members(Epoch(1), keys.iter().zip(1..).map(member).collect());
    }

    async fn member(&self) -> Connection {
        let key = NodeKey::generate().unwrap();
        self.admit(&[&key]);
        self.dial(&key, Purpose::Member).await
    }

    fn served(&self) -> usize {
        self.served.0.load(Ordering::SeqCst)
    }
}

fn call(head: usize, body: usize) -> [u8; FRAME_LEN] {
    Frame { kind: Type::Call(ServiceId::Shards), deadline: Duration::from_secs(9), head, body }.encode()
}

/// Sends bytes on a stream and returns the kind of the error in the reply.
async fn refused(connection: &Connection, bytes: &[u8]) -> Kind {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    // The server may stop reading at any time.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let answer = recv.read_to_end(1 << 20).await.unwrap();
    let (frame, head) = answer.split_first_chunk::<FRAME_LEN>().unwrap();
    let frame = Frame::decode(frame).unwrap();
    assert_eq!((frame.kind, frame.head), (Type::Failed, head.len()));
    decode_error(head).kind()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_may_only_join() {
    let target = target().await;
    let key = NodeKey::generate().unwrap();
    let member = NodeKey::generate().unwrap();
    target.admit(&[&member]);
    let stranger = target.dial(&key, Purpose::Join).await;
    let ping = Frame { kind: Type::Ping, deadline: Duration::ZERO, head: 0, body: 0 }.encode();
    assert_eq!(refused(&stranger, &[&call(1, 0)[..], b"x"].concat()).await, Kind::Unauthorized);
    assert_eq!(refused(&stranger, &ping).await, Kind::Unauthorized);
    let join = |head| Frame { kind: Type::Join, deadline: Duration::ZERO, head, body: 0 }.encode();
    assert_eq!(refused(&stranger, &join(1 << 19)).await, Kind::Unauthorized);
    assert_eq!(refused(&stranger, &join(1 << 21)).await, Kind::Protocol);
    assert_eq!(refused(&stranger, &[&join(5)[..], b"hello"].concat()).await, Kind::Version);
    // It cannot use the bulk transport either, because its connection has no session there.
    let mut tcp = TcpStream::connect(target.node.listen()).await.unwrap();
    let session = bulk::session_key(&stranger).unwrap();
    tcp.write_all(&[&b"hfB1"[..], &session, &[0; 16]].concat()).await.unwrap();
    assert_eq!(tcp.read(&mut [0; 20]).await.unwrap_or(0), 0);
    // Connections for members are closed without a reply. A stolen certificate is useless without its private
    // key.
    let thief = Arc::new(Thief(member.certificate().clone(), key.pkcs8().to_vec()));
    let stolen =
        tls::client_config(thief, vec![target.node.identity().key().hash()], Purpose::Member).unwrap();
    let stolen = endpoint()
        .connect_with(quic::client(stolen, quic::LightEnds::Neither), target.node.listen(), NAME)
        .unwrap();
    // The client may finish the handshake before the server rejects it.
    for connection in [Ok(target.dial(&key, Purpose::Member).await), stolen.await].into_iter().flatten() {
        assert!(crate::quic::rpc::ping(&connection).await.is_err());
    }
    let connection = target.dial(&member, Purpose::Member).await;
    crate::quic::rpc::ping(&connection).await.unwrap();
    assert_eq!(target.served(), 0);
}

/// Presents a certificate, but signs with another key.
#[derive(Debug)]
struct Thief(CertificateDer<'static>, Vec<u8>);

impl ResolvesClientCert for Thief {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(self.1.clone()));
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
        Some(Arc::new(CertifiedKey::new(vec![self.0.clone()], key)))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_beyond_the_limits_are_refused() {
    let target = target().await;
    let member = target.member().await;
    assert_eq!(refused(&member, &call(CALL_HEAD_MAX + 1, 0)).await, Kind::Protocol);
    assert_eq!(refused(&member, &call(0, CALL_BODY_MAX + 1)).await, Kind::Protocol);
    let mut other = call(0, 0);
    other[0] = 9;
    assert_eq!(refused(&member, &other).await, Kind::Version);
    other = call(0, 0);
    other[2] = 99;
    assert_eq!(refused(&member, &other).await, Kind::NotSupported);
    // Truncated, and too long.
    assert_eq!(refused(&member, &call(0, 0)[..7]).await, Kind::Protocol);
    assert_eq!(refused(&member, &[&call(5, 0)[..], b"abc"].concat()).await, Kind::Protocol);
    assert_eq!(refused(&member, &[&call(1, 1)[..], b"abc"].concat()).await, Kind::Protocol);
    assert_eq!(
        refused(&member, &Frame { kind: Type::Done, deadline: Duration::ZERO, head: 0, body: 0 }.encode())
            .await,
        Kind::Protocol
    );
    assert_eq!(target.served(), 0);
    // The connection still works.
    crate::quic::rpc::ping(&member).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_connection_without_the_keys_is_closed() {
    let target = target().await;
    let member = target.member().await;
    crate::quic::rpc::ping(&member).await.unwrap();
    let key = bulk::session_key(&member).unwrap();
    // An eavesdropper on the greeting knows the session key, but not the keys of the records.
    for record in [&[0u8; 40][..], &[255; 40], &[16, 0, 0, 0, 1, 2, 3], &[0, 0, 4, 0]] {
        let mut tcp = TcpStream::connect(target.node.listen()).await.unwrap();
        tcp.write_all(&[&b"hfB1"[..], &key, &[0; 16]].concat()).await.unwrap();
        let mut welcome = [0; 20];
        tcp.read_exact(&mut welcome).await.unwrap();
        assert_eq!(&welcome[..4], b"hfB1");
        tcp.write_all(record).await.unwrap();
        tcp.shutdown().await.unwrap();
        assert_eq!(tcp.read(&mut [0; 64]).await.unwrap_or(0), 0);
    }
    // Each greeting produces new keys, so a recorded connection cannot be replayed.
    let mut nonces = Vec::new();
    for _ in 0..2 {
        let mut tcp = TcpStream::connect(target.node.listen()).await.unwrap();
        tcp.write_all(&[&b"hfB1"[..], &key, &[0; 16]].concat()).await.unwrap();
        let mut welcome = [0; 20];
        tcp.read_exact(&mut welcome).await.unwrap();
        nonces.push(welcome);
    }
    assert_ne!(nonces[0], nonces[1]);
    assert_eq!(target.served(), 0);
}

/// Counts the bytes of the calls that it has got, and never answers.
#[derive(Default)]
struct Hold(AtomicUsize);

#[async_trait]
impl Service for Hold {
    async fn serve(&self, _from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        self.0.fetch_add(head.len(), Ordering::SeqCst);
        std::future::pending().await
    }
}

const LONG: Duration = Duration::from_secs(120);

async fn members(target: &Target, count: usize) -> Vec<Connection> {
    let keys: Vec<NodeKey> = (0..count).map(|_| NodeKey::generate().unwrap()).collect();
    target.admit(&keys.iter().collect::<Vec<_>>());
    let mut connections = Vec::new();
    for key in &keys {
        connections.push(target.dial(key, Purpose::Member).await);
    }
    connections
}

/// Starts a call and sends this much of its head. Keep the stream, or the call is canceled.
async fn begin(
    member: &Connection,
    service: ServiceId,
    head: usize,
    sent: usize,
) -> (SendStream, RecvStream) {
    let (mut send, recv) = member.open_bi().await.unwrap();
    let frame = Frame { kind: Type::Call(service), deadline: LONG, head, body: 0 };
    // The server may defer it at any time.
    let _ = send.write_all(&[&frame.encode()[..], &vec![0; sent]].concat()).await;
    if sent == head {
        let _ = send.finish();
    }
    (send, recv)
}

async fn ask(member: &Connection, service: ServiceId, head: usize) -> Result<Answer> {
    let asked =
        crate::quic::rpc::exchange(member, Type::Call(service), LONG, vec![0; head].into(), Vec::new());
    timeout(LONG, asked).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heads_are_held_within_a_budget() {
    const HEAD: usize = 4 << 20;
    let target = target().await;
    let held = Arc::new(Hold::default());
    target.node.serve(ServiceId::Meta, held.clone());
    target.node.serve(ServiceId::Raft, target.served.clone());
    let mut streams = Vec::new();
    for (before, member) in members(&target, 5).await.iter().enumerate() {
        // Three calls may wait, so one is deferred.
        let expected = HEADS.total.min((before + 1) * HEADS.share);
        let calls = (expected - held.0.load(Ordering::SeqCst)) / HEAD + 4;
        let mut own = Vec::new();
        for _ in 0..calls {
            own.push(begin(member, ServiceId::Meta, HEAD, HEAD).await);
        }
        let resets = select_all(own.iter_mut().map(|(_, recv)| Box::pin(recv.received_reset())));
        assert_eq!(timeout(LONG, resets).await.unwrap().0.unwrap(), Some(quic::code::FULL));
        let arrived = async {
            while held.0.load(Ordering::SeqCst) < expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(LONG, arrived).await.unwrap();
        // The calls that wait leave room on the connection, and Raft has its own pool.
        ask(member, ServiceId::Raft, 1 << 20).await.unwrap();
        assert_eq!(held.0.load(Ordering::SeqCst), expected);
        streams.push(own);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_stall_in_a_head_hold_up_nobody() {
    let target = target().await;
    target.node.serve(ServiceId::Raft, target.served.clone());
    target.node.serve(ServiceId::Meta, target.served.clone());
    let members = members(&target, 2).await;
    let mut stalled = Vec::new();
    for service in [ServiceId::Raft, ServiceId::Meta, ServiceId::Shards] {
        for _ in 0..8 {
            stalled.push(begin(&members[0], service, CALL_HEAD_MAX, 100).await);
        }
    }
    for service in [ServiceId::Raft, ServiceId::Meta, ServiceId::Shards] {
        ask(&members[0], service, 100).await.unwrap();
        ask(&members[1], service, 1 << 20).await.unwrap();
    }
    // It is deferred until the stalled calls have lost their memory.
    ask(&members[0], ServiceId::Raft, 5 << 20).await.unwrap();
    for (_, recv) in &mut stalled {
        match timeout(LONG, recv.read_to_end(1 << 20)).await.unwrap() {
            Ok(reply) => assert_eq!(decode_error(&reply[FRAME_LEN..]).kind(), Kind::TimedOut),
            Err(e) => assert_eq!(e, ReadToEndError::Read(ReadError::Reset(quic::code::FULL))),
        }
    }
}

#[test]
fn a_restarted_node_resets_the_connections_of_its_last_run() {
    let key = NodeKey::generate().unwrap();
    let socket = quic::bind_udp("QUIC/UDP", "127.0.0.1:0".parse().unwrap()).unwrap();
    let start = |runtime: &Runtime| {
        let _entered = runtime.enter();
        let accepting = quic::server(tls::server_config(&key).unwrap(), NodeId(1));
        quic::endpoint(socket.try_clone().unwrap(), Some(accepting), key.pkcs8()).unwrap()
    };
    let [first_run, rest] = [(); 2].map(|()| Runtime::new().unwrap());
    let server = start(&first_run);
    let accepted = first_run.spawn(async move {
        let connection = server.accept().await.unwrap().await.unwrap();
        let (mut send, _) = connection.accept_bi().await.unwrap();
        send.finish().unwrap();
        connection
    });
    let connection = rest.block_on(async {
        let own = NodeKey::generate().unwrap();
        let at = socket.local_addr().unwrap();
        let dialed =
            tls::connect(&endpoint(), &own, at, vec![key.hash()], Purpose::Member, quic::LightEnds::One);
        let connection = dialed.unwrap().await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.finish().unwrap();
        recv.read_to_end(0).await.unwrap();
        connection
    });
    // As in a crash, the connection is never closed.
    let _still_open = rest.block_on(accepted).unwrap();
    drop(first_run);
    let _server = start(&rest);
    rest.block_on(async {
        timeout(LONG, quic::rpc::ping(&connection)).await.expect("no reset arrives").unwrap_err();
        assert_eq!(connection.close_reason(), Some(ConnectionError::Reset));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_turns_handshakes_away_is_crowded_until_it_is_silent() {
    let node = target().await.node;
    let key = NodeKey::generate().unwrap();
    let id = NodeId(2);
    let socket = quic::bind_udp("QUIC/UDP", "127.0.0.1:0".parse().unwrap()).unwrap();
    let server = quic::server(tls::server_config(&key).unwrap(), id);
    let crowded = quic::endpoint(socket, Some(server), b"raw").unwrap();
    node.set_members(Epoch(1), vec![Member { id, addr: crowded.local_addr().unwrap(), key: key.hash() }]);
    let until = async |is_crowded: bool| {
        while node.is_crowded(id) != is_crowded {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let refusing = async {
        while let Some(incoming) = crowded.accept().await {
            incoming.refuse();
        }
    };
    assert!(!node.is_crowded(id));
    tokio::select! {
        noticed = timeout(Duration::from_secs(60), until(true)) => noticed.unwrap(),
        () = refusing => panic!("the endpoint has closed"),
    }
    timeout(Duration::from_secs(60), until(false)).await.unwrap();
}
