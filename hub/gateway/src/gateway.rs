//! Files that the cluster does not have. Some nodes are *gateways*: they can reach another Hub, such as
//! huggingface.co, and download from it into the cache. Every node asks them for what is missing, also a
//! gateway itself.
//!
//! A request for a missing file takes these steps:
//!
//! 1. The endpoint on the job's node calls the [`GatewayClient`]. Its `router` chooses a gateway, and sends
//!    it a [`message`].
//! 2. There, [`service`] answers. `commits` asks the [`upstream`] Hub what the revision means, and stores the
//!    list of its files. `access` decides who may read them.
//! 3. The endpoint now knows the hash of the file, and asks for its content. All requests for one file share
//!    one [`fetch`], which lasts as long as a client shows [`interest`].
//! 4. `download` reserves space, writes the ranges that [`pieces`] brings, and checks the hash. Only then
//!    does the file get its name.
//! 5. A job that reads from the mount waits until then. Other clients get the bytes as they arrive, through
//!    the [`relay`]. What is not to be stored is only `passing` through.
//!
//! Small files that a job takes in large numbers skip steps 3 and 4, and arrive in a [`batch`].
//!
//! All steps report an [`error`] of one type, and [`retry`] says who repeats what.

mod access;
pub(crate) mod batch;
mod behind;
mod commits;
mod download;
pub mod error;
pub(crate) mod fetch;
mod in_place;
pub(crate) mod interest;
pub mod message;
mod passing;
pub mod pieces;
pub mod progress;
pub mod publishers;
mod redirects;
pub mod relay;
mod renames;
pub(crate) mod resolver;
pub mod retry;
mod router;
pub(crate) mod service;
pub mod updates;
pub mod upstream;
pub(crate) mod visibility;

use crate::http::credentials::{HubToken, LoginStep, TokenHash};
use bytes::Bytes;
use error::{Cause, DownloadError};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use hfcache_base::NodeId;
use hfcache_base::limits::BoundedMap;
use hfcache_base::pending::PendingWork;
use hfcache_base::seam::{Clock, Meta, MonotonicTime, Net};
use hfcache_base::{Error, Kind, Result, wire};
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::threads::compute;
use hfcache_layout::record::Offer;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{Tree, parse_tree};
use message::InPlaceRequest;
use message::{HubRequester, Reply, Request, UpstreamQuery, WantedBatch, WantedFile};
use parking_lot::Mutex;
use retry::{Retried, Retry};
use router::Router;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the upstream Hub if the cluster has an answer of its own. Most clients wait for 10
/// seconds.
pub const OPTIONAL_WAIT: Duration = Duration::from_secs(5);
/// How long to believe what a gateway says about a revision.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(10);
/// How long to believe that a gateway has a fault. It is short, so that waiting jobs soon notice its end.
const FAULT_AGE_MAX: Duration = Duration::from_secs(2);
/// How long to say that the upstream Hub could not be asked.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(60);
/// Most remembered answers.
const ANSWERS_MAX: usize = 10_000;
const PASSED_MAX: usize = 1_000;
/// The size of the largest answer that is kept.
const PASSED_BYTES_MAX: usize = 128 << 10;
/// A gateway waits before it answers. This only keeps a faulty one from making this node spin.
const POLL_PAUSE: Duration = Duration::from_millis(10);
const REGISTER_PAUSE: Duration = Duration::from_secs(1);

/// The repository, the revision, whether its list is needed, and who asks with which token.
type ResolveKey = (RepoId, String, bool, Option<(Uid, TokenHash)>);
/// An encoded question, and the token that it was asked with.
type PassedKey = (Vec<u8>, Option<TokenHash>);
/// The commit of a revision, and when a gateway said so.
type Resolved = (MonotonicTime, Result<String, DownloadError>);

/// The answer to a request for a part of a file.
type Fetching = BoxFuture<'static, Result<Arrival, DownloadError>>;
/// Who asks, and the encoded request.
type FetchKey = (HubRequester, Vec<u8>);

/// Asks the gateways of the cluster.
pub struct GatewayClient {
    router: Router,
    pub clock: Arc<dyn Clock>,
    pub(crate) pending: PendingWork,
    /// What was found out about revisions a moment ago.
    answers: Mutex<BoundedMap<ResolveKey, Resolved, ANSWERS_MAX>>,
    /// The upstream Hub's answers to other questions.
    passed: Mutex<BoundedMap<PassedKey, (MonotonicTime, Value), PASSED_MAX>>,
    /// Why the upstream Hub could not be asked last time.
    failure: Mutex<Option<(MonotonicTime, String)>>,
    /// Requests for parts of files that clients wait for.
    fetching: Mutex<HashMap<FetchKey, WeakShared<Fetching>>>,
    told_uses: in_place::daily::Daily,
}

/// Somebody who asks the upstream Hub a question.
#[derive(Clone)]
pub struct Asker {
    pub requester: HubRequester,
    /// The user's own token for the upstream Hub.
    pub token: Option<HubToken>,
}

/// How to look up a revision.
#[derive(Clone, Copy, Default)]
pub struct Lookup {
    /// The cache can do without the answer, so one from a moment ago will do, and nobody waits for long.
    pub is_optional: bool,
    /// The commit must get its list of files, however long that is.
    pub needs_list: bool,
}

/// A file that somebody wants.
#[derive(Clone)]
pub struct FileRequest {
    pub requester: HubRequester,
    pub file: WantedFile,
    /// The user's own token for the upstream Hub.
    pub token: Option<HubToken>,
    /// The node that brings it from a directory of the site. Without one, a gateway downloads it.
    pub holder: Option<NodeId>,
}

/// What a gateway says about a file.
#[derive(Clone)]
pub enum Arrival {
    /// The gateway has `done` bytes, and sends the `next` ones. These are empty if there was nothing new for
    /// some seconds.
    Some { done: u64, damages: u32, next: Bytes },
    /// The cache has it.
    Stored,
    /// What was sent so far may be wrong.
    Damaged,
}

impl Arrival {
    fn without_bytes(self) -> Self {
        match self {
            Self::Some { done, damages, .. } => Self::Some { done, damages, next: Bytes::new() },
            other => other,
        }
    }
}

impl GatewayClient {
    pub fn new(net: Arc<dyn Net>, meta: Arc<dyn Meta>, clock: Arc<dyn Clock>, cache: &ClusterCache) -> Self {
        Self {
            router: Router::new(net, meta, Arc::clone(&clock), cache.requests.clone()),
            clock,
            pending: cache.requests.files.pending().clone(),
            answers: Mutex::default(),
            passed: Mutex::default(),
            failure: Mutex::default(),
            fetching: Mutex::default(),
            told_uses: Default::default(),
        }
    }

    /// Tells the cluster whether this node is a gateway, as soon as there is a majority and a cache.
    pub async fn register(self: Arc<Self>, is_gateway: bool) {
        while let Err(error) = self.router.register(is_gateway).await {
            if !error.kind().is_transient() && !matches!(error.kind(), Kind::NotFound | Kind::Fenced) {
                return tracing::warn!(%error, "record whether this node is a gateway");
            }
            self.clock.sleep(REGISTER_PAUSE).await;
        }
    }

    /// Whether a gateway responds.
    pub async fn any(&self) -> bool {
        !self.router.gateway_list().await.up.is_empty()
    }

    /// The names of the gateways that do not.
    pub async fn away(&self) -> Vec<String> {
        self.router.names(&self.router.gateway_list().await.away)
    }

    /// The names of all gateways, if none of them responds. Empty if the cluster has none.
    pub async fn all_away(&self) -> Vec<String> {
        let gateway_list = self.router.gateway_list().await;
        self.router.names(if gateway_list.up.is_empty() { &gateway_list.away } else { &[] })
    }

    /// The gateways that respond.
    pub async fn up(&self) -> Vec<NodeId> {
        self.router.gateway_list().await.up
    }

    /// Whether the cluster has a gateway, also if it is away.
    pub async fn exist(&self) -> bool {
        let gateway_list = self.router.gateway_list().await;
        !gateway_list.up.is_empty() || !gateway_list.away.is_empty()
    }

    /// Why the upstream Hub cannot be asked at the moment.
    pub fn upstream_failure(&self) -> Option<String> {
        let failure = self.failure.lock().clone();
        let (_, reason) = failure.filter(|(since, _)| self.clock.now().since(*since) < FAILURE_AGE_MAX)?;
        Some(reason)
    }

    /// Stores the commit of a revision in the cache. The asker gets the permissions here that they have on the
    /// upstream Hub.
    pub async fn resolve(
        &self,
        asker: &Asker,
        repo: &RepoId,
        revision: &str,
        lookup: Lookup,
    ) -> Result<String, DownloadError> {
        let who = asker.token.as_ref().map(|token| (asker.requester.uid, token.hash()));
        let key = (repo.clone(), revision.to_owned(), lookup.needs_list, who);
        let known = self.answers.lock().get(&key).cloned();
        if let Some((answered, answer)) = known {
            let age_max = match &answer {
                _ if lookup.is_optional => ANSWER_AGE_MAX,
                Ok(_) => Duration::ZERO,
                // They may just have been given access.
                Err(error) if error.cause.is_refusal() && asker.token.is_some() => Duration::ZERO,
                // Somebody may just have made room.
                Err(error) if error.cause == Cause::CacheFull => Duration::ZERO,
                Err(error) if error.cause.is_transient() || error.cause.is_wrong_set_up() => FAULT_AGE_MAX,
                // An administrator may just have changed a rule.
                Err(error) if error.cause == Cause::SiteRule => FAULT_AGE_MAX,
                Err(_) => ANSWER_AGE_MAX,
            };
            if self.clock.now().since(answered) < age_max {
                return answer;
            }
        }
        let asked = self.ask_revision(asker, repo, revision, lookup.needs_list);
        let is_brief = lookup.is_optional && !asker.requester.is_background;
        let answer = if is_brief { self.briefly(asked).await } else { asked.await };
        let now = self.clock.now();
        match &answer {
            Err(error) if error.cause.is_cut_off() => {
                *self.failure.lock() = Some((now, error.message.clone()))
            }
            Err(error) if error.cause.is_transient() => {}
            _ => *self.failure.lock() = None,
        }
        self.answers.lock().insert(key, (now, answer.clone()));
        answer
    }

    /// Lets the next [`Self::resolve`] of this revision ask a gateway, whatever was answered a moment ago.
    pub fn forget(&self, repo: &RepoId, revision: &str) {
        self.answers.lock().retain(|key, _| key.0 != *repo || key.1 != revision);
    }

    async fn ask_revision(
        &self,
        asker: &Asker,
        id: &RepoId,
        revision: &str,
        needs_list: bool,
    ) -> Result<String, DownloadError> {
        let Asker { requester, token } = asker.clone();
        let repo = id.directory();
        let revision = revision.to_owned();
        self.ask_commit(requester, id, &Request::ResolveWith { repo, revision, token, needs_list }).await
    }

    async fn ask_commit(
        &self,
        requester: HubRequester,
        repo: &RepoId,
        request: &Request,
    ) -> Result<String, DownloadError> {
        match self.router.ask(requester, &repo.directory(), request).await? {
            (Reply::Commit(commit), _) => Ok(commit),
            _ => Err(unexpected()),
        }
    }

    /// The commit of a revision upstream, and its files. Changes nothing.
    pub async fn preview(
        &self,
        asker: &Asker,
        repo: &RepoId,
        revision: &str,
    ) -> Result<(String, Tree), DownloadError> {
        let key = repo.directory();
        let request =
            Request::Preview { repo: key.clone(), revision: revision.to_owned(), token: asker.token.clone() };
        let answer = self.router.ask(asker.requester, &key, &request).await;
        let (Reply::Commit(commit), json) = answer? else { return Err(unexpected()) };
        Ok((commit, compute(move || parse_tree(&json)).await?.ok_or_else(unexpected)?))
    }

    /// What the upstream Hub says now, as JSON.
    async fn ask_upstream(&self, asker: &Asker, query: UpstreamQuery) -> Result<Bytes, DownloadError> {
        let is_optional = query.is_optional();
        let request = Request::PassOn { query, token: asker.token.clone() };
        let asked = self.router.ask(asker.requester, "", &request);
        match if is_optional { self.briefly(asked).await } else { asked.await }? {
            (Reply::Answered, json) => Ok(json),
            _ => Err(unexpected()),
        }
    }

    /// The upstream Hub's answer, which may be up to `age_max` old. During a fault, an older one will do.
    pub async fn pass_on(
        &self,
        asker: &Asker,
        query: UpstreamQuery,
        age_max: Duration,
    ) -> Result<Value, DownloadError> {
        let question = wire::encode(&Request::PassOn { query: query.clone(), token: None });
        let key = (question.clone(), asker.token.as_ref().map(HubToken::hash));
        let known =
            [&key, &(question, None)].into_iter().find_map(|key| self.passed.lock().get(key).cloned());
        if let Some((asked, answer)) = &known
            && (self.clock.now().since(*asked) < age_max || self.upstream_failure().is_some())
        {
            return Ok(answer.clone());
        }
        let json = match self.ask_upstream(asker, query).await {
            Err(error) if error.cause.is_transient() => return known.map(|(_, answer)| answer).ok_or(error),
            json => json?,
        };
        let is_small = json.len() <= PASSED_BYTES_MAX;
        let answer: Value =
            compute(move || serde_json::from_slice(&json).ok()).await?.ok_or_else(unexpected)?;
        if is_small {
            self.passed.lock().insert(key, (self.clock.now(), answer.clone()));
        }
        Ok(answer)
    }

    /// The upstream Hub's status and answer to a step of a login.
    pub async fn log_in(
        &self,
        requester: HubRequester,
        step: LoginStep,
        form: HubToken,
    ) -> Result<(u16, Value), DownloadError> {
        let (Reply::Answered, json) = self.router.ask(requester, "", &Request::LogIn { step, form }).await?
        else {
            return Err(unexpected());
        };
        serde_json::from_slice(&json).map_err(|_| unexpected())
    }

    /// Limits a question that a client can do without.
    pub async fn briefly<T>(
        &self,
        asked: impl Future<Output = Result<T, DownloadError>>,
    ) -> Result<T, DownloadError> {
        let answer = self.clock.within(OPTIONAL_WAIT, asked).await;
        answer.unwrap_or_else(|| Err(DownloadError::busy("the upstream Hub is slow")))
    }

    /// Bytes of a file straight from the upstream Hub, at most `max`. Without any, it only checks the rules.
    pub async fn range(&self, wanted: &FileRequest, offset: u64, max: u32) -> Result<Bytes, DownloadError> {
        if wanted.holder.is_some() {
            return Err(DownloadError::new(
                Cause::NoRoute,
                "a part of a file in a directory cannot be checked",
            ));
        }
        let request = Request::Range { token: wanted.token.clone(), file: wanted.file.clone(), offset, max };
        match self.router.ask(wanted.requester, wanted.file.etag(), &request).await? {
            (Reply::Arrived { .. }, bytes) if bytes.len() <= max as usize => Ok(bytes),
            _ => Err(unexpected()),
        }
    }

    /// For whom all that the cache has of a commit could come back. Fails if nobody knows.
    pub async fn offer(&self, repo: &RepoId, commit: &str) -> Result<Offer> {
        let record = self.router.store.repo(repo).records().of(commit).await?;
        if record.in_place().is_some() {
            let has_no_hub = record.is_upload() || !self.exist().await;
            match Box::pin(self.is_in_place(repo, commit)).await {
                Ok(true) => return Ok(Offer::Site),
                lacks if has_no_hub => return lacks.map(|_| Offer::Nobody),
                _ => {}
            }
        }
        let request = Request::Check { repo: repo.directory(), revision: commit.to_owned() };
        let checked = self.ask_commit(HubRequester::default(), repo, &request).await;
        let offer = offer_in(&checked, commit);
        offer.ok_or_else(|| {
            Error::new(Kind::Unavailable, checked.map_or_else(|error| error.message, |_| String::new()))
        })
    }

    /// Waits until the cache has a file, or until the first fault. Tells `retry` about the progress.
    pub async fn store(
        self: &Arc<Self>,
        wanted: &FileRequest,
        retry: &mut Retry,
    ) -> Result<(), DownloadError> {
        loop {
            match self.progress(wanted).await? {
                Arrival::Stored => return Ok(()),
                // A gateway refuses a file that is damaged again.
                Arrival::Damaged => {}
                Arrival::Some { done, .. } => retry.advance(done),
            }
            self.clock.sleep(POLL_PAUSE).await;
        }
    }

    /// Like [`GatewayClient::store`], behind all files that somebody waits for. It waits out faults.
    pub(crate) async fn store_ahead(&self, wanted: &FileRequest) -> Result<(), DownloadError> {
        let file = wanted.file.clone();
        let request = match wanted.holder {
            Some(_) => Request::InPlace(InPlaceRequest::Fetch { file, damages: None, offset: 0, max: 0 }),
            None => Request::FetchAhead { token: wanted.token.clone(), file },
        };
        // It ends with the clients for whom it reads ahead.
        let mut retry = Retry::new(&self.clock, Retried::Job(Duration::MAX));
        loop {
            match self.ask_part(wanted, &request).await {
                // Whoever needs a damaged file gets the second attempt.
                Ok(Arrival::Stored | Arrival::Damaged) => return Ok(()),
                Ok(Arrival::Some { .. }) => self.clock.sleep(POLL_PAUSE).await,
                Err(error) => retry.after(error).await?,
            }
        }
    }

    /// Has a gateway download what it can of a batch. All batches of a commit go to the same one.
    pub(crate) async fn download_batch(
        &self,
        asker: &Asker,
        batch: WantedBatch,
    ) -> Result<(), DownloadError> {
        let key = batch.commit.clone();
        let request = Request::FetchBatch { token: asker.token.clone(), batch };
        self.router.ask(asker.requester, &key, &request).await.map(drop)
    }

    /// Tells a gateway that somebody uses a file that is in the cache.
    pub(crate) async fn announce(&self, wanted: &FileRequest) -> Result<(), DownloadError> {
        let request = Request::Fetch { file: wanted.file.clone(), damages: None, offset: 0, max: 0 };
        self.ask_part(wanted, &request).await.map(drop)
    }

    /// Starts the download of a file if necessary, and says how far it is.
    pub async fn progress(self: &Arc<Self>, wanted: &FileRequest) -> Result<Arrival, DownloadError> {
        self.fetch(wanted, None, 0, 0).await
    }

    /// Asks for up to `max` bytes of a file, which is downloaded if necessary. `damages` is what the first
    /// answer said. Clients that read the same file at the same time soon wait for the same bytes, which this
    /// node only gets once.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        wanted: &FileRequest,
        damages: Option<u32>,
        offset: u64,
        max: u32,
    ) -> Result<Arrival, DownloadError> {
        let FileRequest { requester, file, token, holder } = wanted.clone();
        let request = match token {
            _ if holder.is_some() => Request::InPlace(InPlaceRequest::Fetch { file, damages, offset, max }),
            Some(token) => Request::FetchWith { token, file, damages, offset, max },
            None => Request::Fetch { file, damages, offset, max },
        };
        let key = (requester, wire::encode(&request));
        let running: Shared<Fetching> = {
            let mut fetching = self.fetching.lock();
            // One that has finished stays until its last client has woken up. Its answer is old.
            match fetching.get(&key).and_then(WeakShared::upgrade).filter(|running| running.peek().is_none())
            {
                Some(running) => running,
                None => {
                    let (me, wanted) = (Arc::clone(self), wanted.clone());
                    let new = async move { me.ask_part(&wanted, &request).await }.boxed().shared();
                    fetching.retain(|_, running| running.upgrade().is_some());
                    fetching.extend(new.downgrade().map(|running| (key, running)));
                    new
                }
            }
        };
        running.await
    }

    async fn ask_part(&self, wanted: &FileRequest, request: &Request) -> Result<Arrival, DownloadError> {
        let answer = match wanted.holder {
            Some(node) => self.router.ask_node(node, wanted.requester, request).await?,
            None => self.router.ask(wanted.requester, wanted.file.etag(), request).await?,
        };
        match answer {
            (Reply::Arrived { done, damages }, next) => Ok(Arrival::Some { done, damages, next }),
            (Reply::Stored, _) => Ok(Arrival::Stored),
            (Reply::Damaged, _) => Ok(Arrival::Damaged),
            _ => Err(unexpected()),
        }
    }
}

/// What the outcome of a check says about a commit.
fn offer_in(checked: &Result<String, DownloadError>, commit: &str) -> Option<Offer> {
    match checked {
        Ok(found) if found == commit => Some(Offer::Site),
        Err(error) if error.cause.is_no_answer() => None,
        Err(error) if error.is_gated() => Some(Offer::Admitted),
        _ => Some(Offer::Nobody),
    }
}

fn unexpected() -> DownloadError {
    Error::new(Kind::Protocol, "unexpected reply of a gateway").into()
}
