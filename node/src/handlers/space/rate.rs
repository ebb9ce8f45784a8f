//! Rate limits of users and groups.

use super::limits::{LimitChange, ids, owner_id};
use crate::handlers::prelude::*;
use hfcache_base::meta::{Op, Rate, Subject};

/// Limits, as printed by `rate ls` and `rate get`. Either `uid` or `gid` is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedRate {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Bytes per second.
    pub read: Option<u64>,
    /// Bytes per second.
    pub write: Option<u64>,
    /// Requests per second.
    pub ops: Option<u64>,
}

impl ListedRate {
    fn new((owner, rate): (Subject, Rate)) -> Self {
        let (uid, gid) = ids(owner);
        Self { uid, gid, read: rate.read, write: rate.write, ops: rate.ops }
    }
}

async fn rate_of(node: &RunningNode, owner: Subject) -> Result<Rate> {
    let rates = node.meta.read(QUORUM_TIMEOUT, |view| view.rates()).await?;
    Ok(rates.into_iter().find(|(of, _)| *of == owner).map(|(_, rate)| rate).unwrap_or_default())
}

#[derive(Serialize, Deserialize)]
pub struct Get {
    pub owner: Subject,
}

impl AdminRequest for Get {
    const OP: &str = "rate-get";
    type Reply = ListedRate;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<ListedRate> {
        Ok(ListedRate::new((self.owner, rate_of(node, self.owner).await?)))
    }
}

#[derive(Serialize, Deserialize)]
pub struct List {}

impl AdminRequest for List {
    const OP: &str = "rate-list";
    type Reply = Vec<ListedRate>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedRate>> {
        let rates = node.meta.read(QUORUM_TIMEOUT, |view| view.rates()).await?;
        Ok(rates.into_iter().map(ListedRate::new).collect())
    }
}

/// Changes the limits and returns the result.
#[derive(Serialize, Deserialize)]
pub struct Set {
    pub owner: Subject,
    pub read: LimitChange,
    pub write: LimitChange,
    pub ops: LimitChange,
}

impl AdminRequest for Set {
    const OP: &str = "rate-set";
    type Reply = ListedRate;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<ListedRate> {
        let Self { owner, read, write, ops } = self;
        let old = rate_of(node, owner).await?;
        let rate =
            Rate { read: read.apply(old.read), write: write.apply(old.write), ops: ops.apply(old.ops) };
        node.meta.commit(Op::SetRate { subject: owner, rate }).await.map_err(explain)?;
        tracing::info!(
            of = owner_id(owner),
            read = rate.read,
            write = rate.write,
            ops = rate.ops,
            "set rate limits"
        );
        Get { owner }.handle(node, progress).await
    }
}

fn explain(error: Error) -> Error {
    match error.kind() {
        kind @ Kind::NotPermitted => Error::new(
            kind,
            "user 0 and group 0 cannot be limited, because the system depends on root's processes",
        ),
        _ => error.context("set rate limits"),
    }
}
