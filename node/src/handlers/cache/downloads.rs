//! The downloads that a user waits for.

use crate::handlers::prelude::*;
use hfcache_gateway::DownloadProgress;

#[derive(Default, Serialize, Deserialize)]
pub struct GetDownloads {
    #[serde(skip)]
    uid: u32,
}

impl AdminRequest for GetDownloads {
    const OP: &str = "downloads";
    type Reply = Vec<DownloadProgress>;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { uid: user.uid })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Self::Reply> {
        let off =
            || Error::new(Kind::Unavailable, "the Hub endpoint of this node is off; ask on another node");
        let gateways = node.gateway_client().await.ok_or_else(off)?;
        gateways.downloads_of(self.uid).await
    }
}
