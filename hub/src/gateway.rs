//! Files that the cluster does not have. Some nodes are *gateways*: they can reach another Hub, such as
//! huggingface.co, and download from it into the cache. Every node asks them for what is missing, also a
//! gateway itself.
//!
//! This module asks them, through `router`; `service` answers there.

mod behind;
mod commits;
pub(crate) mod damaged;
pub(crate) mod deadline;
mod download;
pub(crate) mod fetch;
pub(crate) mod interest;
pub(crate) mod message;
pub(crate) mod pieces;
pub(crate) mod progress;
pub(crate) mod relay;
pub(crate) mod resolver;
mod router;
pub(crate) mod rules;
pub(crate) mod service;
pub(crate) mod updates;
pub(crate) mod upstream;

use crate::cache::cluster::node_cache::ClusterCache;
use crate::http::credentials::{Token, UpstreamCredentials};
use crate::http::error::{ApiError, GATED};
use crate::layout::repo_id::RepoId;
use crate::layout::tree::{Tree, parse_tree};
use crate::threads::compute;
use bytes::Bytes;
use deadline::Deadline;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use hfcache_base::seam::{Clock, Meta, MonotonicTime, Net};
use hfcache_base::{Error, Feature, Kind, Result, wire};
use hyper::StatusCode;
use message::{Reply, Request, Requester, UpstreamQuery, WantedFile};
use parking_lot::Mutex;
use router::Router;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the upstream Hub if the cluster has an answer of its own. Most clients wait for 10
/// seconds.
const OPTIONAL_WAIT: Duration = Duration::from_secs(5);
/// How long to believe what a gateway says about a revision.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(10);
/// The same for a fault, so that waiting jobs soon notice its end.
const FAULT_AGE_MAX: Duration = Duration::from_secs(2);
/// How long to say that the upstream Hub could not be asked.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(60);
/// Most remembered answers.
const ANSWERS_MAX: usize = 10_000;
const PASSED_MAX: usize = 1_000;
/// Larger answers are not kept.
const PASSED_BYTES_MAX: usize = 128 << 10;
/// A gateway waits before it answers. This only keeps a faulty one from making this node spin.
const POLL_PAUSE: Duration = Duration::from_millis(10);
const AHEAD_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Without [`Feature::SpaceReservations`], a gateway only evicts after a download has found the cache full.
/// It is then asked again this often, with a pause.
const FULL_RETRIES: u32 = 20;
const FULL_PAUSE: Duration = Duration::from_secs(2);
const REGISTER_PAUSE: Duration = Duration::from_secs(1);

/// The commit of a revision, and when a gateway said so.
type Resolved = (MonotonicTime, Result<String, ApiError>);

/// The answer to a request for a part of a file.
type Fetching = BoxFuture<'static, Result<Arrival, ApiError>>;
/// Who asks, and the encoded request.
type FetchKey = (Requester, Vec<u8>);

/// Asks the gateways of the cluster.
pub struct Gateways {
    router: Router,
    clock: Arc<dyn Clock>,
    /// What was found out about revisions a moment ago.
    answers: Mutex<HashMap<String, Resolved>>,
    /// The upstream Hub's answers to other questions.
    passed: Mutex<HashMap<Vec<u8>, (MonotonicTime, Value)>>,
    /// Why the upstream Hub could not be asked last time.
    failure: Mutex<Option<(MonotonicTime, String)>>,
    /// Requests for parts of files that clients wait for.
    fetching: Mutex<HashMap<FetchKey, WeakShared<Fetching>>>,
}

/// A file that somebody wants.
#[derive(Clone)]
pub(crate) struct FileRequest {
    pub(crate) requester: Requester,
    pub(crate) file: WantedFile,
    /// Their own, for the upstream Hub.
    pub(crate) token: Option<Token>,
}

/// What a gateway says about a file.
#[derive(Clone)]
pub(crate) enum Arrival {
    /// So many bytes have arrived, and these are next. They are empty if there was nothing new for some
    /// seconds.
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

impl Gateways {
    pub fn new(net: Arc<dyn Net>, meta: Arc<dyn Meta>, clock: Arc<dyn Clock>, cache: &ClusterCache) -> Self {
        Self {
            router: Router::new(net, meta, Arc::clone(&clock), cache.requests.clone()),
            clock,
            answers: Mutex::default(),
            passed: Mutex::default(),
            failure: Mutex::default(),
            fetching: Mutex::default(),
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

    /// Whether the cluster has a gateway, also if it is away.
    pub async fn exist(&self) -> bool {
        let gateway_list = self.router.gateway_list().await;
        !gateway_list.up.is_empty() || !gateway_list.away.is_empty()
    }

    /// Why the upstream Hub cannot be asked at the moment.
    pub(crate) fn upstream_failure(&self) -> Option<String> {
        let failure = self.failure.lock().clone();
        let (_, reason) = failure.filter(|(since, _)| self.clock.now().since(*since) < FAILURE_AGE_MAX)?;
        Some(reason)
    }

    /// Stores the commit of a revision and its list of files in the cache. `is_held` says whether there is an
    /// older one, for which an answer from a moment ago will do.
    pub(crate) async fn resolve(
        &self,
        requester: Requester,
        repo: &RepoId,
        revision: &str,
        is_held: bool,
    ) -> Result<String, ApiError> {
        let key = format!("{}@{revision}", repo.directory());
        let known = self.answers.lock().get(&key).cloned();
        if let Some((answered, answer)) = known {
            let age_max = match &answer {
                _ if is_held => ANSWER_AGE_MAX,
                Ok(_) => Duration::ZERO,
                Err(error) if error.is_transient() => FAULT_AGE_MAX,
                Err(_) => ANSWER_AGE_MAX,
            };
            if self.clock.now().since(answered) < age_max {
                return answer;
            }
        }
        let request = Request::Resolve { repo: repo.directory(), revision: revision.to_owned() };
        let asked = self.ask_commit(requester, repo, &request);
        let answer = if is_held && !requester.is_background { briefly(asked).await } else { asked.await };
        let now = self.clock.now();
        match &answer {
            Err(error) if error.is_busy() => {}
            Err(error) if error.is_unavailable() => *self.failure.lock() = Some((now, error.message.clone())),
            _ => *self.failure.lock() = None,
        }
        let mut answers = self.answers.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(key, (now, answer.clone()));
        answer
    }

    async fn ask_commit(
        &self,
        requester: Requester,
        repo: &RepoId,
        request: &Request,
    ) -> Result<String, ApiError> {
        match self.router.ask(requester, &repo.directory(), request).await? {
            (Reply::Commit(commit), _) => Ok(commit),
            _ => Err(unexpected()),
        }
    }

    /// The same for a user, who gets the permissions here that they have there.
    pub(crate) async fn resolve_for(
        &self,
        credentials: UpstreamCredentials,
        repo: &RepoId,
        revision: &str,
    ) -> Result<String, ApiError> {
        let requester = Requester { uid: Some(credentials.uid), is_background: false };
        let request =
            Request::ResolveFor { repo: repo.directory(), revision: revision.to_owned(), credentials };
        self.ask_commit(requester, repo, &request).await
    }

    /// Whether all gateways understand [`Gateways::preview`] and the other newer calls.
    pub(crate) fn can_preview(&self) -> bool {
        self.router.has(Feature::Previews)
    }

    /// The commit of a revision upstream, and its files. Changes nothing.
    pub(crate) async fn preview(
        &self,
        requester: Requester,
        repo: &RepoId,
        revision: &str,
        token: Option<Token>,
    ) -> Result<(String, Tree), ApiError> {
        let request = Request::Preview { repo: repo.directory(), revision: revision.to_owned(), token };
        match self.router.ask(requester, &repo.directory(), &request).await? {
            (Reply::Commit(commit), json) => {
                Ok((commit, compute(move || parse_tree(&json)).await?.ok_or_else(unexpected)?))
            }
            _ => Err(unexpected()),
        }
    }

    /// The upstream Hub's answer, which may be up to `age_max` old. `None` if there is none in time.
    pub(crate) async fn pass_on(
        &self,
        requester: Requester,
        query: UpstreamQuery,
        token: Option<Token>,
        age_max: Duration,
    ) -> Option<Value> {
        // Answers for a token are not kept, and neither is the token.
        let key = Some(wire::encode(&Request::PassOn { query: query.clone(), token: None }))
            .filter(|_| token.is_none());
        let known = key.as_ref().and_then(|key| self.passed.lock().get(key).cloned());
        if known.as_ref().is_some_and(|(asked, _)| self.clock.now().since(*asked) < age_max)
            || !self.router.has(query.feature())
            || known.is_some() && self.upstream_failure().is_some()
        {
            return known.map(|(_, answer)| answer);
        }
        let request = Request::PassOn { query, token };
        let asked = briefly(self.router.ask(requester, "", &request)).await;
        let json = match asked {
            Ok((Reply::Answered, json)) => json,
            Err(error) if error.is_transient() => return known.map(|(_, answer)| answer),
            _ => return None,
        };
        let key = key.filter(|_| json.len() <= PASSED_BYTES_MAX);
        let answer: Value = compute(move || serde_json::from_slice(&json).ok()).await.ok()??;
        let mut passed = self.passed.lock();
        if passed.len() >= PASSED_MAX {
            passed.clear();
        }
        passed.extend(key.map(|key| (key, (self.clock.now(), answer.clone()))));
        Some(answer)
    }

    /// Bytes of a file straight from the upstream Hub, at most `max`. `None` if they can only be had by
    /// downloading it.
    pub(crate) async fn range(&self, wanted: &FileRequest, offset: u64, max: u32) -> Option<Bytes> {
        if !self.can_preview() {
            return None;
        }
        let request = Request::Range { token: wanted.token.clone(), file: wanted.file.clone(), offset, max };
        match self.router.ask(wanted.requester, wanted.file.etag(), &request).await {
            Ok((Reply::Arrived { .. }, bytes)) if (1..=max as usize).contains(&bytes.len()) => Some(bytes),
            _ => None,
        }
    }

    /// Whether a gateway could download all that the cache has of this commit. One that is gated counts if it was downloaded
    /// before. Fails if the upstream Hub cannot be asked.
    pub async fn can_download(&self, repo: &RepoId, commit: &str, was_downloaded: bool) -> Result<bool> {
        let request = if self.router.has(Feature::DownloadChecks) {
            Request::Check { repo: repo.directory(), revision: commit.to_owned() }
        } else {
            Request::Preview { repo: repo.directory(), revision: commit.to_owned(), token: None }
        };
        match self.ask_commit(Requester::default(), repo, &request).await {
            Ok(found) => Ok(found == commit),
            Err(error) if error.is_transient() || error.status == StatusCode::BAD_GATEWAY => {
                Err(Error::new(Kind::Unavailable, error.message))
            }
            Err(error) => Ok(was_downloaded && error.code == Some(GATED)),
        }
    }

    /// Waits until the cache has a file, or until the first fault. Tells the deadline about the progress.
    pub(crate) async fn store(
        self: &Arc<Self>,
        wanted: &FileRequest,
        deadline: &mut Deadline,
    ) -> Result<(), ApiError> {
        let mut retries = if self.router.has(Feature::SpaceReservations) { 0 } else { FULL_RETRIES };
        loop {
            let arrival = self.fetch(wanted, None, 0, 0).await;
            if retries > 0 && arrival.as_ref().is_err_and(ApiError::is_full) {
                retries -= 1;
                self.clock.sleep(FULL_PAUSE).await;
                continue;
            }
            match arrival? {
                Arrival::Stored => return Ok(()),
                // A gateway refuses a file that is damaged again.
                Arrival::Damaged => {}
                Arrival::Some { done, .. } => deadline.advance(done),
            }
            self.clock.sleep(POLL_PAUSE).await;
        }
    }

    /// Whether all gateways understand [`Gateways::store_ahead`].
    pub(crate) fn can_read_ahead(&self) -> bool {
        self.router.has(Feature::FetchAhead)
    }

    /// Like [`Gateways::store`], behind all files that somebody waits for. It waits out faults.
    pub(crate) async fn store_ahead(&self, wanted: &FileRequest) -> Result<(), ApiError> {
        let request = Request::FetchAhead { token: wanted.token.clone(), file: wanted.file.clone() };
        loop {
            let pause = match self.ask_part(wanted.requester, wanted.file.etag(), &request).await {
                // Whoever needs a damaged file gets the second attempt.
                Ok(Arrival::Stored | Arrival::Damaged) => return Ok(()),
                Ok(Arrival::Some { .. }) => POLL_PAUSE,
                Err(error) if error.is_transient() => AHEAD_RETRY_PAUSE,
                Err(error) => return Err(error),
            };
            self.clock.sleep(pause).await;
        }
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
    ) -> Result<Arrival, ApiError> {
        let FileRequest { requester, file, token } = wanted.clone();
        let etag = file.etag().to_owned();
        let request = match token {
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
                    let me = Arc::clone(self);
                    let new = async move { me.ask_part(requester, &etag, &request).await }.boxed().shared();
                    fetching.retain(|_, running| running.upgrade().is_some());
                    fetching.extend(new.downgrade().map(|running| (key, running)));
                    new
                }
            }
        };
        running.await
    }

    async fn ask_part(
        &self,
        requester: Requester,
        etag: &str,
        request: &Request,
    ) -> Result<Arrival, ApiError> {
        match self.router.ask(requester, etag, request).await? {
            (Reply::Arrived { done, damages }, next) => Ok(Arrival::Some { done, damages, next }),
            (Reply::Stored, _) => Ok(Arrival::Stored),
            (Reply::Damaged, _) => Ok(Arrival::Damaged),
            _ => Err(unexpected()),
        }
    }
}

/// Limits a question that a client can do without.
pub(crate) async fn briefly<T>(asked: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let answer = tokio::time::timeout(OPTIONAL_WAIT, asked).await;
    answer.unwrap_or_else(|_| Err(ApiError::busy("the upstream Hub is slow")))
}

fn unexpected() -> ApiError {
    Error::new(Kind::Protocol, "unexpected reply of a gateway").into()
}
