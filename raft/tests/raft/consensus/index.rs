//! The index in a cluster, and what questions and lookups cost a light member. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::Cluster;
use super::light::{add_light_member, start_light_member};
use futures::future::join_all;
use hfcache_base::meta::{NewNode, Op, Reply, Usage};
use hfcache_base::seam::{Meta, MetaView, ServiceId};
use hfcache_base::{Feature, InodeId, NodeId, Result};
use hfcache_sim::SimDisk;
use hfcache_sim::mini::chunks::MemChunks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(25);
const HASH: &str = "0123456789abcdef0123456789abcdef01234567";
const ROOT: InodeId = InodeId::ROOT;

async fn make(meta: &dyn Meta, parent: InodeId, name: &str, node: NewNode) -> InodeId {
    let op = Op::Create {
        parent,
        name: name.into(),
        node,
        mode: 0o755,
        umask: 0,
        uid: 7,
        gid: 7,
        exclusive: true,
    };
    let Reply::Entry { attr, .. } = meta.commit(op).await.unwrap() else { panic!("no entry") };
    attr.ino
}

fn repo(number: usize) -> String {
    format!("models--Org{number}--name")
}

/// A directory with so many files.
async fn fill(meta: &dyn Meta, name: &str, files: usize) -> InodeId {
    let dir = make(meta, ROOT, name, NewNode::Directory).await;
    for some in Vec::from_iter((0..files).map(repo)).chunks(250) {
        join_all(some.iter().map(|name| make(meta, dir, name, NewNode::File))).await;
    }
    dir
}

async fn read<T>(meta: &dyn Meta, read: impl Fn(&dyn MetaView) -> Result<T>) -> T {
    meta.read(TIMEOUT, read).await.unwrap()
}

/// The bytes and the calls of a member for some work.
async fn cost(cluster: &Cluster, id: NodeId, work: impl Future<Output = ()>) -> (usize, u64) {
    let spent = || (cluster.wires.bytes_of(id), cluster.wires.script.calls_by(ServiceId::Home, id));
    let before = spent();
    work.await;
    (spent().0 - before.0, spent().1 - before.1)
}

async fn wait_for_index(cluster: &Cluster) {
    let has_index = || cluster.nodes.values().all(|node| node.read_stale().index_status().unwrap().is_some());
    cluster.wait("the index", has_index).await;
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_cluster_builds_the_index_and_then_rests() {
    let mut cluster = Cluster::new();
    cluster.version = Feature::Index.version() - 1;
    cluster.found(3).await;
    let hub = fill(cluster.node(1).as_ref(), "hub", 1_100).await;
    let wanted = vec![repo(7).into_bytes()];
    let replica: &dyn Meta = cluster.node(1).as_ref();
    assert_eq!(read(replica, |view| view.indexed_names(hub, b"", None, 9)).await, None);
    assert_eq!(read(replica, |view| view.names_like(hub, b"MODELS--org7--", None, 9)).await, wanted);

    cluster.version = hfcache_base::wire::VERSION;
    cluster.kill_all().await;
    for n in 1..=3 {
        cluster.open(n).await;
    }
    for node in cluster.nodes.values() {
        node.member.open_session().await.unwrap();
    }
    let (_, light) = add_light_member(&cluster).await;
    wait_for_index(&cluster).await;
    cluster.nodes.values().for_each(|node| assert_eq!(node.index_difference().unwrap(), None));
    assert_eq!(read(&*light, |view| view.indexed_names(hub, b"MODELS--org7--", None, 9)).await, Some(wanted));
    assert_eq!((&*light as &dyn Meta).check_index(&*cluster.clock).await.unwrap(), Some(0));
    sleep(Duration::from_secs(5)).await;
    let applied = cluster.node(1).status().applied;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.node(1).status().applied, applied);
}

#[tokio::test(start_paused = true)]
async fn a_light_member_pays_for_what_it_asks() {
    let cluster = Cluster::founded(1).await;
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.node(1).read_stale().index_status().unwrap().is_some(), "a new cluster has an index");
    let (id, light) = add_light_member(&cluster).await;
    let light: &dyn Meta = &*light;
    let replica: &dyn Meta = cluster.node(1).as_ref();
    replica.commit(Op::SetTrash { retention: 600 }).await.unwrap();
    let small = fill(replica, "small", 30).await;
    let hub = fill(replica, "hub", 3_000).await;
    let listed = fill(replica, "listed", 1_000).await;
    let file = make(replica, small, HASH, NewNode::File).await;
    make(replica, hub, "link", NewNode::Symlink(format!("../{HASH}").into())).await;
    let unlink = |name: String| replica.commit(Op::Unlink { parent: hub, name: name.into(), hold: false });
    assert!(join_all((2_800..3_000).map(repo).map(unlink)).await.iter().all(Result::is_ok));

    let questions = async {
        let names = read(light, |view| view.indexed_names(hub, b"models--org77--", None, 9)).await;
        assert_eq!(names, Some(vec![repo(77).into()]));
        assert_eq!(read(light, |view| view.dirs_with_file(HASH, InodeId(0), 9)).await, Some(vec![small]));
        assert_eq!(read(light, |view| view.dirs_with_link(HASH, 9)).await, Some(vec![hub]));
        assert_eq!(read(light, |view| view.hash_names(file)).await, Some(vec![HASH.into()]));
        assert_eq!(light.trash_usage().await.unwrap(), [(7, Usage { bytes: 0, inodes: 200 })].into());
        assert_eq!(light.trash_below(format!("hub/{}", repo(2_900)).as_bytes(), 9).await.unwrap().len(), 1);
    };
    let (bytes, _) = cost(&cluster, id, questions).await;
    println!("six questions: {bytes} bytes");
    assert!(bytes < 3_000, "{bytes}");
    assert_eq!(
        light.trash_below(b"hub", 200).await.unwrap(),
        read(replica, |view| view.trash(None, 999)).await
    );
    assert!(light.trash_below(b"hub", 199).await.is_err());

    let find = async |dir, numbers: std::ops::Range<usize>| {
        for name in numbers.map(repo) {
            read(light, |view| view.lookup(dir, name.as_bytes())).await;
        }
    };
    for dir in [small, hub] {
        let (bytes, calls) = cost(&cluster, id, find(dir, 0..1)).await;
        println!("one lookup: {bytes} bytes, {calls} calls");
        assert!(bytes < 2_000, "{bytes}");
    }
    // Up to 24 small parts come before the 16 large ones, and each request interrupts one that waits for news.
    let (_, calls) = cost(&cluster, id, find(hub, 1..2_800)).await;
    println!("all lookups: {calls} calls");
    assert!(calls <= 2 * (24 + 16) + 2, "{calls}");
    let list = async { assert_eq!(read(light, |view| view.readdir(listed, 0, 9_999)).await.len(), 1_000) };
    let (_, calls) = cost(&cluster, id, list).await;
    println!("a listing: {calls} calls");
    assert!(calls <= 2 * (8 + 1) + 2, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn answers_include_the_decisions_of_every_node() {
    let cluster = Cluster::founded(3).await;
    let (id, first) = add_light_member(&cluster).await;
    first.stop().await;
    let light = start_light_member(&cluster, id, SimDisk::default(), 2).await;
    let chunks = Arc::new(MemChunks::new(&Arc::default()));
    light.decide_with(chunks.clone(), true).await.unwrap();
    cluster.node(2).decide_with(chunks, true).await.unwrap();
    wait_for_index(&cluster).await;
    let nodes: [&dyn Meta; 2] = [&*light, cluster.node(2).as_ref()];
    for (round, (writer, reader)) in [(0, 0), (1, 1), (0, 1), (1, 0)].into_iter().enumerate() {
        let is_own = writer == reader;
        let (writer, reader) = (nodes[writer], nodes[reader]);
        let dir = make(writer, ROOT, &round.to_string(), NewNode::Directory).await;
        sleep(Duration::from_secs(1)).await;
        let link = make(writer, dir, "a--b", NewNode::Symlink(HASH.into())).await;
        assert!(link.is_of_session(writer.status().session.unwrap()));
        let names = || read(reader, |view| view.indexed_names(dir, b"A", None, 9));
        assert_eq!(names().await, Some(vec![b"a--b".to_vec()]), "round {round}");
        let file = make(writer, dir, HASH, NewNode::File).await;
        if !is_own {
            reader.catch_up(TIMEOUT).await.unwrap();
        }
        assert_eq!(read(reader, |view| view.hash_names(file)).await, Some(vec![HASH.into()]));
        assert_eq!(read(reader, |view| view.dirs_with_link(HASH, 9)).await, Some(vec![dir]));
        writer.commit(Op::Unlink { parent: dir, name: "a--b".into(), hold: false }).await.unwrap();
        assert_eq!(names().await, Some(Vec::new()), "round {round}");
        assert_eq!(read(reader, |view| view.dirs_with_link(HASH, 9)).await, Some(Vec::new()));
    }
}
