//! What openraft needs from its stores, with its own test suite, on log and state files in memory.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use futures::TryStreamExt;
use hfcache_base::seam::Disk;
use hfcache_raft::consensus::{LogRetention, LogStore, StateMachine, Store, Types};
use hfcache_sim::SimDisk;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::type_config::alias::EntryOf;
use std::path::Path;
use std::sync::Arc;

struct Files;

impl StoreBuilder<Types, LogStore, StateMachine, ()> for Files {
    async fn build(&self) -> Result<((), LogStore, StateMachine), openraft::StorageError<Types>> {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
        let keep = LogRetention { entries: 100, bytes: 1 << 20 };
        let log = LogStore::open(&disk, Path::new("/log.redb"), keep).unwrap();
        let store = Arc::new(Store::open(disk, Path::new("/")).unwrap());
        Ok(((), log, StateMachine::new(store)))
    }
}

#[test]
fn both_stores_keep_openrafts_contract() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(Suite::test_all(Files)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn purged_entries_are_not_replaced_by_later_ones() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::default());
    let open = || LogStore::open(&disk, Path::new("/log.redb"), LogRetention::default()).unwrap();
    let mut log = open();
    log.blocking_append((0..10).map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();
    log.purge(log_id::<Types>(1, 1, 4)).await.unwrap();
    let indexes = |entries: Vec<EntryOf<Types>>| Vec::from_iter(entries.iter().map(|e| e.log_id.index));
    // From memory, and after a restart from the disk.
    for _ in 0..2 {
        for from in [0, 4] {
            assert_eq!(indexes(log.limited_get_log_entries(from, 8).await.unwrap()), [0u64; 0]);
            let to_apply = log.entries_stream(from..8).await.try_collect::<Vec<_>>().await;
            assert!(to_apply.unwrap_err().to_string().contains(&format!("log entry {from} is missing")));
        }
        assert_eq!(indexes(log.limited_get_log_entries(5, 8).await.unwrap()), [5, 6, 7]);
        assert_eq!(indexes(log.entries_stream(5..8).await.try_collect().await.unwrap()), [5, 6, 7]);
        drop(log);
        log = open();
    }
}
