//! Finds the private uploads that releases up to 0.3.0 have given to the primary group of their user.
//!
//! An administrator may have chosen the same group on purpose, so nothing is converted. `hfcache doctor` names them.

use hfcache_base::Result;
use hfcache_base::access::is_private;
use hfcache_cache::AccountNames;
use hfcache_cache::accounts::{absent_user, group_id, namespace};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::branch::MAIN;
use hfcache_layout::{Readers, RepoId};
use std::sync::Arc;

/// Each such upload with the group that can read it.
pub async fn find(store: &Store, accounts: &Arc<dyn AccountNames>) -> Result<Vec<(RepoId, u32)>> {
    let mut found = Vec::new();
    for (id, dir) in store.repos(None).await?.into_iter().filter(|(_, dir)| is_private(dir)) {
        let Readers::Group(gid @ 1..) = store.permissions().readers(&dir).await? else { continue };
        let repo = store.repo(&id);
        let Some(main) = repo.commit(MAIN).await? else { continue };
        let record = repo.records().of(&main).await?;
        let Some(uid) = record.origin.as_ref().and_then(|origin| origin.uid) else { continue };
        if record.is_upload() && is_unchosen(accounts, gid, uid, &id).await {
            found.push((id, gid));
        }
    }
    Ok(found)
}

/// Whether a group is the primary one of a user, and is named after neither them nor the repository.
async fn is_unchosen(accounts: &Arc<dyn AccountNames>, gid: u32, uid: u32, id: &RepoId) -> bool {
    let own = namespace(accounts, uid).await;
    absent_user(accounts, uid).await.gids.first().is_none_or(|primary| *primary == gid)
        && group_id(accounts, &own).await != Some(gid)
        && group_id(accounts, id.namespace().unwrap_or_default()).await != Some(gid)
}
