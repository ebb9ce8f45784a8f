//! What the catalogue shows: the repositories that a user may read, and all about one of them.

use crate::describe::{describe_origin, describe_pin};
use crate::running::RunningNode;
use crate::running::activity::TrafficSum;
use crate::units::{count, utc};
use hfcache_base::meta::Subject;
use hfcache_base::seam::View;
use hfcache_base::{Kind, Result};
use hfcache_hub::StoredRepo;
use hfcache_hub::{CachedRepo, CachedRevision, CatalogueEntry, RepoAt, User, catalogue_entry, stored_repos};
use serde_json::{Value, json};

/// Most files to list of a revision.
const FILES_MAX: usize = 1_000;

pub(super) async fn list(node: &RunningNode, user: Option<&User>) -> Result<Value> {
    let repos = node.look(async |files, root| stored_repos(&files, root, user).await).await?;
    let row = |view: &dyn View, repo: &StoredRepo| {
        let bytes = view.usage(Subject::Tree(repo.directory)).unwrap_or_default().bytes;
        json!({ "name": repo.id.to_string(), "bytes": bytes })
    };
    node.meta.read_known(|view| Ok(repos.iter().map(|repo| row(view, repo)).collect())).await
}

/// `null` if there is no such repository for this user.
pub(super) async fn repository(node: &RunningNode, user: Option<&User>, name: &str) -> Result<Value> {
    let Ok(RepoAt { id, .. }) = name.parse() else { return Ok(Value::Null) };
    let found = node.look(async |files, root| catalogue_entry(&files, root, user, &id).await).await?;
    let Some(entry) = found else { return Ok(Value::Null) };
    let (map, mut copies) = (node.meta.map(), Vec::new());
    let mut light = TrafficSum::default();
    for (member, traffic) in node.traffic_of(&map).await {
        light.add(&traffic.light);
        let place = traffic.places.iter().find(|place| place.directory == entry.directory && place.hot > 0);
        if let Some((place, member)) = place.zip(map.nodes.get(&member)) {
            let percent = node.share_of(place.directory, place.hot).await;
            copies.push(json!({ "name": member.name, "bytes": place.hot, "percent": percent }));
        }
    }
    if let Some((place, nodes @ 1..)) = light.places.get(&entry.directory) {
        let (name, bytes) =
            (format!("{}, on average", count(*nodes, "light member", "light members")), place.hot / nodes);
        copies.push(
            json!({ "name": name, "bytes": bytes, "percent": node.share_of(place.directory, bytes).await }),
        );
    }
    // Looking up the names of users may take long.
    let described = tokio::task::spawn_blocking(move || describe(entry, copies)).await;
    Ok(described.map_err(|_| Kind::Canceled)?)
}

fn describe(
    CatalogueEntry { repo, aliases, card, license, .. }: CatalogueEntry,
    copies: Vec<Value>,
) -> Value {
    json!({
        "name": repo.id.to_string(),
        "id": repo.id.name,
        "kind": repo.id.kind,
        "bytes": repo.size(),
        "aliases": aliases.iter().map(ToString::to_string).collect::<Value>(),
        "revisions": repo.revisions.iter().map(|of| revision(&repo, of)).collect::<Value>(),
        "card": card,
        "license": license,
        "copies": copies,
    })
}

fn revision(repo: &CachedRepo, revision: &CachedRevision) -> Value {
    let pins = repo.pins.on(&revision.commit).map(describe_pin);
    let files =
        revision.files.iter().take(FILES_MAX).map(|file| json!({ "name": file.path, "bytes": file.size }));
    json!({
        "commit": revision.commit,
        "refs": revision.refs,
        "missing": revision.missing,
        "used": revision.files.iter().map(|file| file.accessed).max().map(utc),
        "origin": revision.origin.as_ref().map(describe_origin),
        "pins": pins.collect::<Value>(),
        "file_count": revision.files.len(),
        "files": files.collect::<Value>(),
    })
}
