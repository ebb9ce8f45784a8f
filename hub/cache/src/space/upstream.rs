//! Asks the upstream Hub whether a commit that is about to go could be downloaded again.

use crate::cache::cluster::store::Store;
use hfcache_base::Result;
use hfcache_base::meta::Subject;
use hfcache_layout::record::Offer;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::Replacement;
use std::time::Duration;

/// How long to wait for an answer. The check goes on afterwards, and its outcome is kept.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A gateway ends the call before this time.
const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(30);
const INODES_CHECKED_PER_SECOND: u64 = 1_000;

/// Waits a while for the answer of a gateway. That looks at every file, so a large repository gets more time.
pub async fn ask_upstream(
    store: &Store,
    id: &RepoId,
    commit: &str,
    asked: impl Future<Output = Result<Offer>>,
) -> Result<Replacement> {
    let quota = async { store.files.quota(Subject::Tree(store.dir(&id.directory()).await?.ino)).await };
    // Somebody may have just removed the repository.
    let inodes = quota.await.map_or(0, |quota| quota.used.inodes);
    let timeout =
        (CHECK_TIMEOUT + Duration::from_secs(inodes / INODES_CHECKED_PER_SECOND)).min(CHECK_TIMEOUT_MAX);
    match store.files.clock().within(timeout, asked).await {
        Some(Ok(offer)) => return replacement(store, id, commit, offer).await,
        Some(Err(error)) => {
            tracing::info!(repo = %id, %error, "ask whether a commit can be downloaded again")
        }
        None => tracing::info!(repo = %id, "the source of a commit is slow to say whether it still has it"),
    }
    Ok(Replacement::Unanswered)
}

/// What an answer of the Hub means for a commit.
pub(super) async fn replacement(
    store: &Store,
    id: &RepoId,
    commit: &str,
    offer: Offer,
) -> Result<Replacement> {
    if offer != Offer::Admitted {
        return Ok(Replacement::of(offer, false, false));
    }
    let has_admitted = store.admitted(id).await?.is_some_and(|(_, users)| !users.is_empty());
    Ok(Replacement::of(offer, store.repo(id).records().of(commit).await?.is_download(), has_admitted))
}
