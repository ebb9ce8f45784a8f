//! Which nodes have local copies of which repositories.

use crate::handlers::prelude::*;
use hfcache_base::{InodeId, NodeId};
use hfcache_cache::stored_repos;
use std::collections::{BTreeMap, HashMap};

/// What one node has of a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocalCopy {
    pub node: NodeId,
    pub name: String,
    pub bytes: u64,
    /// `bytes` as a percentage of the repository.
    pub percent: u64,
}

/// The local copies on all nodes, by the name of the repository.
pub type LocalCopies = BTreeMap<String, Vec<LocalCopy>>;

#[derive(Default, Serialize, Deserialize)]
pub struct GetCopies {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for GetCopies {
    const OP: &str = "copies";
    type Reply = LocalCopies;

    /// Limits the answer to the repositories that the user may read.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<LocalCopies> {
        let user = self.user.unwrap_or(User::SUPERUSER);
        let repos = node.look(stored_repos(node.cache()?, Some(&user))).await?;
        let repos: HashMap<InodeId, _> = repos.into_iter().map(|repo| (repo.directory, repo.id)).collect();
        let map = node.map_with_light_members(true).await?;
        let mut found = LocalCopies::new();
        for (id, traffic) in node.traffic_of(&map).await {
            let Some(member) = map.nodes.get(&id) else { continue };
            for place in traffic.places.into_iter().filter(|place| place.hot > 0) {
                let Some(repo) = repos.get(&place.directory) else { continue };
                let copy = LocalCopy {
                    node: id,
                    name: member.name.clone(),
                    bytes: place.hot,
                    percent: node.share_of(place.directory, place.hot).await,
                };
                found.entry(repo.to_string()).or_default().push(copy);
            }
        }
        Ok(found)
    }
}
