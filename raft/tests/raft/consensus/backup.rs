//! Backups show the state as it was, and damage in them is found.

use super::harness::{Cluster, create, lookup};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{InodeId, Kind};
use hfcache_raft::consensus::{CurrentState, LoadedBackup, check};

#[tokio::test(start_paused = true)]
async fn a_backup_shows_the_state_as_it_was() {
    let mut cluster = Cluster::founded(1).await;
    cluster.node(1).commit(create("before")).await.unwrap();
    let mut backup = Vec::new();
    let state = CurrentState::new(cluster.node(1));
    state.write(&mut backup).unwrap();
    cluster.node(1).commit(create("after")).await.unwrap();
    lookup(cluster.node(1), "after").await.unwrap();

    let disk = cluster.disk(1);
    let load = |bytes: &[u8]| LoadedBackup::new(disk.clone(), "/scratch".into(), bytes, &|_| ());
    let loaded = load(&backup).unwrap();
    assert_eq!(loaded.view().time().unwrap(), state.time().unwrap());
    loaded.view().lookup(InodeId::ROOT, b"before").unwrap();
    assert_eq!(loaded.view().lookup(InodeId::ROOT, b"after").unwrap_err().kind(), Kind::NotFound);
    drop(loaded);
    assert_eq!(disk.open("/scratch".as_ref(), false).err().map(|e| e.kind()), Some(Kind::NotFound));

    check(backup.as_slice(), &|_| ()).unwrap();
    // The last bytes only mark the end.
    for at in (0..backup.len() - 4).step_by(backup.len() / 50) {
        let mut bad = backup.clone();
        bad[at] ^= 0x10;
        assert!(check(bad.as_slice(), &|_| ()).is_err(), "flipped byte {at}");
        assert!(load(&backup[..at]).is_err(), "cut at {at}");
    }
}
