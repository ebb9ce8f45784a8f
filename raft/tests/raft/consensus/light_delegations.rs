//! Directories that are delegated to a light member. The time is simulated.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::Cluster;
use super::light::{add_light_member, start_light_member};
use hfcache_base::meta::{Attr, Limit, NewNode, Op, Piece, Reply, Share, Subject};
use hfcache_base::seam::Meta;
use hfcache_base::{Allowed, InodeId, Kind, NodeId, Rights};
use hfcache_raft::light::Light;
use hfcache_sim::SimDisk;
use hfcache_sim::mini::chunks::MemChunks;
use hfcache_sim::power::Power;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(25);
const USER: u32 = 1_000;

fn new(parent: InodeId, name: &str, node: NewNode, uid: u32) -> Op {
    Op::Create { parent, name: name.into(), node, mode: 0o700, umask: 0, uid, gid: USER, exclusive: true }
}

async fn make(meta: &dyn Meta, op: Op) -> Result<Attr, Kind> {
    let Reply::Entry { attr, .. } = meta.commit(op).await.map_err(|e| e.kind())? else { panic!("no entry") };
    Ok(attr)
}

async fn add_file(meta: &dyn Meta, dir: InodeId, number: usize) -> Result<Attr, Kind> {
    make(meta, new(dir, &number.to_string(), NewNode::File, USER)).await
}

/// Returns how many fit into the quota.
async fn fill(meta: &dyn Meta, dir: InodeId) -> usize {
    for count in 0..1_000 {
        if let Err(kind) = add_file(meta, dir, 10_000 + count).await {
            assert_eq!(kind, Kind::Quota);
            return count;
        }
    }
    panic!("the quota refuses nothing")
}

async fn count(meta: &dyn Meta, dir: InodeId) -> usize {
    meta.read(TIMEOUT, |view| view.readdir(dir, 0, 10_000)).await.unwrap().len()
}

/// A light member that has just created a directory.
struct Setup {
    cluster: Cluster,
    id: NodeId,
    disk: SimDisk,
    light: Arc<Light>,
    chunks: Arc<MemChunks>,
    dir: InodeId,
    starts: u64,
}

impl Setup {
    async fn new() -> Self {
        Self::with(Cluster::founded(3).await).await
    }

    async fn with(cluster: Cluster) -> Self {
        let (id, light) = add_light_member(&cluster).await;
        let chunks = Arc::new(MemChunks::new(&Arc::default()));
        let mut this =
            Self { cluster, id, disk: SimDisk::default(), light, chunks, dir: InodeId::ROOT, starts: 1 };
        this.restart().await;
        this.dir = make(&*this.light, new(InodeId::ROOT, "d", NewNode::Directory, USER)).await.unwrap().ino;
        sleep(Duration::from_secs(1)).await;
        this
    }

    async fn restart(&mut self) {
        self.light.stop().await;
        self.starts += 1;
        self.disk = self.disk.restarted(Power::default(), None);
        self.light = start_light_member(&self.cluster, self.id, self.disk.clone(), self.starts).await;
        self.light.decide_with(self.chunks.clone(), true).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }

    fn replica(&self) -> &dyn Meta {
        self.cluster.node(1).as_ref()
    }

    /// Returns how many of them the member has decided by itself.
    async fn add_files(&self, numbers: Range<usize>) -> usize {
        let session = self.light.status().session.unwrap();
        let mut decided = 0;
        for number in numbers {
            let file = add_file(&*self.light, self.dir, number).await.unwrap();
            decided += usize::from(file.ino.is_of_session(session));
        }
        decided
    }

    async fn limit_inodes(&self, subject: Subject, inodes: u64) {
        let limit = Limit { bytes: None, inodes: Some(inodes) };
        self.replica().commit(Op::SetQuota { subject, limit }).await.unwrap();
    }

    /// Makes it reserve a part of its quota, and create five files.
    async fn reserve(&self) {
        assert_eq!(self.add_files(0..1).await, 0);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(self.add_files(1..5).await, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn it_decides_alone_until_another_node_looks() {
    let s = Setup::new().await;
    assert_eq!(s.add_files(0..600).await, 600);
    assert_eq!(add_file(&*s.light, s.dir, 7).await, Err(Kind::Exists));
    assert_eq!(count(&*s.light, s.dir).await, 600);
    assert_eq!(count(s.replica(), s.dir).await, 600);
    s.replica().commit(Op::Unlink { parent: s.dir, name: b"599".into(), hold: false }).await.unwrap();
    assert_eq!(count(&*s.light, s.dir).await, 599);
    assert_eq!(s.add_files(599..600).await, 0);
}

#[tokio::test(start_paused = true)]
async fn it_gets_an_existing_directory_in_which_it_changes_much() {
    let s = Setup::new().await;
    assert_eq!(count(s.replica(), s.dir).await, 0);
    // A directory that another node has just needed is left alone.
    sleep(Duration::from_secs(2)).await;
    assert_eq!(s.add_files(0..8).await, 0);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(s.add_files(8..20).await, 12);
    assert_eq!(count(s.replica(), s.dir).await, 20);
}

/// There are few changes in each directory, but many in all of them.
#[tokio::test(start_paused = true)]
async fn it_deletes_an_old_tree_with_few_log_entries() {
    let s = Setup::new().await;
    let mkdir = async |parent, name: &str| {
        make(s.replica(), new(parent, name, NewNode::Directory, USER)).await.unwrap().ino
    };
    let rmdir = |parent, name: &str| Op::Rmdir { parent, name: name.into() };
    let top = mkdir(InodeId::ROOT, "top").await;
    let tree = mkdir(top, "tree").await;
    // In the order of `rm -r`.
    let mut removals = Vec::new();
    for branch in (0..20).map(|number| number.to_string()) {
        let parent = mkdir(tree, &branch).await;
        for leaf in (0..8).map(|number| number.to_string()) {
            let dir = mkdir(parent, &leaf).await;
            for number in 0..2 {
                add_file(s.replica(), dir, number).await.unwrap();
                removals.push(Op::Unlink { parent: dir, name: number.to_string().into(), hold: false });
            }
            removals.push(rmdir(parent, &leaf));
        }
        removals.push(rmdir(tree, &branch));
    }
    let names = removals.len() as u64;
    let before = s.replica().status().applied;
    for removal in removals {
        s.light.commit(removal).await.unwrap();
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(count(s.replica(), tree).await, 0);
    let entries = s.replica().status().applied - before;
    assert!(entries < names / 2, "{entries} log entries for {names} names");
}

#[tokio::test(start_paused = true)]
async fn it_waits_twice_as_long_for_a_directory_each_time_another_node_needs_it() {
    let s = Setup::new().await;
    let mut files = 0;
    for seconds in [1, 2, 4] {
        let needed = Instant::now();
        assert_eq!(count(s.replica(), s.dir).await, files);
        let mut decided = 0;
        while decided == 0 && needed.elapsed().as_secs() <= seconds {
            sleep(Duration::from_millis(50)).await;
            decided = s.add_files(files..files + 1).await;
            files += 1;
        }
        assert_eq!((decided, needed.elapsed().as_secs()), (1, seconds));
    }
}

#[tokio::test(start_paused = true)]
async fn small_files_outlast_an_outage_in_which_no_session_can_end() {
    let s = Setup::new().await;
    let session = s.light.status().session;
    let ino = add_file(&*s.light, s.dir, 0).await.unwrap().ino;
    let size = 20_000;
    let pieces = vec![Piece::Inline(vec![7; size as usize])];
    s.light.commit(Op::Commit { ino, pieces, size, mtime: None, base: None }).await.unwrap();
    // Each attempt uses up a chunk ID, and the member cannot get new ones.
    *s.chunks.put_fails.lock() = (usize::MAX, None);
    for node in s.cluster.nodes.keys() {
        s.cluster.wires.isolate(*node, s.cluster.nodes.keys().copied());
    }
    sleep(Duration::from_secs(60)).await;
    *s.chunks.put_fails.lock() = (0, None);
    s.cluster.wires.heal();
    s.light.recorded().await.unwrap();
    assert_eq!(s.light.status().session, session);
    assert_eq!(s.replica().read(TIMEOUT, |view| view.attr(ino)).await.unwrap().size, size);
}

#[tokio::test(start_paused = true)]
async fn decisions_outlast_the_home() {
    let s = Setup::new().await;
    s.add_files(0..1).await;
    let serving_replica = s.light.status().serving_replica;
    s.cluster.wires.isolate(s.id, serving_replica);
    assert_eq!(s.add_files(1..20).await, 19);
    s.cluster.wait("another home", || s.light.status().serving_replica != serving_replica).await;
    assert_eq!(count(&*s.light, s.dir).await, 20);
    s.cluster.wires.heal();
    s.light.recorded().await.unwrap();
    assert_eq!(s.add_files(20..30).await, 10);
    assert_eq!(count(s.replica(), s.dir).await, 30);
}

#[tokio::test(start_paused = true)]
async fn a_crash_loses_nothing_and_a_lost_disk_only_what_was_not_synced() {
    for (keeps_disk, expected) in [(true, 20), (false, 10)] {
        let mut s = Setup::new().await;
        s.add_files(0..10).await;
        s.light.recorded().await.unwrap();
        assert_eq!(s.add_files(10..20).await, 10);
        if !keeps_disk {
            s.disk = SimDisk::default();
        }
        s.restart().await;
        assert_eq!(count(s.replica(), s.dir).await, expected);
        assert_eq!(count(&*s.light, s.dir).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn decisions_follow_a_new_policy_of_their_tree() {
    let s = Setup::new().await;
    assert_eq!(count(&*s.light, s.dir).await, 0);
    let share = Some(Share { group: Some(77) });
    s.replica().commit(Op::SetShare { dir: InodeId::ROOT, share }).await.unwrap();
    let decided = add_file(&*s.light, s.dir, 0).await.unwrap();
    assert!(decided.ino.is_of_session(s.light.status().session.unwrap()));
    let recorded = s.replica().read(TIMEOUT, |view| view.lookup(s.dir, b"0")).await.unwrap();
    assert_eq!((decided.gid, decided.mode), (77, recorded.mode));
}

#[tokio::test(start_paused = true)]
async fn its_rights_hold_for_decisions_and_reservations() {
    let s = Setup::new().await;
    let rights = Rights { allowed: Allowed::Mount, users: Some("1000-1999".parse().unwrap()) };
    s.replica().commit(Op::SetRights { node: s.id, rights }).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(make(&*s.light, new(s.dir, "root's", NewNode::File, 0)).await, Err(Kind::NotPermitted));
    let reserve = Op::ReserveQuota { subject: Subject::User(2_000), dir: s.dir };
    assert_eq!(s.light.commit(reserve).await.unwrap_err().kind(), Kind::NotPermitted);
    assert_eq!(s.add_files(0..3).await, 3);
    s.light.recorded().await.unwrap();

    // The log checks again what the member decides before it hears of new rights.
    s.cluster.wires.isolate(s.id, s.cluster.nodes.keys().copied());
    assert_eq!(s.add_files(3..6).await, 3);
    let rights = Rights { allowed: Allowed::Read, users: None };
    s.replica().commit(Op::SetRights { node: s.id, rights }).await.unwrap();
    s.cluster.wires.heal();
    assert_eq!(s.light.recorded().await.unwrap_err().kind(), Kind::Fenced);
    s.light.stop().await;
    assert_eq!(count(s.replica(), s.dir).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_quota_stays_exact_whoever_fills_it() {
    for filler in ["holder", "another node", "survivor"] {
        let s = Setup::new().await;
        s.limit_inodes(Subject::User(USER), 70).await;
        s.reserve().await;
        if filler == "survivor" {
            s.light.recorded().await.unwrap();
            s.light.stop().await;
        }
        let added = if filler == "holder" {
            fill(&*s.light, s.dir).await
        } else {
            fill(s.replica(), InodeId::ROOT).await
        };
        assert_eq!(added, 70 - 6, "{filler}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lowered_quota_ends_its_reservations() {
    for subject in [Subject::User(USER), Subject::DEFAULT_USER, Subject::Group(USER)] {
        let s = Setup::new().await;
        s.limit_inodes(subject, 1_000).await;
        s.reserve().await;
        s.limit_inodes(subject, 8).await;
        assert_eq!(fill(&*s.light, s.dir).await, 2, "{subject:?}");
    }
}
