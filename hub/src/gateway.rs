//! Files that the cluster does not have. Some nodes are *gateways*: they can reach another Hub, such as huggingface.co, and
//! download from it into the cache. Every node asks them for what is missing, also a gateway itself.
//!
//! This module finds the gateways and asks them; `service` answers there.

mod commits;
pub(crate) mod damaged;
mod download;
pub(crate) mod fetch;
mod interest;
pub(crate) mod message;
pub(crate) mod pieces;
pub(crate) mod relay;
mod resolver;
pub(crate) mod rules;
pub(crate) mod service;
pub(crate) mod updates;
pub(crate) mod upstream;
pub(crate) mod visitor;
pub(crate) mod wanted;

use crate::http::refusal::{GATED, Refusal};
use crate::layout::repo_id::RepoId;
use crate::layout::tree::{Tree, parse_tree};
use crate::threads::{compute, run_on};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared, join_all};
use hfcache_base::limits::{BULK_FROM, CALLS_PER_PEER_MAX};
use hfcache_base::seam::{Call, Clock, Health, Meta, Moment, Net, ServiceId};
use hfcache_base::{Backoff, Error, Kind, NodeId, Result, wire};
use message::{PREVIEW_SINCE, Question, Reply, Request, SINCE, WantedFile};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle as Runtime;
use tokio::sync::Semaphore;
use visitor::{Token, Visitor};

/// How long the list of gateways is valid, and how long if it is empty.
const GATEWAYS_AGE_MAX: Duration = Duration::from_secs(10);
const NO_GATEWAYS_AGE_MAX: Duration = Duration::from_secs(2);
const HELLO_DEADLINE: Duration = Duration::from_secs(1);
/// For calls that wait for the upstream Hub. Clients wait for 10 seconds.
const DEADLINE: Duration = Duration::from_secs(30);
/// How long to try to find out about a revision. Clients do not wait for long.
const RESOLVE_PATIENCE: Duration = Duration::from_secs(5);
/// How long to look for another gateway when one fails. Longer than its locks live.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long to believe what a gateway says about a revision.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(10);
/// How long to say that the upstream Hub could not be asked.
const TROUBLE_AGE_MAX: Duration = Duration::from_secs(60);
/// Most remembered answers.
const ANSWERS_MAX: usize = 10_000;
const PASSED_MAX: usize = 1_000;
/// Most calls to a gateway at a time. Consensus and shards need the others.
const CALLS_MAX: usize = CALLS_PER_PEER_MAX / 4;
/// The same for large replies, each of which occupies one of the few connections for shards.
const BULK_CALLS_MAX: usize = 3;

/// How long to wait for a file while the upstream Hub fails.
const TROUBLE_PATIENCE: Duration = Duration::from_secs(10);
/// The same while the cache is full, so that eviction can make room.
const FULL_PATIENCE: Duration = Duration::from_secs(40);
const TROUBLE_PAUSE: Duration = Duration::from_secs(1);
/// What a gateway says if it has no place for another download.
const BUSY: &str = "too many downloads at a time";

/// The commit of a revision, and when a gateway said so.
type Resolved = (Moment, Result<String, Refusal>);

/// The answer to a request for a part of a file.
type Fetching = BoxFuture<'static, Result<Arrival, Refusal>>;

/// Asks the gateways of the cluster.
pub struct Gateways {
    net: Arc<dyn Net>,
    meta: Arc<dyn Meta>,
    clock: Arc<dyn Clock>,
    /// That of the node, which makes the calls. See [`crate::threads`].
    runtime: Runtime,
    /// Limits calls, by gateway and by whether their replies are large.
    places: Mutex<HashMap<(NodeId, bool), Arc<Semaphore>>>,
    known: Mutex<Option<(Moment, Vec<NodeId>)>>,
    /// Held while asking all nodes whether they are gateways.
    finding: tokio::sync::Mutex<()>,
    /// What was found out about revisions a moment ago.
    answers: Mutex<HashMap<String, Resolved>>,
    /// The upstream Hub's answers to other questions.
    passed: Mutex<HashMap<Vec<u8>, (Moment, Value)>>,
    /// Why the upstream Hub could not be asked last time.
    trouble: Mutex<Option<(Moment, String)>>,
    /// Requests for parts of files that clients wait for.
    fetching: Mutex<HashMap<Vec<u8>, WeakShared<Fetching>>>,
}

/// What a gateway says about a file.
#[derive(Clone)]
pub(crate) enum Arrival {
    /// So many bytes have arrived, and these are next. They are empty if there was nothing new for some seconds.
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
    pub fn new(net: Arc<dyn Net>, meta: Arc<dyn Meta>, clock: Arc<dyn Clock>, runtime: Runtime) -> Self {
        Self {
            net,
            meta,
            clock,
            runtime,
            places: Mutex::default(),
            known: Mutex::default(),
            finding: tokio::sync::Mutex::default(),
            answers: Mutex::default(),
            passed: Mutex::default(),
            trouble: Mutex::default(),
            fetching: Mutex::default(),
        }
    }

    /// The gateways that respond.
    async fn find(&self) -> Vec<NodeId> {
        let _one_at_a_time = self.finding.lock().await;
        let now = self.clock.now();
        let known = self.known.lock().clone();
        let is_new = |asked, is_empty| {
            now.since(asked) < if is_empty { NO_GATEWAYS_AGE_MAX } else { GATEWAYS_AGE_MAX }
        };
        if let Some((_, gateways)) = known.filter(|(asked, gateways)| is_new(*asked, gateways.is_empty())) {
            return gateways;
        }
        let map = self.meta.map();
        let understands = |node: &&NodeId| map.versions.get(node).is_some_and(|version| *version >= SINCE);
        let may_respond =
            |node: &&NodeId| **node == self.net.me() || self.net.health(**node) != Health::Suspect;
        let asked = map.nodes.keys().filter(understands).filter(may_respond).map(async |node| {
            let hello = self.call(*node, &Request::Hello, HELLO_DEADLINE).await;
            matches!(hello, Ok((Reply::Hello { gateway: true }, _))).then_some(*node)
        });
        let gateways: Vec<NodeId> = join_all(asked).await.into_iter().flatten().collect();
        *self.known.lock() = Some((self.clock.now(), gateways.clone()));
        gateways
    }

    /// Whether the cluster can download anything.
    pub async fn any(&self) -> bool {
        !self.find().await.is_empty()
    }

    async fn call(&self, node: NodeId, request: &Request, deadline: Duration) -> Result<(Reply, Bytes)> {
        let bulk_answer = matches!(
            request,
            Request::Fetch { max, .. } | Request::FetchWith { max, .. } | Request::Range { max, .. } if *max as usize >= BULK_FROM
        );
        let call = Call { bulk_answer, ..Call::new(ServiceId::Hub, wire::encode(request)) };
        // There is only one of these at a time, and it cannot wait.
        let places = (!matches!(request, Request::Hello)).then(|| self.places(node, bulk_answer));
        let net = Arc::clone(&self.net);
        let call = async move {
            let place = match places {
                Some(places) => places.acquire_owned().await.ok(),
                None => None,
            };
            let call = async move { net.call(node, call, deadline).inspect(|_| drop(place)).await };
            run_on(&self.runtime, call).await
        };
        let answer = tokio::time::timeout(deadline, call).await.map_err(|_| Kind::TimedOut)??;
        Ok((wire::decode(&answer.head)?, answer.body))
    }

    fn places(&self, node: NodeId, is_bulk: bool) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(if is_bulk { BULK_CALLS_MAX } else { CALLS_MAX }));
        Arc::clone(self.places.lock().entry((node, is_bulk)).or_insert_with(new))
    }

    /// Asks the gateway that is responsible for `key`, so that all nodes ask the same one, or the next if it fails.
    async fn ask(&self, key: &str, request: &Request, patience: Duration) -> Result<(Reply, Bytes)> {
        let mut backoff = Backoff::new(self.clock.as_ref(), patience);
        loop {
            let mut gateways = self.find().await;
            gateways.sort_by_key(|node| rank(key, *node));
            let Some(first) = gateways.first() else {
                return Err(Error::new(Kind::Unavailable, "no node of this cluster can download files"));
            };
            match self.call(*first, request, DEADLINE).await {
                Err(e) if e.kind().is_transient() => {
                    // Ask again which ones there are.
                    *self.known.lock() = None;
                    if !backoff.again(&e).await {
                        return Err(e);
                    }
                }
                reply => return reply,
            }
        }
    }

    /// Why the upstream Hub cannot be asked at the moment.
    pub(crate) fn trouble(&self) -> Option<String> {
        let trouble = self.trouble.lock().clone();
        let (_, why) = trouble.filter(|(since, _)| self.clock.now().since(*since) < TROUBLE_AGE_MAX)?;
        Some(why)
    }

    /// Stores the commit of a revision and its list of files in the cache. `is_held` says whether there is an older one, for
    /// which an answer from a moment ago will do.
    pub(crate) async fn resolve(
        &self,
        repo: &RepoId,
        revision: &str,
        is_held: bool,
    ) -> Result<String, Refusal> {
        let key = format!("{}@{revision}", repo.directory());
        let now = self.clock.now();
        let known = self.answers.lock().get(&key).cloned();
        let is_valid = |asked, is_ok: bool| now.since(asked) < ANSWER_AGE_MAX && (is_held || !is_ok);
        if let Some((_, answer)) = known.filter(|(asked, answer)| is_valid(*asked, answer.is_ok())) {
            return answer;
        }
        let request = Request::Resolve { repo: repo.directory(), revision: revision.to_owned() };
        let answer = self.ask_commit(repo, &request).await;
        if answer.as_ref().is_err_and(Refusal::is_busy) {
            return answer;
        }
        *self.trouble.lock() = answer
            .as_ref()
            .err()
            .filter(|refusal| refusal.is_transient())
            .map(|refusal| (now, refusal.message.clone()));
        let mut answers = self.answers.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(key, (now, answer.clone()));
        answer
    }

    async fn ask_commit(&self, repo: &RepoId, request: &Request) -> Result<String, Refusal> {
        match self.ask(&repo.directory(), request, RESOLVE_PATIENCE).await? {
            (Reply::Commit(commit), _) => Ok(commit),
            (Reply::Refused(refusal), _) => Err(refusal.into()),
            _ => Err(Error::new(Kind::Protocol, "unexpected reply of a gateway").into()),
        }
    }

    /// The same for a user, who gets the permissions here that they have there.
    pub(crate) async fn resolve_for(
        &self,
        visitor: Visitor,
        repo: &RepoId,
        revision: &str,
    ) -> Result<String, Refusal> {
        let request = Request::ResolveFor { repo: repo.directory(), revision: revision.to_owned(), visitor };
        self.ask_commit(repo, &request).await
    }

    /// Whether all gateways understand [`Gateways::preview`] and the other newer calls.
    pub(crate) fn can_preview(&self) -> bool {
        self.meta.map().version() >= PREVIEW_SINCE
    }

    /// The commit of a revision upstream, and its files. Changes nothing.
    pub(crate) async fn preview(
        &self,
        repo: &RepoId,
        revision: &str,
        token: Option<Token>,
    ) -> Result<(String, Tree), Refusal> {
        let request = Request::Preview { repo: repo.directory(), revision: revision.to_owned(), token };
        let unexpected = || Error::new(Kind::Protocol, "unexpected reply of a gateway");
        match self.ask(&repo.directory(), &request, RESOLVE_PATIENCE).await? {
            (Reply::Commit(commit), json) => {
                Ok((commit, compute(move || parse_tree(&json)).await?.ok_or_else(unexpected)?))
            }
            (Reply::Refused(refusal), _) => Err(refusal.into()),
            _ => Err(unexpected().into()),
        }
    }

    /// The upstream Hub's answer, which may be up to `age_max` old. `None` if there is none in time.
    pub(crate) async fn pass_on(
        &self,
        question: Question,
        token: Option<Token>,
        age_max: Duration,
    ) -> Option<Value> {
        // Answers for a token are not kept, and neither is the token.
        let key = Some(wire::encode(&Request::PassOn { question: question.clone(), token: None }))
            .filter(|_| token.is_none());
        let known = key.as_ref().and_then(|key| self.passed.lock().get(key).cloned());
        if known.as_ref().is_some_and(|(asked, _)| self.clock.now().since(*asked) < age_max)
            || !self.can_preview()
        {
            return known.map(|(_, answer)| answer);
        }
        let request = Request::PassOn { question, token };
        let asked = tokio::time::timeout(RESOLVE_PATIENCE, self.ask("", &request, RESOLVE_PATIENCE)).await;
        let Ok(Ok((Reply::Answered, json))) = asked else { return None };
        let answer: Value = compute(move || serde_json::from_slice(&json).ok()).await.ok()??;
        let mut passed = self.passed.lock();
        if passed.len() >= PASSED_MAX {
            passed.clear();
        }
        passed.extend(key.map(|key| (key, (self.clock.now(), answer.clone()))));
        Some(answer)
    }

    /// Bytes of a file straight from the upstream Hub, at most `max`. `None` if they can only be had by downloading it.
    pub(crate) async fn range(
        &self,
        file: &WantedFile,
        token: Option<&Token>,
        offset: u64,
        max: u32,
    ) -> Option<Bytes> {
        let request = Request::Range { token: token.cloned(), file: file.clone(), offset, max };
        match self.can_preview() {
            true => match self.ask(file.etag(), &request, RESOLVE_PATIENCE).await {
                Ok((Reply::Arrived { .. }, bytes)) if (1..=max as usize).contains(&bytes.len()) => {
                    Some(bytes)
                }
                _ => None,
            },
            false => None,
        }
    }

    /// Whether a gateway could download this commit now. One that is gated counts if it was downloaded before. Fails if the
    /// upstream Hub cannot be asked.
    pub async fn can_download(&self, repo: &RepoId, commit: &str, was_downloaded: bool) -> Result<bool> {
        match self.preview(repo, commit, None).await {
            Ok(_) => Ok(true),
            Err(refusal) if refusal.is_transient() => Err(Error::new(Kind::Unavailable, refusal.message)),
            Err(refusal) => Ok(was_downloaded && refusal.code == Some(GATED)),
        }
    }

    /// Waits until the cache has a file, however long its download takes.
    pub(crate) async fn store(
        self: &Arc<Self>,
        file: &WantedFile,
        token: Option<&Token>,
    ) -> Result<(), Refusal> {
        // When the download last got further.
        let (mut fine, mut most) = (self.clock.now(), 0);
        loop {
            match self.fetch(file, token, None, 0, 0).await {
                Ok(Arrival::Stored) => return Ok(()),
                // A gateway refuses a file that is damaged again.
                Ok(Arrival::Damaged) => {}
                Ok(Arrival::Some { done, .. }) => {
                    if done > most {
                        (fine, most) = (self.clock.now(), done);
                    }
                    // The gateway has waited before it answered. This only keeps a faulty one from making this node spin.
                    self.clock.sleep(TROUBLE_PAUSE / 100).await;
                    continue;
                }
                Err(refusal) if refusal.message == BUSY => fine = self.clock.now(),
                Err(refusal) if refusal.is_transient() && self.clock.now().since(fine) < TROUBLE_PATIENCE => {
                }
                Err(refusal) if refusal.is_full() && self.clock.now().since(fine) < FULL_PATIENCE => {}
                Err(refusal) => return Err(refusal),
            }
            self.clock.sleep(TROUBLE_PAUSE).await;
        }
    }

    /// Asks for up to `max` bytes of a file, which is downloaded if necessary. `damages` is what the first answer said.
    /// Clients that read the same file at the same time soon wait for the same bytes, which this node only gets once.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        file: &WantedFile,
        token: Option<&Token>,
        damages: Option<u32>,
        offset: u64,
        max: u32,
    ) -> Result<Arrival, Refusal> {
        let (etag, file, token) = (file.etag().to_owned(), file.clone(), token.cloned());
        let request = match token {
            Some(token) => Request::FetchWith { token, file, damages, offset, max },
            None => Request::Fetch { file, damages, offset, max },
        };
        let key = wire::encode(&request);
        let running: Shared<Fetching> = {
            let mut fetching = self.fetching.lock();
            // One that has finished stays until its last client has woken up. Its answer is old.
            match fetching.get(&key).and_then(WeakShared::upgrade).filter(|running| running.peek().is_none())
            {
                Some(running) => running,
                None => {
                    let me = Arc::clone(self);
                    let new = async move { me.ask_part(&etag, &request).await }.boxed().shared();
                    fetching.retain(|_, running| running.upgrade().is_some());
                    fetching.extend(new.downgrade().map(|running| (key, running)));
                    new
                }
            }
        };
        running.await
    }

    async fn ask_part(&self, etag: &str, request: &Request) -> Result<Arrival, Refusal> {
        match self.ask(etag, request, PATIENCE).await? {
            (Reply::Arrived { done, damages }, next) => Ok(Arrival::Some { done, damages, next }),
            (Reply::Stored, _) => Ok(Arrival::Stored),
            (Reply::Damaged, _) => Ok(Arrival::Damaged),
            (Reply::Refused(refusal), _) => Err(refusal.into()),
            _ => Err(Error::new(Kind::Protocol, "unexpected reply of a gateway").into()),
        }
    }
}

/// Orders the gateways for a key. All versions must agree, or a download waits for another gateway's lock during an upgrade.
fn rank(key: &str, node: NodeId) -> [u8; 32] {
    blake3::Hasher::new().update(&node.0.to_le_bytes()).update(key.as_bytes()).finalize().into()
}
