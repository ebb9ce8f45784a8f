//! Tells where the space of a managed cache is, and what must stay.

use crate::handlers::prelude::*;
use crate::health::{INFO_TIMEOUT, disks};
use crate::running::file_use::open_repos;
use crate::running::node_info::ask_all;
use hfcache_base::NodeId;
use hfcache_cache::SpaceReport;
use hfcache_layout::RepoId;

/// What this user may see of a report, with the names of the owners. `None` is anybody.
pub async fn shown_to(node: &RunningNode, report: SpaceReport, user: Option<&User>) -> Result<SpaceReport> {
    let mut report = node.cache_space()?.report_for(report, user).await?;
    let names = node.user_names(report.owners.iter().filter_map(|owner| owner.uid).collect()).await?;
    for owner in &mut report.owners {
        owner.name =
            owner.uid.and_then(|uid| names.get(&uid).cloned()).unwrap_or_else(|| "(the cache)".into());
    }
    Ok(report)
}

/// Describes disks that have space but take no files. They count as full, so the report alone would blame the
/// content of the cache.
async fn exhausted_disks(node: &RunningNode) -> Option<String> {
    let map = node.meta.map();
    let ids: Vec<NodeId> = map.storage_nodes().map(|member| member.id).collect();
    let answers = ask_all(node.net.as_ref(), ids, INFO_TIMEOUT).await;
    answers.into_iter().find_map(|(id, info)| disks::exhausted(&map.nodes.get(&id)?.name, &info.ok()?))
}

#[derive(Default, Serialize, Deserialize)]
pub struct GetSpace {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for GetSpace {
    const OP: &str = "space";
    const TAKES_LONG: bool = true;
    type Reply = SpaceReport;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<SpaceReport> {
        let mut report = progress.during(node.cache_space()?.report()).await?;
        if report.room == 0 {
            report.problem = exhausted_disks(node).await.or(report.problem);
        }
        shown_to(node, report, Some(&self.user.unwrap_or(User::SUPERUSER))).await
    }
}

/// The repositories that are open or mapped on some node, or that a standing order names.
#[derive(Default, Serialize, Deserialize)]
pub struct GetReposInUse {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for GetReposInUse {
    const OP: &str = "repos-in-use";
    type Reply = Vec<RepoId>;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<RepoId>> {
        let open = open_repos(node).await?;
        node.cache_space()?.scanner.ordered_or_in(&open, &self.user.unwrap_or(User::SUPERUSER)).await
    }
}
