//! Which commit and which branches a folder gets in the cache of a cluster.

use crate::commands::cache::managed::changes::ManagedCache;
use hfcache_cache::{FoundRepo, PlainRepo};
use hfcache_gateway::Importer;
use hfcache_layout::{HubVisibility, RepoId};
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
    to: &PlainRepo,
    hub: Option<&HubVisibility>,
    is_public: bool,
    importer: Importer,
) -> Option<String> {
    let id = &to.id;
    match hub {
        Some(HubVisibility::Open) if is_public => {}
        Some(HubVisibility::Gated) if !found.is_unknown() => {}
        Some(HubVisibility::Unanswered(_)) if is_public && !is_local(id) => {
            return place_unchecked(found, to);
        }
        _ => {
            found.keep_path(|_, _| true);
            return None;
        }
    }
    let asked = node.ask(id, Action::AskRevisions { with_history: found.is_unknown() });
    let revisions = asked.map(|answer| answer.revisions).unwrap_or_default();
    if found.is_unknown() {
        let files = |commit: &String| {
            Some((commit.clone(), node.ask(id, Action::AskFiles(commit.clone())).ok()?.files))
        };
        found.recognise(revisions.commits.iter().filter_map(files));
    }
    // A guest has no say in what a path shows, and the node chooses their branches.
    if importer == Importer::Guest
        || found.keep_path(|name, commit| revisions.refs.get(name).is_some_and(|meant| meant == commit))
    {
        return None;
    }
    let what = if found.is_unknown() {
        "its files equal no recent commit of the Hub's repository of that name"
    } else {
        "it is not the newest commit of the Hub"
    };
    Some(format!(
        "{what}, so `main` is left to the Hub; its path in .by-name and the revision `by-name` have these files"
    ))
}

fn place_unchecked(found: &mut FoundRepo, to: &PlainRepo) -> Option<String> {
    found.keep_path(|_, _| false);
    if to.refs().is_ok_and(|refs| refs.iter().any(|(name, _)| name == "main")) {
        return Some(
            "the Hub has not answered, so `main` stays; the revision `by-name` has these files".into(),
        );
    }
    found.add_provisional_main();
    Some("the Hub has not answered; if it has a repository of this name, `main` will follow that".into())
}
