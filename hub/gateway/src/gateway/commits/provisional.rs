//! An import that has taken a name while the Hub could not be asked keeps it only until the Hub has answered.

use hfcache_cache::accounts::{self, AccountNames};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::branch::BY_NAME;
use hfcache_layout::origin::{NameStanding, Origin};
use hfcache_layout::paths::RepoLock;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::generated_name;
use std::sync::Arc;

/// Lets an import keep the name that it has had for the time being. Needs the lock for commits.
pub(super) async fn settle(repo: &Repo) -> hfcache_base::Result<()> {
    for (commit, record) in repo.records().all().await? {
        if let Some(mut origin) =
            record.origin.filter(|origin| origin.standing() == NameStanding::Provisional)
        {
            origin.import.iter_mut().for_each(|facts| facts.standing = NameStanding::Own);
            repo.records().replace_origin(&commit, &origin).await?;
        }
    }
    Ok(())
}

/// Gives an import the generated name that it would have got if the Hub could have been asked. It keeps its name if
/// somebody has added to it, pinned it or withdrawn it.
pub(super) async fn give_way(
    store: &Store,
    names: &Arc<dyn AccountNames>,
    id: &RepoId,
) -> hfcache_base::Result<()> {
    let repo = store.repo(id);
    let _lock = repo.lock(RepoLock::Commit).await?;
    if !repo.branches().may_give_way().await? || store.withdrawals().as_heard().await?.of_repo(id).is_some() {
        return Ok(());
    }
    let origins: Vec<_> = repo.records().all().await?.into_values().map(|record| record.origin).collect();
    let is_provisional = |origin: &&Origin| origin.standing() == NameStanding::Provisional;
    let is_free = origins.iter().flatten().filter(is_provisional).count() == origins.len()
        && repo.read_ref(BY_NAME).await?.is_none()
        && repo.pins().await?.iter().next().is_none();
    let newest = origins.iter().flatten().max_by_key(|origin| origin.time);
    let source = newest.and_then(|origin| Some((origin.uid.filter(|uid| *uid != 0), origin.imported_dir()?)));
    let (Some((uid, dir)), true) = (source, is_free) else {
        return settle(&repo).await;
    };
    let user = match uid {
        Some(uid) => Some(accounts::namespace(names, uid).await),
        None => None,
    };
    // A folder may have been imported under several names.
    for dir in [dir.clone(), format!("{dir}/{}/{}", store.now().0, id.name)] {
        let Some(new) = generated_name(id.kind, user.as_deref(), &dir) else { continue };
        if store.find(&new.directory()).await?.is_none() {
            store.rename(&id.directory(), &new.directory()).await?;
            tracing::warn!(target: "hfcache_audit", repo = %id, %new, "renamed an import, because the upstream Hub has its name");
            let moved = store.repo(&new);
            let _lock = moved.lock(RepoLock::Commit).await?;
            return settle(&moved).await;
        }
    }
    settle(&repo).await
}
