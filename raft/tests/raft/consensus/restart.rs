//! A start reads little, and still no damaged page is ever used.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use super::harness::{Cluster, DIR, create};
use hfcache_base::meta::{Op, Reply, XattrMode};
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, NodeId};
use hfcache_raft::consensus::{STATE_FILES, Store};
use hfcache_raft::kv::{Read, Table};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const VALUE: usize = 5_000;

/// A stopped node with 200 files. The attribute of each consists of its number.
async fn stopped_node() -> (Cluster, Vec<InodeId>) {
    let mut cluster = Cluster::founded(1).await;
    let mut files = Vec::new();
    for n in 0..200u8 {
        let node = cluster.node(1);
        let Reply::Entry { attr, .. } = node.commit(create(&format!("f{n}"))).await.unwrap() else {
            panic!()
        };
        let name = b"user.n".to_vec();
        let value = vec![n; VALUE];
        let mode = XattrMode::Any;
        node.commit(Op::SetXattr { ino: attr.ino, name, value, mode, kill_sgid: false }).await.unwrap();
        files.push(attr.ino);
    }
    sleep(Duration::from_secs(3)).await;
    cluster.kill_all().await;
    // As after `kill -9`: redb does not get to close its files.
    let content = STATE_FILES.map(|name| cluster.read(1, name));
    cluster.disks.clear();
    STATE_FILES.iter().zip(content).for_each(|(name, bytes)| cluster.write(1, name, &bytes));
    (cluster, files)
}

/// Flips a bit in each copy of the attribute of a file.
fn damage(cluster: &mut Cluster, name: &str, n: u8) {
    let mut bytes = cluster.read(1, name);
    let mut run = 0;
    for byte in &mut bytes {
        run = if *byte == n { run + 1 } else { 0 };
        *byte ^= u8::from(run == VALUE / 2);
    }
    cluster.write(1, name, &bytes);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_page_is_never_read() {
    let (mut cluster, files) = stopped_node().await;
    damage(&mut cluster, "state.redb", 77);
    let node = cluster.open(1).await;
    assert_eq!(node.read_stale().xattr(files[150], b"user.n").unwrap(), Some(vec![150; VALUE]));
    let error = node.read_stale().xattr(files[77], b"user.n").unwrap_err();
    assert!(error.to_string().contains("state.redb is damaged"), "{error}");
    assert!(node.damage().is_some());
    cluster.wait("the node to fail", || node.member.failure().borrow().is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn damage_that_nobody_reads_is_found_and_the_node_stays_down() {
    for name in STATE_FILES {
        let (mut cluster, _) = stopped_node().await;
        let good = STATE_FILES.map(|name| cluster.read(1, name));
        damage(&mut cluster, name, 77);
        let node = cluster.open(1).await;
        sleep(Duration::from_secs(20)).await;
        assert!(node.member.failure().borrow().is_some());
        assert!(node.damage().is_some_and(|damage| damage.contains(name)), "{:?}", node.damage());
        drop(node);
        cluster.kill(NodeId(1)).await;
        let refused = cluster.try_open(1, cluster.clock.clone()).await.err().unwrap();
        assert!(refused.to_string().contains(&format!("{name} is damaged")), "{refused}");

        STATE_FILES.iter().zip(good).for_each(|(name, bytes)| cluster.write(1, name, &bytes));
        cluster.restart_disk(1);
        let node = cluster.open(1).await;
        node.member.open_session().await.unwrap();
        sleep(Duration::from_secs(20)).await;
        assert_eq!((node.member.failure().borrow().clone(), node.damage()), (None, None));
    }
}

/// The checksum has several formulas, by the length of a page's content.
#[tokio::test(start_paused = true)]
async fn pages_of_any_length_pass_the_check() {
    for len in (0..300).chain(960..1_100).chain([2_000, 4_000, 5_000, 70_000]) {
        let mut cluster = Cluster::new();
        let disk = cluster.disk(1);
        disk.create_dir(Path::new(DIR)).unwrap();
        let value: Vec<u8> = (0..len).map(|n| (n * 7 + len) as u8).collect();
        let store = Arc::new(Store::open(disk.clone(), Path::new(DIR)).unwrap());
        let put = store.write(|state| Ok((state.put(Table::Xattr, b"k", &value)?, Vec::new(), None)));
        put.await.unwrap();
        store.flush().await.unwrap();
        drop(store);
        let store = Store::open(disk, Path::new(DIR)).unwrap();
        assert_eq!(store.reader().get(Table::Xattr, b"k").unwrap().as_deref(), Some(&value[..]));
    }
}

#[tokio::test(start_paused = true)]
async fn readers_keep_their_state_when_a_snapshot_replaces_it() {
    let mut cluster = Cluster::new();
    let disk = cluster.disk(1);
    disk.create_dir(Path::new(DIR)).unwrap();
    let store = Arc::new(Store::open(disk, Path::new(DIR)).unwrap());
    let mut readers = Vec::new();
    for value in [b"first", b"later"] {
        store.write(|state| Ok((state.put(Table::Xattr, b"k", value)?, Vec::new(), None))).await.unwrap();
        readers.push((store.reader(), value));
    }
    store.replace(|_| Ok(())).await.unwrap();
    assert_eq!(store.reader().get(Table::Xattr, b"k").unwrap().as_deref(), None);
    // The newest reader goes first.
    for (reader, value) in readers.into_iter().rev() {
        let mut seen = Vec::new();
        let mut keep = |_: &[u8], found: &[u8]| {
            seen.push(found.to_vec());
            Ok(())
        };
        reader.all(&mut keep).unwrap();
        assert!(seen.contains(&value.to_vec()));
    }
}
