//! What a large job adds to the record of use.

use super::{COMMIT, Fault, found};
use async_trait::async_trait;
use futures::future::try_join_all;
use hfcache_base::seam::views::{LoadControl, Opener};
use hfcache_base::{InodeId, Result};
use hfcache_cache::{
    AccessControl, ClientProcess, ClusterCache, Loader, Loaders, UsageGrouping, UsageQuery, UsageRecord,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::sleep;

const RANKS: u32 = 4;
const FILES: u64 = 3;
const MINUTES: u64 = 3;

struct OneJob;

#[async_trait]
impl Loaders for OneJob {
    async fn of_thread(&self, _: u32, _: bool) -> Result<Loader> {
        Ok(Loader { job: Some("4711".into()), ..Loader::default() })
    }

    async fn of_client(&self, _: ClientProcess) -> Result<Loader> {
        Ok(Loader::default())
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_on_two_hundred_nodes_is_one_row_and_few_writes() -> Result<()> {
    run_job(200).await
}

#[tokio::test(start_paused = true)]
async fn a_job_on_a_thousand_nodes_is_one_row_and_few_writes() -> Result<()> {
    run_job(1_000).await
}

/// Each node has its own memory of loads, and sends it to one replica, as light members do.
async fn run_job(nodes: u64) -> Result<()> {
    let node = Box::pin(found(1, (1, 0), Fault::None)).await;
    node.put("hub/models--m/refs/main", COMMIT.as_bytes()).await?;
    let mut blobs = Vec::new();
    for file in 0..FILES {
        let path = format!("hub/models--m/blobs/{file:064}");
        node.put(&path, &[7; 100]).await?;
        blobs.extend(node.find(&path).await?);
    }
    let cache = ClusterCache::new(&node.files, InodeId::ROOT);
    let (replica, messages) = (UsageRecord::new(&cache), AtomicU64::new(0));
    let meta = node.sim.world.machines[0].running().expect("it runs").meta;
    let before = meta.status().applied;
    let member = async |number: u64| {
        let access = AccessControl::new(&cache, "node", Arc::new(OneJob));
        sleep(UsageRecord::SAVE_INTERVAL * number as u32 / nodes as u32).await;
        // In the last minute, the job only computes.
        for minute in 0..=MINUTES {
            for (thread, blob) in (0..RANKS).flat_map(|rank| blobs.iter().map(move |blob| (rank, *blob))) {
                if minute < MINUTES {
                    access.admit(Opener { uid: 7, thread, view: None }, blob).await?;
                }
            }
            access.record.sort().await?;
            sleep(UsageRecord::SAVE_INTERVAL).await;
            access.record.collect(false)?;
            let send = |sheet| {
                messages.fetch_add(1, Ordering::Relaxed);
                replica.save_for_other(sheet)
            };
            access.record.save_with(send).await?;
        }
        Ok::<_, hfcache_base::Error>(())
    };
    try_join_all((0..nodes).map(|number| Box::pin(member(number)))).await?;

    let (messages, writes) = (messages.into_inner(), meta.status().applied - before);
    println!("{messages} messages, {writes} writes to the metadata");
    assert_eq!(messages, nodes * MINUTES);
    assert!(writes <= nodes * MINUTES, "{writes} writes");
    let query = UsageQuery { by: UsageGrouping::Job, limit: 10, ..UsageQuery::default() };
    let rows = replica.report(query, Vec::new()).await?.rows;
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| (row.commit.as_deref(), row.loaded_bytes))),
        [(Some(COMMIT), 100 * FILES)]
    );
    Ok(())
}
