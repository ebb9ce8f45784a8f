//! Lets a test wait until a node has done what it would do in the background.

use crate::handlers::prelude::*;

#[derive(Serialize, Deserialize)]
pub struct Settle {}

#[derive(Serialize, Deserialize)]
pub struct Settled {
    /// The last entry of the log that this node has applied. If it has moved, other nodes may have new work.
    pub applied: u64,
}

impl AdminRequest for Settle {
    const OP: &str = "settle";
    type Reply = Settled;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Settled> {
        progress.during(settle(node)).await
    }
}

async fn settle(node: &RunningNode) -> Result<Settled> {
    node.hub.wait().await;
    let files =
        node.mount.files().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))?;
    catch_up_with_log(node).await?;
    files.pending().finished().await;
    node.workers.catch_up().await?;
    files.pending().finished().await;
    catch_up_with_log(node).await?;
    Ok(Settled { applied: node.meta.status().applied })
}

/// A leader that is being replaced only delays this.
async fn catch_up_with_log(node: &RunningNode) -> Result<()> {
    let mut backoff = hfcache_base::Backoff::new(node.clock.as_ref(), std::time::Duration::from_secs(60));
    loop {
        match node.meta.recorded().await.and(node.meta.read_point(backoff.left()).await) {
            Err(error) if backoff.again(&error).await => {}
            result => return result,
        }
    }
}
