//! Lets a withdrawal follow a repository that the Hub has renamed. Only the Hub can tell that from a copy, which may
//! have the same commits and weights.

use super::error::DownloadError;
use super::redirects::meaning;
use super::upstream::Upstream;
use super::upstream::repos::named_in;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::Tree;
use serde_json::Value;
use std::collections::BTreeSet;

/// Fails if the Hub describes a withdrawn repository. What the cache has under the name `known` is then closed, too.
pub(super) async fn close_old_name(
    store: &Store,
    access_policy: &AccessPolicy,
    known: &RepoId,
    about: &Value,
) -> Result<(), DownloadError> {
    let open = access_policy.require_open(known, about);
    if open.is_err() && store.repo(known).has_commits_of_hub().await? {
        store.withdrawals().add_name(&named_in(known, about), known).await?;
    }
    Ok(open?)
}

/// Fails if a new commit belongs to a repository that was withdrawn under an earlier name.
pub(super) async fn close_new_name(
    store: &Store,
    upstream: &Upstream,
    id: &RepoId,
    commit: &str,
    list: Option<&Tree>,
) -> Result<(), DownloadError> {
    let withdrawn = store.withdrawals().all().await?;
    let mut alike = BTreeSet::new();
    for file in list.into_iter().flat_map(|list| &list.files) {
        let same = withdrawn.blobs_of_size(file.size).find(|(etag, _)| *etag == file.etag());
        alike.extend(same.map(|(_, withdrawal)| withdrawal.repo.clone()));
    }
    for name in withdrawn.all().map(|withdrawal| withdrawal.repo.clone()).collect::<Vec<_>>() {
        if name.kind == id.kind
            && (alike.contains(&name) || store.repo(&name).commit(commit).await?.is_some())
            && meaning(upstream, &name).await?.is_some_and(|meant| meant.is_spelled_like(id))
        {
            store.withdrawals().add_name(&name, id).await?;
            return Ok(store.access_policy().await?.require_open(id, &Value::Null)?);
        }
    }
    Ok(())
}
