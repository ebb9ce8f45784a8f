//! Finds out what the Hub calls a repository that is packed, so that an import without internet access knows it.

use hfcache_cache::cache::directory::found::{FoundCommit, FoundRepo};
use hfcache_layout::origin::CommitSource;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::Visibility;

/// Asks the Hub about a repository and one of its commits; a plain folder has none. `None` is no answer.
pub type AskHub<'a> = &'a dyn Fn(&RepoId, Option<&str>) -> Option<Visibility>;

/// The strictest answer for these commits of a repository. `is_in_cluster` says where they are read.
pub(crate) fn visibility_of(
    repo: &FoundRepo,
    commits: &[&FoundCommit],
    is_in_cluster: bool,
    ask: AskHub<'_>,
) -> Visibility {
    // A node stores what the Hub has said about the commits that it takes in. A client stores nothing of that.
    let is_from_node = |found: &&FoundCommit| {
        let origin = repo.records.origins.get(&found.commit);
        is_in_cluster && origin.is_some_and(|origin| origin.source != CommitSource::Unmanaged)
    };
    let (from_node, others): (Vec<&FoundCommit>, Vec<_>) = commits.iter().copied().partition(is_from_node);
    let download = others.iter().find(|found| found.is_download()).map(|found| found.commit.as_str());
    let answer = if download.is_some() || repo.is_folder() { ask(&repo.id, download) } else { None };
    let of_commit =
        |found: &FoundCommit, answer: Option<Visibility>| match answer.max(found.stored_visibility()) {
            Some(known) if found.is_download() || known.is_restricted() => known,
            None if found.is_download() => Visibility::Unknown,
            None if repo.is_folder() && found.has_gated_card() => Visibility::Gated,
            _ => Visibility::Local,
        };
    let from_node = from_node.iter().map(|found| of_commit(found, None));
    from_node.chain(others.iter().map(|found| of_commit(found, answer))).max().unwrap_or(Visibility::Unknown)
}
