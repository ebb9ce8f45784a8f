//! Prepares the mount of this node for a suspend of its machine.

use super::prelude::*;
use std::collections::BTreeSet;

/// See [`crate::mount::NodeMount::prepare_suspend`].
#[derive(Serialize, Deserialize)]
pub struct PrepareSuspend {}

impl AdminRequest for PrepareSuspend {
    const OP: &str = "prepare-suspend";
    type Reply = BTreeSet<u32>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Self::Reply> {
        Ok(node.mount.prepare_suspend())
    }
}
