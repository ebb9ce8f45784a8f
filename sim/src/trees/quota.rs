//! Two nodes fill one quota, each in a directory of its own. It must never be exceeded, and never refuse a
//! file while it has room. Nothing is deleted, so both can be checked at the end.

use crate::seeded_rng::SeededRng;
use crate::world::{Running, World};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{Limit, NewNode, Op, Subject};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use tokio::time::sleep;

#[derive(Clone)]
pub struct FilledQuota {
    top: InodeId,
    inodes: u64,
    has_refused: bool,
}

async fn make(node: &Running, parent: InodeId, name: &str, what: NewNode) -> Result<InodeId> {
    Ok(node.files.make(Caller::default(), parent, name.as_bytes(), what, 0o755).await?.attr.ino)
}

impl FilledQuota {
    /// `number` must be unique. `None` if the quota could not be set.
    pub async fn fill(world: &World, rng: &SeededRng, number: usize) -> Option<Self> {
        let admin = rng.pick(world.replicas()).running()?;
        // Just enough for a reservation or two.
        let inodes = rng.within(36..56);
        let set_up = async {
            let top = make(&admin, InodeId::ROOT, &number.to_string(), NewNode::Directory).await?;
            let limit = Limit { bytes: None, inodes: Some(inodes) };
            admin.meta.commit(Op::SetQuota { subject: Subject::Tree(top), limit }).await.map(|_| top)
        };
        let top = admin.power.run(set_up).await?.ok()?;
        // The slow node starts first, so that it has a reservation left when the fast one reaches the limit.
        let fast = async {
            sleep(rng.millis(0..1_000)).await;
            add_files(world, rng, top, 60, 10).await
        };
        let (slow, fast) = tokio::join!(add_files(world, rng, top, 10, 1_500), fast);
        Some(Self { top, inodes, has_refused: slow || fast })
    }

    pub async fn violation(&self, node: &Running) -> Result<Option<String>> {
        let Self { top, inodes, has_refused } = *self;
        let used =
            node.meta.read_recorded(OPERATION_TIMEOUT, |view| view.usage(Subject::Tree(top))).await?.inodes;
        let is_wrong = used > inodes || has_refused && used < inodes;
        Ok(is_wrong.then(|| format!("the quota of {inodes} inodes on {top} has admitted {used}")))
    }
}

/// Adds files until something fails, with up to `pause` milliseconds between two. Returns whether the quota
/// has refused one.
async fn add_files(world: &World, rng: &SeededRng, top: InodeId, count: u32, pause: u64) -> bool {
    let Some(node) = rng.pick(&world.machines).running() else { return false };
    let add = async {
        let dir = make(&node, top, &pause.to_string(), NewNode::Directory).await?;
        for name in 0..count {
            make(&node, dir, &name.to_string(), NewNode::File).await?;
            sleep(rng.millis(0..pause)).await;
        }
        Result::<()>::Ok(())
    };
    matches!(node.power.run(add).await, Some(Err(e)) if e.kind() == Kind::Quota)
}
