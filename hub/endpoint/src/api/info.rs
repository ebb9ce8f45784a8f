//! Answers questions about repositories, commits and their lists of files.

use super::asker;
use super::history::last_commits;
use super::mounted::warn_if_behind;
use super::resolve::Revisions;
use super::unlisted::is_passed;
use super::upstream::UpstreamHub;
use super::wanted::Wishes;
use hfcache_base::Result;
use hfcache_base::access::is_private;
use hfcache_base::meta::Attr;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::catalogue::add_task;
use hfcache_gateway::gateway::message::UpstreamQuery;
use hfcache_gateway::gateway::upstream::repos::too_many_files;
use hfcache_gateway::http::client::{HubClient, Version};
use hfcache_gateway::http::connection::{RequestContext, endpoint};
use hfcache_gateway::http::describe::repository;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{ApiResult, HubBody, json_response, value, warn};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::{RepoEntry, Tree, entries_at, tree};
use hyper::header::LINK;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};
use std::ops::Range;
use std::sync::Arc;

/// Entries per page of a tree. llama.cpp only reads the first page.
const TREE_PAGE: usize = 10_000;
/// Most paths to pass on to the Hub. For more, a commit without a list gets its list.
const PASSED_PATHS_MAX: usize = 1_000;
/// The version since which `snapshot_download` uses its cache if it gets no tree. Earlier versions only do so
/// if they get no description.
const FALLS_BACK_WITHOUT_TREE_SINCE: Version = (2, 2);

pub(super) struct Descriptions {
    pub(super) store: Store,
    pub(super) revisions: Arc<Revisions>,
    pub(super) upstream: Arc<UpstreamHub>,
    pub(super) wishes: Arc<Wishes>,
}

impl Descriptions {
    pub(super) async fn info(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
        named: Option<&str>,
        query: &UrlQuery,
    ) -> ApiResult {
        let revision = named.unwrap_or(MAIN);
        let siblings = |tree: &Tree| {
            tree.files.iter().map(|file| file.sibling(query.is_set("blobs"))).collect::<Value>()
        };
        if query.is_set("dry_run") && self.upstream.loader.client.is_some() {
            let (commit, tree) = self.revisions.preview(context, &id, revision).await?;
            return Ok(json_response(
                StatusCode::OK,
                &json!({ "id": id.name, "sha": commit, "siblings": siblings(&tree) }),
            ));
        }
        let (repo, commit, unchecked) = if query.is_set("fresh") {
            Box::pin(self.revisions.newest_revision(context, id, revision)).await?
        } else if named.is_none() {
            let (repo, commit) = Box::pin(self.revisions.unnamed_revision(context, id)).await?;
            (repo, commit, None)
        } else {
            let (repo, commit) = self.revisions.revision(context, id, revision).await?;
            (repo, commit, None)
        };
        let revision = self.revisions.stored_revision(&repo.id, revision).await?;
        self.wishes.record_listing(context, &repo.id);
        let mut info = repository(&repo.id, &repo.snapshot_dir(&commit).await?);
        info["private"] = is_private(repo.dir()).into();
        let is_unlisted = self.upstream.loader.is_unlisted(&repo, &commit).await?;
        let tree = if !is_unlisted {
            self.upstream.loader.complete_tree(&asker(context), &repo, &commit).await?.ok()
        } else if query.is_set("blobs") {
            Some(
                self.upstream
                    .long_tree(context, &repo, &commit)
                    .await?
                    .ok_or_else(|| too_many_files(&repo.id))?,
            )
        } else {
            None
        };
        let mut about = tree.as_ref().map(|tree| tree.about["info"].clone());
        // Without the upstream Hub, the files that are here still load.
        if tree.is_none() && is_unlisted {
            let query = UpstreamQuery::Description { repo: repo.id.directory(), commit: commit.clone() };
            about = if self.upstream.loader.is_hub_reachable().await {
                Some(self.upstream.ask_about_commit(context, &repo, &query).await?)
            } else {
                self.upstream.loader.stored_answer(&repo, &query).await.filter(|answer| !answer.is_null())
            };
        }
        if let (Some(info), Some(Value::Object(about))) = (info.as_object_mut(), about) {
            info.extend(about);
        }
        // `pipeline` of transformers needs both. The Hub has decided for what it has described.
        let is_from_hub =
            tree.as_ref().is_some_and(|tree| !tree.is_local() && tree.about["info"].is_object());
        if repo.id.kind == RepoKind::Model
            && !is_from_hub
            && (info["pipeline_tag"].is_null() || info["library_name"].is_null())
            && let Some(Err(error)) =
                self.store.files.unless_outage(add_task(&repo, &commit, &mut info)).await
        {
            tracing::debug!(repo = %repo.id, %error, "find the task of a model");
        }
        if let Some(tree) = &tree {
            info["siblings"] = siblings(tree);
        }
        let is_partial = info["siblings"].is_null();
        if is_partial
            && let Some(version) = HubClient::of(context.head).python
            && version < FALLS_BACK_WITHOUT_TREE_SINCE
            && repo.has_weights(&commit).await?
        {
            if version < (1, 0) {
                // It keeps no lists, and does not fall back on its cache if it gets none.
                info["siblings"] = siblings(&*repo.known_files(&commit).await?);
            } else if named.is_some() && Mounted::of(context.head).is_some() {
                self.wishes.record_wanted(context.user, &repo.id, &commit, None);
                return Err(ApiError::unlisted_model(&repo.id));
            }
        }
        self.describe_gate(repo.dir(), &mut info).await?;
        info["sha"] = commit.into();
        // For `hfcache pull`.
        if query.is_set("behind") {
            info["behind"] = repo.branches().behind(revision).await?.into();
        }
        if let Some(reason) = unchecked {
            info["unchecked"] = reason.into();
        }
        let mut response = json_response(StatusCode::OK, &info);
        if Mounted::of(context.head).is_some() {
            warn_if_behind(&repo, revision, &mut response).await;
        }
        // Most clients only need the commit. The others ask for the tree if there are no siblings.
        if is_partial {
            warn(
                &mut response,
                "unlisted",
                &format!("this cluster does not know which files {} has", repo.id),
            );
        }
        Ok(response)
    }

    pub(super) async fn describe_gate(&self, dir: &Attr, info: &mut Value) -> Result<()> {
        if let Some(gate) = self.store.permissions().gate(dir).await?.filter(|gate| !gate.is_only_private) {
            info["gated"] = json!(gate.approval);
            info["private"] = gate.private.into();
        }
        Ok(())
    }

    /// The files that are here are never passed off as all: clients keep a list for ever.
    pub(super) async fn listed(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
        is_whole: bool,
    ) -> Result<Arc<Tree>, ApiError> {
        if let Ok(tree) = self.upstream.loader.complete_tree(&asker(context), repo, commit).await? {
            return Ok(tree);
        }
        self.wishes.record_wanted(context.user, &repo.id, commit, None);
        // With its weights, a model loads as it does from a private cache without a network.
        let has_weights = is_whole && repo.has_weights(commit).await?;
        if has_weights && HubClient::of(context.head).python.is_some() {
            return Err(ApiError::unlisted_model(&repo.id));
        }
        Err(ApiError::unlisted(&repo.id, is_whole && !has_weights))
    }

    pub(super) async fn tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        query: &UrlQuery,
    ) -> ApiResult {
        let under = path.trim_matches('/');
        // The whole list is worth storing. Whoever asks for a part gets that from the upstream Hub.
        let is_whole = under.is_empty() && query.is_set("recursive");
        if is_passed(context)
            || self.upstream.loader.is_unlisted(repo, commit).await?
                && (!is_whole || self.upstream.long_tree(context, repo, commit).await?.is_none())
        {
            return self.upstream.unlisted_tree(context, repo, commit, under).await;
        }
        let listed = self.listed(context, repo, commit, under.is_empty()).await?;
        let entries = tree(&listed.files, under, query.is_set("recursive"));
        let entries = entries.ok_or_else(|| ApiError::no_entry(&repo.id, path).in_commit(commit))?;
        let (page, next) = page(entries, query, TREE_PAGE);
        Ok(json_page(describe(repo, commit, query, &page).await?, next, query, context.head))
    }

    pub(super) async fn paths_info(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
        query: &UrlQuery,
    ) -> Result<Value, ApiError> {
        let paths: Vec<_> = query.all("paths").take(PASSED_PATHS_MAX + 1).map(str::to_owned).collect();
        let mut described = if paths.len() <= PASSED_PATHS_MAX
            && self.upstream.loader.is_unlisted(repo, commit).await?
        {
            let expand = query.is_set("expand");
            let asked =
                UpstreamQuery::Paths { repo: repo.id.directory(), commit: commit.to_owned(), paths, expand };
            self.upstream
                .ask_about_commit(context, repo, &asked)
                .await?
                .as_array()
                .cloned()
                .unwrap_or_default()
        } else {
            let listed = self.listed(context, repo, commit, false).await?;
            describe(repo, commit, query, &entries_at(&listed, query.all("paths"))).await?
        };
        if !query.is_set("expand") {
            // Python clients only copy files to another repository if they have this hash.
            for entry in &mut described {
                if let Some(sha256) = entry["lfs"]["oid"].as_str() {
                    entry["xetHash"] = sha256.into();
                }
            }
        }
        Ok(described.into())
    }
}

/// Describes entries, with their last commit if the client wants to know it.
async fn describe(
    repo: &ExistingRepo,
    commit: &str,
    query: &UrlQuery,
    entries: &[RepoEntry<'_>],
) -> Result<Vec<Value>, ApiError> {
    let mut described: Vec<Value> = entries.iter().map(RepoEntry::to_json).collect();
    if query.is_set("expand") {
        let commits = last_commits(repo, commit, entries).await?;
        described.iter_mut().zip(commits).for_each(|(entry, last)| entry["lastCommit"] = last);
    }
    Ok(described)
}

/// The positions in a list that the query asks for.
pub(super) fn page_range(query: &UrlQuery, max: usize) -> Range<usize> {
    let number = |name| query.get(name).and_then(|text| text.parse::<usize>().ok());
    let start = number("cursor").unwrap_or(0);
    start..start.saturating_add(number("limit").unwrap_or(max).clamp(1, max))
}

/// The part of a list that the query asks for, and where the next page starts.
pub(crate) fn page<T>(mut all: Vec<T>, query: &UrlQuery, max: usize) -> (Vec<T>, Option<usize>) {
    let asked = page_range(query, max);
    let (start, end) = (asked.start.min(all.len()), asked.end.min(all.len()));
    let next = (end < all.len()).then_some(end);
    all.truncate(end);
    (all.split_off(start), next)
}

/// The link to the next page leads to the host that the client asked, whatever its name for this node.
pub(super) fn json_page(
    page: Vec<Value>,
    next: Option<usize>,
    query: &UrlQuery,
    head: &Parts,
) -> Response<HubBody> {
    let mut response = json_response(StatusCode::OK, &page.into());
    if let (Some(next), Some(endpoint)) =
        (next, Some(endpoint(head)).filter(|endpoint| !endpoint.contains(['<', '>'])))
    {
        let link = format!("<{endpoint}{}?{}>; rel=\"next\"", head.uri.path(), query.with_cursor(next));
        response.headers_mut().insert(LINK, value(&link));
    }
    response
}
