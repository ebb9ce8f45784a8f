//! Answers questions about commits and pull requests.

use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::pulls::{PullRequest, TITLE_MAX};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::HEADS;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{RepoEntry, Tree, below};
use hfcache_layout::units::date;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

/// Most commits to look at, because each has a list of all its files.
const COMMITS_MAX: usize = 100;
/// The search for last commits also ends after lists with so many files in all.
const SEARCHED_FILES_MAX: usize = 200_000;
const PULLS_PAGE: usize = 100;

struct KnownCommit {
    id: String,
    tree: Arc<Tree>,
}

impl KnownCommit {
    async fn read(repo: &ExistingRepo, id: String) -> Result<Self, ApiError> {
        Ok(Self { tree: repo.tree(&id).await?.unwrap_or_default(), id })
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.tree.about["commit"][name].as_str()
    }

    async fn date(&self, repo: &ExistingRepo) -> Result<String, ApiError> {
        match self.text("date") {
            Some(date) => Ok(date.to_owned()),
            None => Ok(date(repo.snapshot_dir(&self.id).await?.mtime)),
        }
    }

    /// The history ends where it was pruned.
    async fn parent(&self, repo: &ExistingRepo) -> Result<Option<Self>, ApiError> {
        let Some(named) = self.text("parent") else { return Ok(None) };
        let Some(id) = repo.commit(named).await? else { return Ok(None) };
        Self::read(repo, id).await.map(Some)
    }
}

fn html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// A commit and those before it, as far as the cache knows them.
pub(super) async fn commits(repo: &ExistingRepo, head: String, query: &UrlQuery) -> Result<Value, ApiError> {
    let mut commits = Vec::new();
    let mut next = Some(KnownCommit::read(repo, head).await?);
    while commits.len() < COMMITS_MAX
        && let Some(commit) = next
    {
        let title = commit.text("title").unwrap_or_default();
        let message = commit.text("message").unwrap_or_default();
        let authors: Vec<_> = commit.text("author").into_iter().map(|name| json!({ "user": name })).collect();
        let date = commit.date(repo).await?;
        let mut described =
            json!({ "id": commit.id, "title": title, "message": message, "authors": authors, "date": date });
        if query.all("expand[]").any(|field| field == "formatted") {
            described["formatted"] = json!({ "title": html(title), "message": html(message) });
        }
        commits.push(described);
        next = commit.parent(repo).await?;
    }
    Ok(commits.into())
}

/// Finds the commit that has last changed each entry, or else the oldest one that was searched.
pub(super) async fn last_commits(
    repo: &ExistingRepo,
    head: &str,
    entries: &[RepoEntry<'_>],
) -> Result<Vec<Value>, ApiError> {
    let mut found = vec![Value::Null; entries.len()];
    let mut open: Vec<_> = (0..entries.len()).collect();
    let mut commit = KnownCommit::read(repo, head.to_owned()).await?;
    let mut searched = 0;
    for depth in 1.. {
        searched += commit.tree.files.len();
        let goes_on = depth < COMMITS_MAX && searched < SEARCHED_FILES_MAX;
        let parent = if goes_on { commit.parent(repo).await? } else { None };
        let title: String = commit.text("title").unwrap_or_default().chars().take(TITLE_MAX).collect();
        let date = commit.date(repo).await?;
        let mut older = Vec::new();
        for index in open {
            if parent.as_ref().is_some_and(|parent| is_same(&entries[index], &commit.tree, &parent.tree)) {
                older.push(index);
            } else {
                found[index] = json!({ "id": commit.id, "title": title, "date": date });
            }
            tokio::task::coop::consume_budget().await;
        }
        open = older;
        let Some(parent) = parent else { break };
        if open.is_empty() {
            break;
        }
        commit = parent;
    }
    Ok(found)
}

fn is_same(entry: &RepoEntry<'_>, new: &Tree, old: &Tree) -> bool {
    match entry {
        RepoEntry::File(file) => old.file(&file.path) == Some(*file),
        RepoEntry::Directory { path, .. } => below(&old.files, path) == below(&new.files, path),
    }
}

/// The pull requests that were opened in this cluster. They are open until their branch is deleted.
pub(super) async fn pull_requests(repo: &ExistingRepo, query: &UrlQuery) -> Result<Value, ApiError> {
    let mut found = Vec::new();
    if query.get("type") != Some("discussion") && query.get("status") != Some("closed") {
        for number in repo.pulls().pull_numbers().await? {
            let pull = repo.pulls().pull(number).await?;
            let pull = pull.filter(|pull| query.get("author").is_none_or(|author| author == pull.author));
            found.extend(pull.map(|pull| (number, pull)));
        }
    }
    let page: usize = query.get("p").and_then(|page| page.parse().ok()).unwrap_or(0);
    let start = page.saturating_mul(PULLS_PAGE);
    let shown = found.iter().skip(start).take(PULLS_PAGE);
    let shown: Value = shown.map(|(number, pull)| describe_pull(&repo.id, *number, pull)).collect();
    Ok(json!({ "discussions": shown, "count": found.len(), "start": start }))
}

pub(super) async fn pull_request(repo: &ExistingRepo, number: u64) -> Result<Value, ApiError> {
    let Some(pull) = repo.pulls().pull(number).await? else {
        let message = format!("{} has no pull request {number} in this cluster", repo.id);
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    };
    Ok(describe_pull(&repo.id, number, &pull))
}

fn describe_pull(id: &RepoId, number: u64, pull: &PullRequest) -> Value {
    json!({
        "num": number,
        "title": pull.title,
        "author": { "name": pull.author },
        "createdAt": pull.date,
        "status": "open",
        "isPullRequest": true,
        "repo": { "name": id.name, "type": id.kind },
        "changes": { "base": pull.base.as_ref().map(|base| format!("{HEADS}{base}")) },
        "filesWithConflicts": null,
        "events": [],
    })
}
