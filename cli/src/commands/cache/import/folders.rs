//! Which commit and which branches a folder gets in the cache of a cluster.

use crate::commands::cache::managed::changes::ManagedCache;
use hfcache_hub::{FoundRepo, HubVisibility, RepoId};
use hfcache_node::accounts::Database;
use hfcache_node::handlers::cache::changes::Action;

/// Whether its namespace is that of a user or a group of this site.
fn is_local(id: &RepoId) -> bool {
    let namespace = id.name.split_once('/').map_or("", |(namespace, _)| namespace);
    Database::Passwd.id(namespace).is_ok() || Database::Group.id(namespace).is_ok()
}

/// `hub` is what the Hub has under its name; `None` without a gateway. Returns what the user should know.
pub(super) fn place(
    node: &ManagedCache,
    found: &mut FoundRepo,
    id: &RepoId,
    hub: Option<&HubVisibility>,
    is_public: bool,
) -> Option<String> {
    let shares_name = match hub {
        Some(HubVisibility::Open) => is_public,
        Some(HubVisibility::Gated) => !found.is_unknown(),
        Some(HubVisibility::Unanswered(_)) => is_public && !is_local(id),
        Some(HubVisibility::Hidden) | None => false,
    };
    if !shares_name {
        found.keep_path(|_, _| true);
        return None;
    }
    let is_answered = !matches!(hub, Some(HubVisibility::Unanswered(_)));
    let asked = is_answered.then(|| node.ask(id, Action::AskRevisions { with_history: found.is_unknown() }));
    let revisions = asked.and_then(Result::ok).map(|answer| answer.revisions).unwrap_or_default();
    if found.is_unknown() {
        let files = |commit: &String| {
            Some((commit.clone(), node.ask(id, Action::AskFiles(commit.clone())).ok()?.files))
        };
        found.recognise(revisions.commits.iter().filter_map(files));
    }
    if found.keep_path(|name, commit| revisions.refs.get(name).is_some_and(|meant| meant == commit)) {
        return None;
    }
    let what = match (is_answered, found.is_unknown()) {
        (false, _) => "the Hub has not said what it has under this name",
        (true, true) => "its files equal no recent commit of the Hub's repository of that name",
        (true, false) => "it is not the newest commit of the Hub",
    };
    Some(format!(
        "{what}, so `main` is left to the Hub; its path in .by-name and the revision `by-name` have these files"
    ))
}
