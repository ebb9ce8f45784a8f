//! Tells where the space of a managed cache is, and what must stay.

use crate::accounts::Database;
use crate::handlers::prelude::*;
use crate::running::file_use::open_repos;
use hfcache_base::blocking;
use hfcache_hub::{RepoId, SpaceReport};

/// What this user may see of a report, with the names of the owners. `None` is anybody.
pub async fn shown_to(node: &RunningNode, report: SpaceReport, user: Option<&User>) -> Result<SpaceReport> {
    let mut report = node.cache_space()?.report_for(report, user).await?;
    let ids = node.config.mount.ids().map_err(|e| Error::new(Kind::Invalid, format!("{e:#}")))?;
    blocking::run(move || {
        let local = report.owners.iter().filter_map(|owner| ids.users.to_local(owner.uid?));
        let names = Database::Passwd.names(&Vec::from_iter(local));
        let name = |uid| names.get(&ids.users.to_local(uid)?).cloned();
        for owner in &mut report.owners {
            owner.name = match owner.uid {
                Some(uid) => name(uid).unwrap_or_else(|| uid.to_string()),
                None => "(the cache)".into(),
            };
        }
        Ok(report)
    })
    .await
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
        let report = progress.during(node.cache_space()?.report()).await?;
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
        node.cache_space()?.ordered_or_in(&open, &self.user.unwrap_or(User::SUPERUSER)).await
    }
}
