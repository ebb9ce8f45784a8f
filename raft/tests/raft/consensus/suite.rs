//! openraft's own test suite for stores, on log and state files in memory.

#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use hfcache_base::seam::Disk;
use hfcache_raft::consensus::{LogRetention, LogStore, StateMachine, Store, Types};
use hfcache_sim::SimDisk;
use openraft::testing::log::{StoreBuilder, Suite};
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
