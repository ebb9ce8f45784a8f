//! What the catalogue shows: the repositories that a user may read, and all about one of them.

use crate::describe::{describe_origin, describe_pin};
use crate::handlers::cache::questions::SUMMARY_BATCH;
use crate::running::RunningNode;
use crate::running::activity::TrafficSum;
use crate::units::{count, utc};
use futures::future::join_all;
use hfcache_base::access::User;
use hfcache_base::seam::views::BY_NAME;
use hfcache_base::{Kind, Result};
use hfcache_cache::{
    Availability, CachedRevision, CatalogueEntry, CatalogueReader, ParameterCounts, RepoSummary,
};
use hfcache_gateway::{NoPage, PageRequest};
use hfcache_layout::weights::parameters::Parameters;
use hfcache_layout::{HUB, RepoAt, RepoId, can_run_code, is_commit};
use serde_json::{Value, json};
use std::iter::repeat_with;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// Most files to list of a revision.
const FILES_MAX: usize = 1_000;
/// How long a request reads summaries. That takes long while records are missing, and the page then asks again.
const LIST_TIME: Duration = Duration::from_secs(20);
const REPO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request counts parameters.
const COUNT_TIME: Duration = Duration::from_secs(5);

struct Listed {
    id: RepoId,
    is_private: bool,
    summary: RepoSummary,
    /// Whether there was no time to read its summary.
    is_pending: bool,
}

/// Counting parameters would hold up the list. So the page asks for that afterwards, with `count`.
pub(super) async fn list(
    node: &RunningNode,
    counts: &ParameterCounts,
    request: &PageRequest<'_>,
) -> Result<Value> {
    let reader = CatalogueReader::new(node.cache()?, request.user);
    let repos = timeout(REPO_TIMEOUT, reader.repos(None)).await.map_err(|_| Kind::TimedOut)??;
    let began = node.clock.now();
    let mut listed = Vec::new();
    for some in repos.chunks(SUMMARY_BATCH) {
        let is_pending = node.clock.now().since(began) > LIST_TIME;
        let read = if is_pending { None } else { timeout(REPO_TIMEOUT, reader.summaries(some)).await.ok() };
        // One that cannot be read is still listed.
        let summaries =
            read.into_iter().flatten().map(Result::unwrap_or_default).chain(repeat_with(Default::default));
        for (repo, summary) in some.iter().zip(summaries) {
            listed.push(Listed { id: repo.id.clone(), is_private: repo.is_private, summary, is_pending });
        }
    }
    listed.retain(|repo| repo.summary.availability != Availability::Described);
    if request.parameter("count").is_some() {
        count_some(node, counts, &reader, &listed).await;
    }
    let row = |Listed { id, is_private, summary, is_pending }: Listed| {
        let parameters = counts.get(&id, &summary);
        json!({
            "name": id.to_string(),
            "id": id.name,
            "kind": id.kind,
            "availability": summary.availability,
            "is_private": is_private,
            "bytes": summary.size,
            "task": summary.task,
            "license": summary.license,
            "formats": summary.formats,
            "parameters": parameters.as_ref().map(|parameters| parameters.count),
            "data_type": data_type(&summary, parameters),
            "used": summary.used.map(utc),
            "pending": is_pending,
            "uncounted": counts.is_uncounted(&id, &summary),
        })
    };
    Ok(listed.into_iter().map(row).collect())
}

async fn count_some(
    node: &RunningNode,
    counts: &ParameterCounts,
    reader: &CatalogueReader,
    listed: &[Listed],
) {
    let began = node.clock.now();
    let uncounted: Vec<&Listed> =
        listed.iter().filter(|repo| counts.is_uncounted(&repo.id, &repo.summary)).collect();
    for some in uncounted.chunks(ParameterCounts::CONCURRENCY) {
        let mut counting = Vec::new();
        for repo in some {
            counting.push(timeout(REPO_TIMEOUT, counts.count(reader, &repo.id, &repo.summary)));
        }
        join_all(counting).await;
        if node.clock.now().since(began) > COUNT_TIME {
            return;
        }
    }
}

/// The data type of a model. If the cache only has GGUF files of it, their names tell that.
fn data_type(summary: &RepoSummary, parameters: Option<Parameters>) -> Option<String> {
    let quantisations: Vec<&str> =
        summary.formats.iter().filter_map(|format| format.strip_prefix("GGUF ")).collect();
    if quantisations.is_empty() || summary.formats.contains("safetensors") {
        return parameters?.data_type;
    }
    Some(quantisations.join(", "))
}

/// Describes a repository; `null` if there is none of this name for this user.
pub(super) async fn repository(
    node: &RunningNode,
    counts: &ParameterCounts,
    user: Option<&User>,
    name: &str,
) -> Result<Value> {
    let Ok(RepoAt { id, .. }) = name.parse() else { return Ok(Value::Null) };
    let reader = CatalogueReader::new(node.cache()?, user);
    let found = timeout(REPO_TIMEOUT, reader.entry(&id)).await.map_err(|_| Kind::TimedOut)??;
    let Some(entry) = found else { return Ok(Value::Null) };
    let _may_fail = timeout(COUNT_TIME, counts.count(&reader, &entry.repo.id, &entry.summary)).await;
    let parameters = counts.get(&entry.repo.id, &entry.summary);
    let path = node.paths.mount.join(HUB).join(BY_NAME).join(entry.repo.id.to_string());
    let map = node.meta.map();
    let mut copies = Vec::new();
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
        let name = count(*nodes, "light member", "light members (on average)");
        let bytes = place.hot / nodes;
        copies.push(
            json!({ "name": name, "bytes": bytes, "percent": node.share_of(place.directory, bytes).await }),
        );
    }
    // Looking up the names of users and rendering the card may take long.
    let described = tokio::task::spawn_blocking(move || describe(&entry, copies, parameters, &path)).await;
    Ok(described.map_err(|_| Kind::Canceled)?)
}

/// The start of a stored file. The address of the file itself would count as a load.
pub(super) async fn preview(node: &RunningNode, request: &PageRequest<'_>) -> Result<Vec<u8>, NoPage> {
    let name = request.parameter("name").and_then(|name| name.parse().ok());
    let (Some(RepoAt { id, revision: Some(commit) }), Some(path)) = (name, request.parameter("path")) else {
        return Err(NoPage::Refused("a preview needs the parameters name=REPO@COMMIT and path".into()));
    };
    let read = async {
        let reader = CatalogueReader::new(node.cache()?, request.user);
        timeout(REPO_TIMEOUT, reader.preview(&id, &commit, path)).await.map_err(|_| Kind::TimedOut)?
    };
    let read: Result<_> = read.await;
    match read {
        Ok(allowed) => allowed.map_err(|reason| NoPage::Refused(reason.0)),
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::AccessDenied | Kind::Invalid) => {
            Err(NoPage::Refused("the cluster stores no such file that you may read".into()))
        }
        Err(error) => Err(NoPage::Failed(format!("read the cache: {error}"))),
    }
}

/// What the Hub's scanners have found in a commit. `null` if it is not from the Hub, or if that does not say.
pub(super) async fn verdict(node: &RunningNode, request: &PageRequest<'_>) -> Result<Value> {
    let name = request.parameter("name").and_then(|name| name.parse().ok());
    let (Some(RepoAt { id, revision: Some(commit) }), Some(gateways)) = (name, node.gateways().await) else {
        return Ok(Value::Null);
    };
    let reader = CatalogueReader::new(node.cache()?, request.user);
    let published =
        if is_commit(&commit) { reader.published_as(&id, &commit).await.unwrap_or_default() } else { None };
    let Some(id) = published else { return Ok(Value::Null) };
    Ok(gateways.verdict(&id, &commit).await)
}

fn describe(
    entry: &CatalogueEntry,
    copies: Vec<Value>,
    parameters: Option<Parameters>,
    path: &Path,
) -> Value {
    let CatalogueEntry { repo, aliases, card, summary, .. } = entry;
    json!({
        "name": repo.id.to_string(),
        "id": repo.id.name,
        "kind": repo.id.kind,
        "availability": summary.availability,
        "bytes": if repo.revisions.iter().any(|of| of.is_sample) { summary.size } else { repo.size() },
        "is_private": entry.is_private,
        "described_commit": summary.commit,
        "aliases": aliases.iter().map(ToString::to_string).collect::<Value>(),
        "revisions": repo.revisions.iter().map(|of| revision(entry, of)).collect::<Value>(),
        "card": card,
        "card_html": card.as_deref().map(super::card::to_html),
        "license": summary.license,
        "task": summary.task,
        "parameters": parameters.as_ref().map(|parameters| parameters.count),
        "data_type": data_type(summary, parameters),
        "path": path.to_string_lossy(),
        "path_commit": entry.commit_by_name,
        "architecture": entry.architecture,
        "quantisation": entry.quantisation,
        "base_model": entry.base_model,
        "copies": copies,
        "withdrawn": entry.withdrawn,
    })
}

fn revision(entry: &CatalogueEntry, revision: &CachedRevision) -> Value {
    let uncached = entry.uncached.get(&revision.commit).into_iter().flatten();
    let uncached = uncached.map(|file| json!({ "name": file.path, "bytes": file.size }));
    let others = entry.uncached.get(&revision.commit).into_iter().flatten().map(|file| &file.path);
    let code = revision.files.iter().map(|file| &file.path).chain(others).filter(|path| can_run_code(path));
    let pins = entry.repo.pins.on(&revision.commit).map(describe_pin);
    let files =
        revision.files.iter().take(FILES_MAX).map(|file| json!({ "name": file.path, "bytes": file.size }));
    json!({
        "commit": revision.commit,
        "refs": revision.refs,
        "missing": revision.missing,
        "listed": revision.listed,
        "is_sample": revision.is_sample,
        "dangling": revision.dangling,
        "uncached": uncached.collect::<Value>(),
        "weights": revision.weights.iter().take(FILES_MAX).collect::<Vec<_>>(),
        "used": revision.accessed().map(utc),
        "origin": revision.origin.as_ref().map(describe_origin),
        "pins": pins.collect::<Value>(),
        "code_files": code.take(FILES_MAX).collect::<Vec<_>>(),
        "file_count": revision.files.len(),
        "files": files.collect::<Value>(),
    })
}
