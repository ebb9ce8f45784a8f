//! Reads and changes the mirror for root's imports and backups. See [`MirrorStore`] for each request.

use crate::handlers::prelude::*;
use crate::hub::runner_in_cluster;
use hfcache_base::InodeId;
use hfcache_cache::MirrorStore;
use hfcache_layout::RepoId;
use hfcache_layout::mirror::{MirrorChange, MirrorEntry, MirrorOutcome, MirrorRepoState};

fn mirror(node: &RunningNode) -> Result<MirrorStore> {
    Ok(node.cache()?.requests.mirror())
}

#[derive(Serialize, Deserialize)]
pub struct GetMirrorWay {
    pub path: String,
}

impl AdminRequest for GetMirrorWay {
    const OP: &str = "mirror-way";
    type Reply = Vec<MirrorEntry>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        progress.during(mirror(node)?.way(&self.path)).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct ListMirror {
    pub dirs: Vec<InodeId>,
    pub cookie: u64,
}

impl AdminRequest for ListMirror {
    const OP: &str = "mirror-list";
    /// A `MirrorPage` as JSON. As text, its many fields do not become values on both sides of the socket.
    type Reply = String;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<String> {
        let page = progress.during(mirror(node)?.list(&self.dirs, self.cookie)).await?;
        serde_json::to_string(&page)
            .map_err(|e| Error::new(Kind::Internal, "encode a listing").with_source(e))
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetRepoStates {
    pub repos: Vec<RepoId>,
    pub with_bytes: bool,
}

impl AdminRequest for GetRepoStates {
    const OP: &str = "mirror-repos";
    type Reply = Vec<Option<MirrorRepoState>>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        let ask = async {
            let has_gateway = match node.gateway_client().await {
                Some(gateways) => gateways.exist().await,
                None => false,
            };
            let (mirror, mut states) = (mirror(node)?, Vec::new());
            for id in &self.repos {
                let found = mirror.repo_state(id, self.with_bytes).await?;
                // A new gateway can tell what the Hub has under these names.
                states.push(
                    found.map(|of| MirrorRepoState { state: format!("{} {has_gateway}", of.state), ..of }),
                );
            }
            Ok(states)
        };
        progress.during(Box::pin(ask)).await
    }
}

/// Fails unless this node can change the mirror.
#[derive(Serialize, Deserialize)]
pub struct CheckMirror {}

impl AdminRequest for CheckMirror {
    const OP: &str = "mirror-check";
    type Reply = ();

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<()> {
        check(node)
    }
}

fn check(node: &RunningNode) -> Result<()> {
    node.authorized_writer()?;
    if node.config.mount.ids().is_ok_and(|ids| ids.users.is_plain() && ids.groups.is_plain()) {
        return Ok(());
    }
    let reason = "this node maps user or group IDs, so the mirror would get wrong owners; use another node";
    Err(Error::new(Kind::NotSupported, reason))
}

#[derive(Serialize, Deserialize)]
pub struct OpenMirrorStaging {
    pub top: String,
}

impl AdminRequest for OpenMirrorStaging {
    const OP: &str = "mirror-open";
    type Reply = String;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<String> {
        check(node)?;
        tracing::info!(target: "hfcache_audit", tree = self.top, "changing a mirror");
        progress.during(mirror(node)?.open_staging(&self.top, runner_in_cluster(&node.config))).await
    }
}

#[derive(Serialize, Deserialize)]
pub struct ChangeMirror {
    pub top: String,
    pub changes: Vec<MirrorChange>,
}

impl AdminRequest for ChangeMirror {
    const OP: &str = "mirror-change";
    type Reply = Vec<MirrorOutcome>;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Self::Reply> {
        check(node)?;
        let mirror = mirror(node)?;
        progress.during(Box::pin(mirror.change(&self.top, self.changes))).await
    }
}
