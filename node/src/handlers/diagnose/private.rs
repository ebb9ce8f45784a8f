//! Finds the repositories that more people can read than their owners may think.

use crate::handlers::prelude::*;
use crate::migrate;
use hfcache_layout::RepoId;

#[derive(Serialize, Deserialize)]
pub struct FindPrivateInNameOnly {}

impl AdminRequest for FindPrivateInNameOnly {
    const OP: &str = "private-in-name-only";
    const TAKES_LONG: bool = true;
    /// Each with the group that can read it.
    type Reply = Vec<(RepoId, u32)>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        progress.during(migrate::private::find(&node.cache()?.requests, &node.account_names()?)).await
    }
}
