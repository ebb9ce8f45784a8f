//! Answers requests. [`Hub`] finds the route, and gives the work to one of these. Each only uses those that
//! follow it:
//!
//! ```text
//! git                     answers git and git-lfs
//! Descriptions            describes repositories, commits and their files
//! MountClients  Ollama    clients with needs of their own
//! FileSender  Revisions   sends files; finds repositories and commits
//! UpstreamHub             asks through the gateways
//! Waits  Wishes           waits out faults; records what is missing
//! ```

mod continued;
mod files;
mod fresh;
pub(crate) mod git;
mod history;
pub(crate) mod info;
mod large;
mod links;
mod mounted;
mod notices;
mod ollama;
mod passed;
mod recent;
mod resolve;
mod search;
mod space;
mod unlisted;
mod unsupported;
mod upstream;
mod upstream_access;
mod waiting;
mod wanted;

use crate::upload::body::{BodyLimit, RequestBody, Sent};
use crate::upload::{self, Push};
use bytes::Bytes;
use files::FileSender;
use futures::future::BoxFuture;
use hfcache_base::Result;
use hfcache_base::access::User;
use hfcache_base::seam::Clock;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::accounts::{self, AccountNames};
use hfcache_cache::budget::{Budget, ClientId};
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::random_suffix;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::parse_in_place;
use hfcache_gateway::gateway::error::Cause;
use hfcache_gateway::gateway::message::{HubRequester, RepoList};
use hfcache_gateway::gateway::retry::DOWNLOAD_TIMEOUT;
use hfcache_gateway::gateway::updates::Updates;
use hfcache_gateway::gateway::{Asker, GatewayClient};
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::pages::{self, Pages};
use hfcache_gateway::http::response::{
    ApiResult, BoxError, HubBody, TOTAL_COUNT, json_response, refused, text, value, warn,
};
use hfcache_gateway::http::route::{HubRoute, UrlQuery};
use hfcache_gateway::http::{audit, describe, limits, refusal, signed_url};
use hfcache_gateway::load::FileLoader;
use hfcache_layout::branch::MAIN;
use hfcache_layout::card::{self, CardFault};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, RANGE};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use info::Descriptions;
use mounted::MountClients;
use ollama::Ollama;
use recent::Recent;
use resolve::Revisions;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use upstream::UpstreamHub;
use waiting::Waits;
use wanted::Wishes;

/// Tells `hfcache pull` for how many seconds to ask again.
pub const TIMEOUT_HEADER: &str = "x-hfcache-timeout";
/// What the Hub chooses for Ollama without a tag.
const DEFAULT_QUANTIZATION: &str = "Q4_K_M";

/// The cached repositories of a cluster, for clients of the Hugging Face Hub.
pub struct Hub {
    /// The cache as root sees it.
    store: Store,
    options: HubOptions,
    loader: Arc<FileLoader>,
    upstream: Arc<UpstreamHub>,
    revisions: Arc<Revisions>,
    descriptions: Descriptions,
    files: Arc<FileSender>,
    mount_clients: MountClients,
    ollama: Ollama,
    git_roots: git::history::Roots,
    /// Tells its listeners and connections to end.
    closing: watch::Sender<bool>,
}

pub struct HubOptions {
    /// Users create repositories below their own names.
    pub accounts: Arc<dyn AccountNames>,
    /// Downloads what is missing.
    pub gateways: Option<Arc<GatewayClient>>,
    /// Keeps what is asked for, and makes space for what comes.
    pub space: Option<Arc<CacheSpace>>,
    /// Knows the lock files of jobs, and counts their loads.
    pub access: Option<Arc<AccessControl>>,
    /// How long a branch is valid before a gateway checks it again.
    pub recheck: Duration,
    /// How long a job waits for a download that makes no progress.
    pub timeout: Duration,
    /// Python clients refuse to load larger files over plain HTTP.
    pub plain_max: u64,
    /// Whom users should ask. May be empty.
    pub contact: String,
    pub clock: Arc<dyn Clock>,
    /// Serves the addresses that are not part of the Hub.
    pub pages: Option<Arc<dyn Pages>>,
}

impl HubOptions {
    /// The options of a hub without gateways, which knows no names of users.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            accounts: Arc::new(accounts::Unknown),
            gateways: None,
            space: None,
            access: None,
            recheck: Duration::from_secs(600),
            timeout: DOWNLOAD_TIMEOUT,
            plain_max: 50_000_000_000,
            contact: String::new(),
            clock,
            pages: None,
        }
    }
}

impl Hub {
    pub fn new(cache: &ClusterCache, options: HubOptions) -> Arc<Self> {
        let store = cache.requests.clone();
        let waits = Arc::new(Waits::new(&options));
        let HubOptions { gateways, space, accounts, timeout, .. } = &options;
        let loader = Arc::new(FileLoader::new(
            store.clone(),
            gateways.clone(),
            space.clone(),
            Arc::clone(accounts),
            *timeout,
        ));
        let wishes = Arc::new(Wishes::new(&loader.wanted, &options.clock));
        let upstream = Arc::new(UpstreamHub {
            loader: Arc::clone(&loader),
            recheck: options.recheck,
            waits: Arc::clone(&waits),
        });
        let revisions = Arc::new(Revisions {
            store: store.clone(),
            upstream: Arc::clone(&upstream),
            waits: Arc::clone(&waits),
            wishes: Arc::clone(&wishes),
            space: options.space.clone(),
            access: options.access.clone(),
            checked_in: Recent::new(&options.clock),
            updates: Updates::default(),
        });
        let descriptions = Descriptions {
            store: store.clone(),
            revisions: Arc::clone(&revisions),
            upstream: Arc::clone(&upstream),
            wishes: Arc::clone(&wishes),
        };
        let files = Arc::new(FileSender {
            store: store.clone(),
            waits: Arc::clone(&waits),
            wishes: Arc::clone(&wishes),
            loader: Arc::clone(&loader),
            announced: Recent::new(&options.clock),
            plain_max: options.plain_max,
            space: options.space.clone(),
            access: options.access.clone(),
        });
        let mount_clients = MountClients {
            store: store.clone(),
            revisions: Arc::clone(&revisions),
            files: Arc::clone(&files),
            waits,
        };
        let ollama = Ollama::new(Arc::clone(&files), Arc::clone(&upstream));
        Arc::new(Self {
            store,
            options,
            loader,
            upstream,
            revisions,
            descriptions,
            files,
            mount_clients,
            ollama,
            git_roots: Default::default(),
            closing: watch::Sender::default(),
        })
    }

    async fn file(&self, context: RequestContext<'_>, id: &RepoId, revision: &str, path: &str) -> ApiResult {
        let (repo, commit) = self.revisions.revision(context, id.clone(), revision).await?;
        match self.files.file(&repo, &commit, path, context).await {
            // The upstream Hub has lost that commit, and the gateway has checked the branch again.
            Err(error) if Cause::of_response(&error) == Cause::NoRevision && commit != revision => {
                let (repo, commit) = Box::pin(self.revisions.revision(context, id.clone(), revision)).await?;
                Box::pin(self.files.file(&repo, &commit, path, context)).await
            }
            sent => sent,
        }
    }

    pub(crate) fn closing(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// Accepts no more connections, and returns when the others have ended. Clients that are waiting for an answer
    /// are told to ask again.
    pub async fn close(&self) {
        self.closing.send_replace(true);
        self.closing.closed().await;
    }

    /// The mount gets its absent files in the same way as the endpoint.
    pub const fn loader(&self) -> &Arc<FileLoader> {
        &self.loader
    }

    /// Answers with what this user may read or change; `None` is anybody.
    pub fn answer<'a, B>(
        &'a self,
        user: Option<&'a User>,
        request: Request<B>,
    ) -> BoxFuture<'a, Response<HubBody>>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        self.answer_boxed(user, request.map(|body| body.map_err(Into::into).boxed_unsync()))
    }

    /// Neither generic nor `async`, so that the endpoint is compiled once, and not again for each caller.
    fn answer_boxed<'a>(
        &'a self,
        user: Option<&'a User>,
        request: Request<RequestBody>,
    ) -> BoxFuture<'a, Response<HubBody>> {
        Box::pin(self.respond(user, request))
    }

    async fn respond(&self, user: Option<&User>, mut request: Request<RequestBody>) -> Response<HubBody> {
        if request.extensions().get::<Mounted>().is_none() {
            // It has not come through the server, which removes the prefix early.
            Mounted::take(&mut request);
        }
        let (mut head, body) = request.into_parts();
        head.extensions.insert(HubClient::parse(&head.headers));
        notices::SentNotices::take(&mut head);
        if user.is_some() && HubClient::of(&head).git.is_some() {
            Box::pin(self.add_token_of_git(&mut head)).await;
        }
        let context = RequestContext { user, head: &head };
        let mut answered = self.answer_within_budget(context, body).await;
        let mut warning = None;
        if let Err(error) = &mut answered {
            if let Some(advice) = Box::pin(self.gate_advice(&head, error)).await {
                error.message = advice;
                error.is_shown = true;
            }
            audit::refused(context, error);
            let is_refusal = error.cause.is_some_and(Cause::needs_contact);
            if is_refusal || error.is_shown {
                refusal::add_contact(&mut error.message, &self.options.contact);
            }
            // Clients show the errors of changes as they are.
            if is_refusal && upload::Route::find(&head.method, head.uri.path()).is_none() {
                refusal::set_code(error, &head);
                error.is_shown = false;
                warning = Some(error.message.clone());
            }
        }
        let may_pass = answered.as_ref().is_err_and(ApiError::is_transient);
        let mut response = answered.unwrap_or_else(|error| refused(error, user.is_some()));
        if let Some(message) = warning {
            warn(&mut response, &refusal::topic(&message, self.options.clock.wall()), &message);
        }
        if may_pass {
            response.headers_mut().insert(TIMEOUT_HEADER, self.options.timeout.as_secs().into());
        }
        if let Some(failure) = self.options.gateways.as_ref().and_then(|gateways| gateways.upstream_failure())
        {
            warn(&mut response, "offline", &format!("{failure}: the answer comes from this cluster"));
        }
        // Clients print it with an error, so that the request can be found in the log.
        let is_error = response.status() >= StatusCode::BAD_REQUEST;
        let id = is_error.then(|| random_suffix().unwrap_or_default());
        if let Some(id) = &id {
            response.headers_mut().insert("x-request-id", value(id));
        }
        tracing::debug!(id, method = %head.method, path = signed_url::shown(head.uri.path()), status = %response.status(), "answered");
        metrics::counter!("hfcache_hub_requests_total").increment(1);
        git::reword(&head, &mut response);
        response
    }

    async fn answer_within_budget(&self, context: RequestContext<'_>, body: RequestBody) -> ApiResult {
        limits::check_size(context.head)?;
        let budget = self.loader.budgets.of(budget_client(context));
        let mut sent = Sent::new(body, &budget);
        let response = budget.run(Box::pin(self.try_answer(context, &mut sent))).await?;
        count_until_sent(response, &budget).await
    }

    async fn try_answer(&self, context: RequestContext<'_>, sent: &mut Sent<'_>) -> ApiResult {
        let RequestContext { user, head } = context;
        if let Some(route) = upload::Route::find(&head.method, head.uri.path()) {
            let HubOptions { accounts, space, access, .. } = &self.options;
            let gateways = self.loader.client.as_deref();
            let push =
                Push::new(&self.store, accounts, space.as_ref(), access.as_ref(), gateways, context).await?;
            return push.answer(route, sent).await;
        }
        let Some(mut route) = HubRoute::find(&head.method, head.uri.path()) else {
            let page = match &self.options.pages {
                Some(pages) => pages::respond(pages.as_ref(), user, head).await,
                None => None,
            };
            return match page.map(Ok).or_else(|| unsupported::explain(head)) {
                Some(answered) => answered,
                None => self.redirect_to_catalogue(head).await,
            };
        };
        let query = match route {
            HubRoute::PathsInfo { .. } => read_form(head, sent).await?,
            _ => UrlQuery::parse(head.uri.query().unwrap_or_default().as_bytes()),
        };
        let is_unnamed = matches!(route, HubRoute::Info { revision: None, .. });
        let locked = Box::pin(self.revisions.admit(context, &mut route)).await?;
        Box::pin(self.note_client(context, &mut route, is_unnamed)).await;
        let main = locked.as_ref().and_then(|lines| lines.commit(MAIN)).unwrap_or(MAIN);
        let answer = match route {
            HubRoute::File { repo, revision, path }
                if precedes_download(head, &repo, &path) && Mounted::of(head).is_some() =>
            {
                return self.mount_clients.head(context, repo, &revision, &path).await;
            }
            HubRoute::File { repo, revision, path } => {
                // A job does not ask again after this error, which a restart of the gateway can cause.
                let is_job = head.method == Method::GET && Mounted::of(head).is_some();
                let mut retry = self.files.waits.retry();
                loop {
                    match Box::pin(self.file(context, &repo, &revision, &path)).await {
                        Err(error) if is_job && Cause::of_response(&error) == Cause::GatewayDown => {
                            retry.after(error.into()).await?;
                        }
                        sent => return sent,
                    }
                }
            }
            HubRoute::Raw { repo, revision, path } => {
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                return Box::pin(self.files.raw(&repo, &commit, &path, context)).await;
            }
            HubRoute::Git { repo, request } => {
                return Box::pin(self.answer_git(context, (repo, request), locked.as_ref(), &query, sent))
                    .await;
            }
            HubRoute::LogIn(step) => {
                let passed = Box::pin(self.upstream.log_in(context, step, sent)).await?;
                return passed
                    .map(Ok)
                    .or_else(|| unsupported::explain(head))
                    .ok_or_else(ApiError::no_page)?;
            }
            HubRoute::OllamaManifest { repo, tag } => {
                let (repo, commit) = self.revisions.revision(context, repo, main).await?;
                return self.ollama.manifest(&repo, &commit, &tag, context).await;
            }
            HubRoute::OllamaBlob { repo, name } => {
                let (repo, commit) = self.revisions.revision(context, repo, main).await?;
                return self.ollama.blob(&repo, &commit, &name, context).await;
            }
            HubRoute::Reserve { repo, revision } => {
                let selected = sent.read_all(&BodyLimit::JSON).await?;
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                self.reserve(context.user.map(|user| user.uid), &repo, &commit, &selected)
                    .await
                    .map(|()| json!({}))?
            }
            HubRoute::Pull { repo, revision, path } => {
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                self.files.pull(&repo, &commit, &path, context).await?
            }
            HubRoute::Info { repo, revision } => {
                // A lock file names the revision in the client's place.
                let named = if is_unnamed && locked.is_none() { None } else { revision.as_deref() };
                return self.descriptions.info(context, repo, named, &query).await;
            }
            HubRoute::Tree { repo, revision, path } => {
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                return self.descriptions.tree(context, &repo, &commit, &path, &query).await;
            }
            HubRoute::PathsInfo { repo, revision } => {
                Box::pin(self.mount_clients.before_paths_info(context, &repo, &revision, &query)).await?;
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                self.descriptions.paths_info(context, &repo, &commit, &query).await?
            }
            HubRoute::Refs { repo } => match &locked {
                Some(lines) => {
                    let lists = describe::refs(&lines.refs(), query.is_set("include_prs"));
                    self.revisions.count_refs(context, &repo, &lists).await.map(|()| lists)?
                }
                None => return self.descriptions.refs(context, repo, query.is_set("include_prs")).await,
            },
            HubRoute::Organization(name) => self.upstream.organization(context, name).await,
            HubRoute::Commits { repo, revision } => {
                let (repo, commit) = self.revisions.revision(context, repo, &revision).await?;
                match self
                    .descriptions
                    .upstream_page(context, &repo, RepoList::Commits(commit.clone()))
                    .await?
                {
                    Some(page) => return Ok(page),
                    None => {
                        let here = history::commits(&repo, commit, &query).await?;
                        let mut response = passed::only_here(&repo, "commits", &here).await?;
                        response
                            .headers_mut()
                            .insert(TOTAL_COUNT, here.as_array().map_or(0, Vec::len).into());
                        return Ok(response);
                    }
                }
            }
            HubRoute::PullRequests { repo } => {
                let repo = self.revisions.repo(context, repo).await?;
                match self.descriptions.upstream_page(context, &repo, RepoList::Discussions).await? {
                    Some(page) => return Ok(page),
                    None => {
                        let here = history::pull_requests(&repo, &query).await?;
                        return passed::only_here(&repo, "pull requests", &here).await;
                    }
                }
            }
            HubRoute::PullRequest { repo, number } => {
                history::pull_request(&self.revisions.repo(context, repo).await?, number).await?
            }
            HubRoute::AuthCheck { repo } => self.revisions.repo(context, repo).await.map(|_| json!({}))?,
            HubRoute::LargeFiles { repo } => {
                return Ok(self.files.large_files(&self.revisions.repo(context, repo).await?, head));
            }
            HubRoute::LargePart { pass, part } => {
                return self
                    .files
                    .large_part(&self.revisions.repo(context, pass.repo).await?, &part, context)
                    .await;
            }
            HubRoute::List(kind) => return self.descriptions.search(context, kind, &query).await,
            HubRoute::WhoAmI if !head.headers.contains_key(AUTHORIZATION) => {
                return Err(ApiError::new(StatusCode::UNAUTHORIZED, "the request has no token"));
            }
            // Any token will do, because the name of a user here does not depend on it.
            HubRoute::WhoAmI => json!({
                "type": "user",
                "id": "hfcache",
                "name": self.user_name(user).await?,
                "fullname": "hfcache",
                "orgs": [],
                "auth": { "type": "access_token", "accessToken": { "displayName": "hfcache", "role": "write" } },
            }),
            HubRoute::Harnesses => json!({ "standardEnvVars": [], "harnesses": {} }),
            HubRoute::ValidateYaml => return Ok(check_card(read_form(head, sent).await)),
            HubRoute::Telemetry => json!({}),
        };
        Ok(json_response(StatusCode::OK, &answer))
    }

    /// Tells the mount that a client which downloads in Python is at work.
    async fn note_client(&self, context: RequestContext<'_>, route: &mut HubRoute, is_unnamed: bool) {
        let RequestContext { user: Some(user), head } = context else { return };
        let lists_files = !is_unnamed && matches!(route, HubRoute::Info { .. } | HubRoute::Tree { .. });
        if !(lists_files || matches!(route, HubRoute::File { .. }))
            || Mounted::of(head).is_none()
            || HubClient::of(head).python.is_none()
        {
            return;
        }
        let Some((name, _)) = route.target() else { return };
        let id = self.store.stored_name(name).await.unwrap_or_else(|_| name.clone());
        self.loader.note_client(user.uid, Connection::of(head).process, &id);
        if lists_files {
            self.store.snapshot_askers().record_download(&id, user.uid).await;
        }
    }

    async fn user_name(&self, user: Option<&User>) -> Result<String> {
        let policy = self.store.policy().await?;
        Ok(accounts::name(&self.options.accounts, user, policy.has_namespaces()).await)
    }
}

fn budget_client(context: RequestContext<'_>) -> ClientId {
    ClientId::new(context.user.map(|user| user.uid), Connection::of(context.head).client)
}

fn asker(context: RequestContext<'_>) -> Asker {
    Asker { requester: HubRequester::of(context.user), token: context.token() }
}

fn check_card(form: Result<UrlQuery, ApiError>) -> Response<HubBody> {
    let fault = match form {
        Ok(form) => parse_in_place(form.get("content").unwrap_or_default(), card::check),
        Err(error) => Some(CardFault::Warning(format!("the card was not checked: {}", error.message))),
    };
    let mut answer = json!({ "errors": [], "warnings": [] });
    let (status, list, message) = match fault {
        Some(CardFault::Error(message)) => (StatusCode::BAD_REQUEST, "errors", message),
        Some(CardFault::Warning(message)) => (StatusCode::OK, "warnings", message),
        None => return json_response(StatusCode::OK, &answer),
    };
    answer[list] = json!([{ "message": message }]);
    json_response(status, &answer)
}

/// Whether a client asks for the hash and size of a file, to look for it in its cache. Before 1.0, the crate `hf-hub`
/// does that with a GET for one byte. Other programs send such a request only to look.
fn precedes_download(head: &Parts, repo: &RepoId, path: &str) -> bool {
    let client = HubClient::of(head);
    let is_crate = matches!(client.rust, Some((0, _)));
    // Programs such as DuckDB ask for the size of a table, and then read a few parts of it.
    let is_query = !client.is_hub_library() && (repo.kind == RepoKind::Dataset || path.ends_with(".parquet"));
    head.method == Method::HEAD && !is_query || is_crate && text(head, RANGE) == Some("bytes=0-0")
}

/// Reads a body with a form or JSON.
async fn read_form(head: &Parts, sent: &mut Sent<'_>) -> Result<UrlQuery, ApiError> {
    let is_json = text(head, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/json"));
    match sent.read_all(&BodyLimit::JSON).await {
        Ok(body) if is_json => parse_in_place(body.as_slice(), UrlQuery::from_json),
        Ok(body) => parse_in_place(body.as_slice(), UrlQuery::from_form),
        Err(error) => {
            sent.skip().await;
            Err(error)
        }
    }
}

async fn count_until_sent(mut response: Response<HubBody>, budget: &Arc<Budget>) -> ApiResult {
    if let HubBody::Left(body) = response.body_mut() {
        let Ok(whole) = body.collect().await;
        *body = budget.hold(whole.to_bytes())?.into();
    }
    Ok(response)
}
