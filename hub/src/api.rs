//! Answers requests.

mod files;
mod gated;
mod large;
mod ollama;
mod visits;

use crate::access::User;
use crate::accounts::{self, AccountNames};
use crate::api::visits::Visits;
use crate::cache::cluster::node_files::NodeFiles;
use crate::cache::cluster::store::Store;
use crate::cache::cluster::{Repo, repos};
use crate::gateway::Gateways;
use crate::gateway::damaged::Damaged;
use crate::gateway::wanted::WantedList;
use crate::http::audit;
use crate::http::connection::{Asker, endpoint};
use crate::http::describe::{date, has_tags, is_found, refs, repository, wanted_tags};
use crate::http::pages::{self, Pages};
use crate::http::refusal::{GATED, Refusal};
use crate::http::response::{Answered, BoxError, HubBody, WARNING, json_response, refused, text, value};
use crate::http::route::{Query, Route};
use crate::http::signed_url;
use crate::layout::repo_id::RepoId;
use crate::layout::tree::{RepoEntry, entries_at, tree};
use crate::upload::{self, Push};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Clock;
use hfcache_base::{InodeId, Result};
use hfcache_files::Files;
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, LINK};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// The branch that clients mean if they do not name one.
const DEFAULT_BRANCH: &str = "main";
/// Entries per page of a tree. llama.cpp only reads the first page.
const TREE_PAGE: usize = 10_000;
/// Repositories per page.
const REPOS_PAGE: usize = 1_000;
/// Most commits to list, because each has a list of all its files.
const COMMITS_MAX: usize = 100;
/// Largest body of a request.
const BODY_MAX: usize = 8 << 20;

/// The cached repositories of a cluster, for clients of the Hugging Face Hub.
pub struct Hub {
    pub(crate) files: Arc<NodeFiles>,
    pub(crate) root: InodeId,
    pub(crate) options: HubOptions,
    pub(crate) damaged: Damaged,
    pub(crate) visits: Visits,
    wanted: WantedList,
}

pub struct HubOptions {
    /// Users create repositories below their own names.
    pub accounts: Arc<dyn AccountNames>,
    /// Downloads what is missing.
    pub gateways: Option<Arc<Gateways>>,
    /// How long a branch is valid before a gateway checks it again.
    pub recheck: Duration,
    /// Python clients refuse to load larger files over plain HTTP.
    pub plain_max: u64,
    pub clock: Arc<dyn Clock>,
    /// For addresses that are not part of the Hub.
    pub pages: Option<Arc<dyn Pages>>,
}

impl HubOptions {
    /// For a hub without gateways, which knows no names of users.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            accounts: Arc::new(accounts::Unknown),
            gateways: None,
            recheck: Duration::from_secs(600),
            plain_max: 50_000_000_000,
            clock,
            pages: None,
        }
    }
}

impl Hub {
    /// Serves the cache in the directory `hub` of `root`.
    pub fn new(files: &Files, root: InodeId, options: HubOptions) -> Arc<Self> {
        Arc::new(Self {
            files: NodeFiles::new(files),
            root,
            options,
            damaged: Damaged::default(),
            visits: Visits::default(),
            wanted: WantedList::default(),
        })
    }

    /// Removes unfinished uploads that nobody continues. Call this from time to time.
    pub async fn clean_up(&self) -> Result<()> {
        upload::clean_up(&self.files, self.root).await
    }

    /// Answers with what this user may read or change; `None` is anybody.
    pub async fn answer<B>(&self, user: Option<&User>, request: Request<B>) -> Response<HubBody>
    where
        B: Body<Error: Into<BoxError>>,
    {
        let (head, body) = request.into_parts();
        let asker = Asker { user, head: &head };
        let answered = self.try_answer(asker, body).await;
        if let Err(refusal) = &answered {
            audit::refused(asker, refusal);
        }
        let mut response = answered.unwrap_or_else(|refusal| refused(refusal, user.is_some()));
        if let Some(trouble) = self.options.gateways.as_ref().and_then(|gateways| gateways.trouble()) {
            // Clients show it once.
            let warning = format!("offline; {trouble}: the answer comes from this cluster");
            response.headers_mut().insert(WARNING, value(&warning));
        }
        tracing::debug!(method = %head.method, path = signed_url::shown(head.uri.path()), status = %response.status(), "answered");
        metrics::counter!("hfcache_hub_requests_total").increment(1);
        response
    }

    async fn try_answer<B>(&self, asker: Asker<'_>, body: B) -> Answered
    where
        B: Body<Error: Into<BoxError>>,
    {
        let Asker { user, head } = asker;
        if let Some(route) = upload::Route::find(&head.method, head.uri.path()) {
            return Push::new(&self.files, self.root, &self.options.accounts, user, head)
                .answer(route, body)
                .await;
        }
        let Some(route) = Route::find(&head.method, head.uri.path()) else {
            let page = match &self.options.pages {
                Some(pages) => pages::respond(pages.as_ref(), user, head).await,
                None => None,
            };
            return page.ok_or_else(Refusal::no_page);
        };
        let query = match route {
            Route::PathsInfo { .. } => read_form(head, body).await?,
            _ => Query::parse(head.uri.query().unwrap_or_default().as_bytes()),
        };
        let answer = match route {
            Route::File { repo, revision, path } => {
                let (repo, commit) = self.revision(asker, repo, &revision).await?;
                return self.file(&repo, &commit, &path, asker).await;
            }
            Route::OllamaManifest { repo, tag } => {
                let (repo, commit) = self.revision(asker, repo, DEFAULT_BRANCH).await?;
                return self.ollama_manifest(&repo, &commit, &tag).await;
            }
            Route::OllamaBlob { repo, name } => {
                let (repo, commit) = self.revision(asker, repo, DEFAULT_BRANCH).await?;
                return self.ollama_blob(&repo, &commit, &name, asker).await;
            }
            Route::Pull { repo, revision, path } => {
                let (repo, commit) = self.revision(asker, repo, &revision).await?;
                self.pull(&repo, &commit, &path, asker).await?
            }
            Route::Info { repo, revision } => {
                let revision = revision.as_deref().unwrap_or(DEFAULT_BRANCH);
                let (repo, commit) = self.revision(asker, repo, revision).await?;
                let tree = repo.tree(&commit).await?;
                let mut info = repository(&repo.id, &repo.snapshot(&commit).await?);
                if let (Some(info), Some(known)) = (info.as_object_mut(), tree.about["info"].as_object()) {
                    info.extend(known.clone());
                }
                info["sha"] = commit.into();
                info["siblings"] =
                    tree.files.iter().map(|file| file.sibling(query.is_set("blobs"))).collect();
                info
            }
            Route::Tree { repo, revision, path } => {
                let (repo, commit) = self.revision(asker, repo, &revision).await?;
                let files = repo.tree(&commit).await?.files;
                let entries = tree(&files, path.trim_matches('/'), query.is_set("recursive"));
                let entries = entries.ok_or_else(|| Refusal::no_entry(&repo.id, &path).in_commit(&commit))?;
                let (page, next) = page(entries, &query, TREE_PAGE);
                let page = describe(&repo, &commit, &query, &page).await?;
                return Ok(json_page(page, next, &query, head));
            }
            Route::PathsInfo { repo, revision } => {
                let (repo, commit) = self.revision(asker, repo, &revision).await?;
                let files = repo.tree(&commit).await?.files;
                let entries = entries_at(&files, query.all("paths"));
                let mut described = describe(&repo, &commit, &query, &entries).await?;
                if !query.is_set("expand") {
                    // Python clients only copy files to another repository if they have this hash.
                    for entry in &mut described {
                        if let Some(sha256) = entry["lfs"]["oid"].as_str() {
                            entry["xetHash"] = sha256.into();
                        }
                    }
                }
                described.into()
            }
            Route::Refs { repo } => {
                refs(&self.repo(asker, repo).await?.refs().await?, query.is_set("include_prs"))
            }
            Route::Commits { repo, revision } => {
                let (repo, commit) = self.revision(asker, repo, &revision).await?;
                history(&repo, commit).await?.into()
            }
            Route::AuthCheck { repo } => self.repo(asker, repo).await.map(|_| json!({}))?,
            Route::LargeFiles { repo } => return Ok(self.large_files(&self.repo(asker, repo).await?, head)),
            Route::LargePart { pass, part } => {
                return self.large_part(&self.repo(asker, pass.repo).await?, &part, asker).await;
            }
            Route::List(kind) => {
                let found = repos(&self.files, self.root, user, Some(kind)).await?;
                let mut found: Vec<_> = found.iter().filter(|(repo, _)| is_found(repo, &query)).collect();
                let tags = wanted_tags(&query);
                if !tags.is_empty() {
                    let mut tagged = Vec::new();
                    for one in found {
                        match self.info(user, &one.0).await {
                            Ok(info) if has_tags(&info, &tags) => tagged.push(one),
                            Err(refusal) if refusal.code != Some(GATED) => return Err(refusal),
                            _ => {}
                        }
                    }
                    found = tagged;
                }
                let (page, next) = page(found, &query, REPOS_PAGE);
                let page = page.into_iter().map(|(repo, dir)| repository(repo, dir)).collect();
                return Ok(json_page(page, next, &query, head));
            }
            Route::WhoAmI if !head.headers.contains_key(AUTHORIZATION) => {
                return Err(Refusal::new(StatusCode::UNAUTHORIZED, "the request has no token"));
            }
            // Any token will do, because the name of a user here does not depend on it.
            Route::WhoAmI => json!({
                "type": "user",
                "id": "hfcache",
                "name": accounts::name(&self.options.accounts, user).await,
                "fullname": "hfcache",
                "orgs": [],
                "auth": { "type": "access_token", "accessToken": { "displayName": "hfcache", "role": "write" } },
            }),
            Route::Harnesses => json!({ "standardEnvVars": [], "harnesses": {} }),
            Route::ValidateYaml => json!({ "errors": [], "warnings": [] }),
            Route::Telemetry => json!({}),
        };
        Ok(json_response(StatusCode::OK, &answer))
    }

    /// A repository that this user may read. If it is not in the cache, a gateway looks for it.
    async fn repo<'a>(&'a self, asker: Asker<'a>, id: RepoId) -> Result<Repo<'a>, Refusal> {
        self.check_in(asker, &id, DEFAULT_BRANCH).await?;
        if let Some(found) = self.held_repo(asker.user, &id).await? {
            return Ok(found);
        }
        self.resolve(asker, &id, DEFAULT_BRANCH, false).await?;
        self.held_repo(asker.user, &id).await?.ok_or_else(|| Refusal::no_repo(&id))
    }

    async fn held_repo<'a>(
        &'a self,
        user: Option<&'a User>,
        id: &RepoId,
    ) -> Result<Option<Repo<'a>>, Refusal> {
        Ok(Repo::find(&self.files, self.root, user, id).await?)
    }

    /// What is known about a repository besides its files.
    async fn info(&self, user: Option<&User>, id: &RepoId) -> Result<Value, Refusal> {
        let Some((repo, commit)) = self.held(user, id, DEFAULT_BRANCH).await? else { return Ok(Value::Null) };
        Ok(repo.known_tree(&commit).await?.map(|mut tree| tree.about["info"].take()).unwrap_or_default())
    }

    async fn held<'a>(
        &'a self,
        user: Option<&'a User>,
        id: &RepoId,
        revision: &str,
    ) -> Result<Option<(Repo<'a>, String)>, Refusal> {
        let Some(repo) = self.held_repo(user, id).await? else { return Ok(None) };
        Ok(repo.commit(revision).await?.map(|commit| (repo, commit)))
    }

    /// A repository, and the commit that a revision means. A gateway finds out what is not in the cache, and checks branches
    /// again after some time.
    async fn revision<'a>(
        &'a self,
        asker: Asker<'a>,
        id: RepoId,
        revision: &str,
    ) -> Result<(Repo<'a>, String), Refusal> {
        self.check_in(asker, &id, revision).await?;
        let held = match self.held(asker.user, &id, revision).await? {
            Some(held) if !self.is_old(held.0.branch_time(revision).await?) => return Ok(held),
            held => held,
        };
        let resolved = self.resolve(asker, &id, revision, held.is_some()).await;
        match (held, resolved) {
            // Better an older commit than none.
            (Some(held), Err(_)) => Ok(held),
            (None, Err(refusal)) => Err(refusal),
            (_, Ok(())) => {
                self.held(asker.user, &id, revision).await?.ok_or_else(|| Refusal::no_revision(&id, revision))
            }
        }
    }

    /// Lets a gateway store the commit of a revision. Records it if that is not possible.
    async fn resolve(
        &self,
        asker: Asker<'_>,
        id: &RepoId,
        revision: &str,
        is_held: bool,
    ) -> Result<(), Refusal> {
        let missing = match self.held_repo(asker.user, id).await? {
            Some(_) => Refusal::no_revision(id, revision),
            None => Refusal::no_repo(id),
        };
        let refusal = match self.gateways().await {
            Some(gateways) => match gateways.resolve(id, revision, is_held).await {
                Ok(_) => return Ok(()),
                // Clients would try again for half a minute before they look into their own cache.
                Err(refusal) if refusal.is_transient() => missing.because(&refusal),
                // Their own token may show them more.
                Err(refusal) if refusal.is_hidden() => match asker.visitor() {
                    Some(visitor) => {
                        let visited = self.visit(visitor, id, revision).await;
                        // Many use any token, because this endpoint needs none.
                        let is_unknown = |e: &Refusal| e.status == StatusCode::UNAUTHORIZED;
                        return visited.map_err(|e| if is_unknown(&e) { refusal } else { e });
                    }
                    None => return Err(refusal),
                },
                Err(refusal) => return Err(refusal),
            },
            None => missing,
        };
        if !is_held {
            self.note_wanted(asker.user, id, revision, None);
        }
        Err(refusal)
    }

    fn is_old(&self, branch: Option<Timestamp>) -> bool {
        let now = self.options.clock.wall();
        branch.is_some_and(|checked| now.0.saturating_sub(checked.0) > self.options.recheck.as_nanos() as i64)
    }

    /// `None` if no node can download anything at the moment.
    pub(crate) async fn gateways(&self) -> Option<&Arc<Gateways>> {
        let gateways = self.options.gateways.as_ref()?;
        gateways.any().await.then_some(gateways)
    }

    /// Records that something is missing.
    pub(crate) fn note_wanted(&self, user: Option<&User>, repo: &RepoId, revision: &str, path: Option<&str>) {
        let store = Store::new(&self.files, self.root, Some(&User::SUPERUSER));
        self.wanted.note(store, user, repo, revision, path);
    }
}

/// A commit and those before it, as far as the cache knows them.
async fn history(repo: &Repo<'_>, commit: String) -> Result<Vec<Value>, Refusal> {
    let mut commits = Vec::new();
    let mut next = Some(commit);
    while let Some(id) = next.filter(|_| commits.len() < COMMITS_MAX) {
        let known = repo.known_tree(&id).await?.unwrap_or_default().about["commit"].take();
        let date = if known.is_null() {
            date(repo.snapshot(&id).await?.mtime).into()
        } else {
            known["date"].clone()
        };
        let text = |name: &str| known[name].as_str().unwrap_or_default();
        let author = known["author"].as_str().map(|name| json!({ "user": name }));
        commits.push(json!({
            "id": id,
            "title": text("title"),
            "message": text("message"),
            "authors": Vec::from_iter(author),
            "date": date,
        }));
        next = known["parent"].as_str().map(str::to_owned);
    }
    Ok(commits)
}

/// Describes entries, with their last commit if the client wants to know it.
async fn describe(
    repo: &Repo<'_>,
    commit: &str,
    query: &Query,
    entries: &[RepoEntry<'_>],
) -> Result<Vec<Value>, Refusal> {
    let mut described: Vec<Value> = entries.iter().map(RepoEntry::to_json).collect();
    if query.is_set("expand") {
        let last = json!({ "id": commit, "title": "", "date": date(repo.snapshot(commit).await?.mtime) });
        described.iter_mut().for_each(|entry| entry["lastCommit"] = last.clone());
    }
    Ok(described)
}

/// Reads a body with a form or JSON.
async fn read_form<B: Body<Error: Into<BoxError>>>(head: &Parts, body: B) -> Result<Query, Refusal> {
    let refuse = |why: String| Refusal::new(StatusCode::BAD_REQUEST, why);
    let body = Limited::new(body, BODY_MAX).collect().await.map_err(|e| refuse(format!("read body: {e}")))?;
    let body = body.to_bytes();
    if !text(head, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/json")) {
        return Ok(Query::parse(&body));
    }
    let asked: Value = serde_json::from_slice(&body).map_err(|e| refuse(format!("parse body: {e}")))?;
    Ok(Query::from_json(&asked))
}

/// The part of a list that the query asks for, and where the next page starts.
pub(crate) fn page<T>(mut all: Vec<T>, query: &Query, max: usize) -> (Vec<T>, Option<usize>) {
    let number = |name| query.get(name).and_then(|text| text.parse::<usize>().ok());
    let start = number("cursor").unwrap_or(0).min(all.len());
    let end = (start + number("limit").unwrap_or(max).clamp(1, max)).min(all.len());
    let next = (end < all.len()).then_some(end);
    all.truncate(end);
    (all.split_off(start), next)
}

/// The link to the next page leads to the host that the client asked, whatever its name for this node.
fn json_page(page: Vec<Value>, next: Option<usize>, query: &Query, head: &Parts) -> Response<HubBody> {
    let mut response = json_response(StatusCode::OK, &page.into());
    if let (Some(next), Some(endpoint)) =
        (next, Some(endpoint(head)).filter(|endpoint| !endpoint.contains(['<', '>'])))
    {
        let link = format!("<{endpoint}{}?{}>; rel=\"next\"", head.uri.path(), query.with_cursor(next));
        response.headers_mut().insert(LINK, value(&link));
    }
    response
}
