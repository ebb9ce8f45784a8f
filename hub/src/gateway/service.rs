//! What a node does for others, if it is a gateway.

mod card;

use super::behind;
use super::commits::Commits;
use super::download::{FetchError, link};
use super::fetch::{Download, Fetch, key};
use super::interest::Interest;
use super::message::{Reply, Request, Requester, Running, WantedFile};
use super::pieces::Source;
use super::rules::Rules;
use super::upstream::{Upstream, UpstreamOptions};
use crate::accounts::AccountNames;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::http::credentials::{Token, UpstreamCredentials};
use crate::http::error::ApiError;
use crate::layout::etag::git_oid;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::{RepoId, is_commit};
use crate::layout::tree::tree_file;
use crate::slots::{Slots, Uid};
use crate::space::CacheSpace;
use crate::threads::within_descriptors;
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::limits::CALL_BODY_MAX;
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, wire};
use parking_lot::Mutex;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::timeout;

/// Most downloads of large files at a time, and most of small ones.
const FETCHES_MAX: usize = 64;
/// The same for files that nobody waits for yet.
const AHEAD_FETCHES_MAX: usize = 12;
const SMALL_FILE_MAX: u64 = 16 << 20;
/// Each needs about four. So all kinds together use less than a sixth.
const DESCRIPTORS_PER_FETCH: u64 = 80;
/// Most downloads including those that wait for their turn. One user gets at most half of what the others
/// leave.
const QUEUED_MAX: usize = 10_000;
/// Most downloads in a reply.
const LISTED_MAX: usize = 500;
/// How long a call waits for a list of files. Longer than for a silent upstream Hub, and shorter than its
/// deadline.
const LIST_WAIT: Duration = Duration::from_secs(25);
const UNLOCK_TRIES: usize = 20;
const UNLOCK_PAUSE: Duration = Duration::from_millis(100);
/// Largest range to pass on in one call.
const RANGE_MAX: u32 = 4 << 20;
/// How long to wait before a file that was damaged twice is downloaded again.
const DAMAGE_PAUSE: Duration = Duration::from_secs(600);
/// How long to remember damaged files. Longer than any download.
const DAMAGE_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

type Resolving = Shared<BoxFuture<'static, Result<String, ApiError>>>;

/// Handles the calls of [`super::Gateways`].
pub struct Gateway {
    me: Weak<Self>,
    /// `None` if this node cannot download anything.
    upstream: Option<Upstream>,
    rules: Rules,
    /// The cluster itself owns what it downloads.
    store: Store,
    commits: Commits,
    fetches: Mutex<HashMap<String, Arc<Fetch>>>,
    large_slots: Slots,
    small_slots: Slots,
    ahead_slots: Slots,
    resolving: Mutex<HashMap<String, (Resolving, Interest)>>,
    space: Arc<CacheSpace>,
    /// The snapshots whose card was asked for.
    cards: Mutex<HashSet<InodeId>>,
    /// How often each blob was damaged, and when last.
    damaged: Mutex<HashMap<String, (u32, Instant)>>,
}

impl Gateway {
    /// Without `upstream`, it only says that this node is no gateway.
    pub fn new(
        upstream: Option<UpstreamOptions>,
        cache: &ClusterCache,
        space: Arc<CacheSpace>,
        accounts: Arc<dyn AccountNames>,
    ) -> Result<Arc<Self>> {
        let rules = Rules::new(&upstream.as_ref().map(|options| options.rules.clone()).unwrap_or_default())?;
        let upstream = upstream.map(Upstream::new).transpose()?;
        let store = cache.downloads.clone();
        let slots = |most| Slots::new(within_descriptors(most, DESCRIPTORS_PER_FETCH));
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            upstream,
            commits: Commits { store: store.clone(), rules: rules.clone(), accounts },
            rules,
            store,
            fetches: Mutex::default(),
            large_slots: slots(FETCHES_MAX),
            small_slots: slots(FETCHES_MAX),
            ahead_slots: slots(AHEAD_FETCHES_MAX),
            resolving: Mutex::default(),
            cards: Mutex::default(),
            space,
            damaged: Mutex::default(),
        }))
    }

    /// What this node is downloading.
    pub fn downloads(&self) -> Vec<Download> {
        self.fetches.lock().values().map(|fetch| fetch.download()).collect()
    }

    /// Those of others count, too, because they may be shards of the same model.
    fn running(&self, uid: Uid) -> Answer {
        let describe = |fetch: &Arc<Fetch>| Running {
            file: fetch.source.file.clone(),
            done: fetch.download().done,
            is_own: uid == Some(0) || fetch.has_user(uid),
        };
        let is_listed = |one: &Running| one.is_own || one.done > 0;
        let mut running = Vec::from_iter(self.fetches.lock().values().map(describe).filter(is_listed));
        running.sort_by_key(|one| Reverse(one.done));
        running.truncate(LISTED_MAX);
        Answer { body: serde_json::json!(running).to_string().into(), ..answer(&Reply::Answered) }
    }

    /// Many may ask for the same revision at once. The upstream Hub is asked once, and for each user with
    /// their token.
    async fn resolve(
        &self,
        upstream: Upstream,
        repo: RepoId,
        revision: String,
        credentials: Option<UpstreamCredentials>,
    ) -> Result<String, ApiError> {
        let who = credentials
            .as_ref()
            .map(|credentials| (credentials.uid, git_oid(credentials.token.secret().as_bytes())));
        let name = format!("{}@{revision} {who:?}", repo.directory());
        let listing =
            ApiError::busy(format!("{} is still sending the list of files of {repo}", upstream.host()));
        let (resolving, interest) = {
            let mut all = self.resolving.lock();
            let start = || -> (Resolving, Interest) {
                let interest = Interest::default();
                let shown = interest.clone();
                let me = self.me.clone();
                let name = name.clone();
                let task = tokio::spawn(async move {
                    let Some(me) = me.upgrade() else { return Err(Error::from(Kind::Canceled).into()) };
                    let resolved = interest
                        .run(me.commits.store_commit(&upstream, &repo, &revision, credentials, &interest))
                        .await;
                    behind::checked(&me.store, &me.rules, &repo, &revision, &resolved).await;
                    me.resolving.lock().remove(&name);
                    resolved
                });
                let task = task.map(|done| done.unwrap_or_else(|_| Err(Error::from(Kind::Canceled).into())));
                (task.boxed().shared(), shown)
            };
            all.entry(name.clone()).or_insert_with(start).clone()
        };
        let _waiting = interest.show();
        timeout(LIST_WAIT, resolving).await.unwrap_or(Err(listing))
    }

    /// What the upstream Hub has, without storing anything.
    async fn preview(&self, upstream: &Upstream, id: &RepoId, revision: &str) -> Result<Answer, ApiError> {
        let (commit, about) = self.commits.describe(upstream, id, revision).await?;
        let body = tree_file(&upstream.tree(id, &commit, about).await?);
        if body.len() > CALL_BODY_MAX {
            return Err(ApiError::bad_gateway(format!("{id} has too many files to list them")));
        }
        Ok(Answer { body: body.into(), ..answer(&Reply::Commit(commit)) })
    }

    async fn range(
        &self,
        upstream: Upstream,
        file: WantedFile,
        offset: u64,
        max: u32,
    ) -> Result<Answer, ApiError> {
        let repo = file.check()?;
        let range = offset..offset.saturating_add(max.min(RANGE_MAX).into()).min(file.size);
        if range.is_empty() {
            return Err(Error::new(Kind::Protocol, "the range is outside of the file").into());
        }
        self.rules.check(&repo, &self.about(&upstream, &repo, &file.commit).await?, Some(&file.path))?;
        let body =
            Source { upstream: Arc::new(upstream), repo, file, is_background: false }.read(range).await?;
        metrics::counter!("hfcache_hub_downloaded_bytes_total").increment(body.len() as u64);
        Ok(Answer { body, ..answer(&Reply::Arrived { done: 0, damages: 0 }) })
    }

    /// What the upstream Hub says about a repository, as far as the rules need it.
    async fn about(&self, upstream: &Upstream, id: &RepoId, commit: &str) -> Result<Value, ApiError> {
        if !self.rules.has_licenses() {
            return Ok(Value::Null);
        }
        let known = self.store.repo(id).tree(commit).await?.map(|tree| tree.about["info"].clone());
        match known.filter(|about| !about.is_null()) {
            Some(about) => Ok(about),
            None => Ok(upstream.describe(id, commit).await?.1),
        }
    }

    /// `requester` is `None` for a node of version 0.1.0.
    async fn fetch(
        &self,
        upstream: Upstream,
        requester: Option<Requester>,
        file: WantedFile,
        seen: Option<u32>,
        offset: u64,
        max: u32,
    ) -> Result<Answer, ApiError> {
        let repo = file.check()?;
        let Requester { uid, is_background } = requester.unwrap_or_default();
        let is_awaited = upstream.window.is_awaited();
        let damages = self.damaged.lock().get(&key(&repo, &file)).map_or(0, |(times, _)| *times);
        if seen.is_some_and(|seen| seen != damages) {
            return Ok(answer(&Reply::Damaged));
        }
        let source =
            Source { upstream: Arc::new(upstream), repo: repo.clone(), file: file.clone(), is_background };
        // Older nodes soon give up after a fault, so they only see a download that is slow.
        let may_wait = requester.is_some();
        if may_wait && self.is_downloaded_elsewhere(&source).await {
            return Err(ApiError::unavailable(format!("another gateway is downloading {}", file.path)));
        }
        let upstream = Arc::clone(&source.upstream);
        let read = async {
            let fetch = self.join(source, uid).await?;
            if !is_awaited {
                return fetch.watch(damages).await;
            }
            match fetch.read(offset, max, damages).await {
                // The budget of updates does not apply to a job, whose next call starts its own download.
                Err(error) if error.is_full() && fetch.source.is_background && !is_background => {
                    Err(ApiError::busy(error.message))
                }
                Ok(read @ (Reply::Arrived { .. }, _)) if may_wait && max == 0 => {
                    fetch.source.upstream.fault().map_or(Ok(read), |reason| Err(ApiError::busy(reason)))
                }
                read => read,
            }
        };
        let read = read.await;
        if let Err(error) = &read
            && is_awaited
        {
            behind::refused(&self.store.repo(&repo), &file, error).await;
        }
        let (reply, body) = read?;
        let repo = self.store.repo(&repo);
        // The download may have begun for another commit with the same content.
        if matches!(reply, Reply::Stored) && !repo.has_file(&file.commit, &file.path).await? {
            link(&repo, &file).await?;
        }
        if matches!(reply, Reply::Stored) && is_awaited {
            self.fetch_card(&upstream, repo.id, file.commit);
        }
        Ok(Answer { head: wire::encode(&reply).into(), body })
    }

    /// Then the caller must ask there, because only that gateway knows the progress.
    async fn is_downloaded_elsewhere(&self, Source { repo, file, .. }: &Source) -> bool {
        let is_here = || {
            let fetches = self.fetches.lock();
            fetches.contains_key(&key(repo, file))
                || fetches.values().any(|fetch| fetch.source.file.etag() == file.etag())
        };
        let lock = repo.lock_path(RepoLock::Download(file.etag()));
        // A download that has just ended here keeps its lock for a moment.
        for _ in 0..UNLOCK_TRIES {
            if is_here() || !self.store.repo(repo).io.is_locked(&lock).await {
                return false;
            }
            tokio::time::sleep(UNLOCK_PAUSE).await;
        }
        true
    }

    /// The download of a file. Starts it if there is none.
    async fn join(&self, source: Source, uid: Uid) -> Result<Arc<Fetch>, ApiError> {
        let Source { upstream, repo, file, .. } = &source;
        let key = key(repo, file);
        if !self.fetches.lock().contains_key(&key) {
            self.rules.check(repo, &self.about(upstream, repo, &file.commit).await?, Some(&file.path))?;
        }
        let is_awaited = upstream.window.is_awaited();
        let mut ahead = None;
        let mut fetches = self.fetches.lock();
        if !fetches.contains_key(&key) {
            if fetches.len() + fetches.values().filter(|fetch| fetch.has_user(uid)).count() >= QUEUED_MAX {
                // Older nodes know this text.
                return Err(ApiError::busy("too many downloads at a time"));
            }
            if let Some(error) = self.refuse_damaged(&key, file) {
                return Err(error);
            }
            if !is_awaited {
                let slot = self.ahead_slots.try_acquire(uid);
                ahead = Some(slot.ok_or_else(|| ApiError::busy("too many files are read ahead"))?);
            }
        }
        let slots = if file.size <= SMALL_FILE_MAX { &self.small_slots } else { &self.large_slots };
        let fetch = fetches.entry(key.clone()).or_insert_with(|| {
            let me = self.me.clone();
            let over = move |end: &Result<(), FetchError>| {
                if let Some(me) = me.upgrade() {
                    me.ended(&key, end);
                }
            };
            Arc::new(Fetch::start(
                self.store.clone(),
                Arc::clone(&self.space),
                Arc::clone(&self.commits.accounts),
                source,
                slots.clone(),
                ahead,
                over,
            ))
        });
        if is_awaited {
            fetch.add_user(uid);
        }
        Ok(Arc::clone(fetch))
    }

    fn refuse_damaged(&self, key: &str, file: &WantedFile) -> Option<ApiError> {
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, (_, last)| last.elapsed() < DAMAGE_AGE_MAX);
        let is_hopeless =
            damaged.get(key).is_some_and(|(times, last)| *times > 1 && last.elapsed() < DAMAGE_PAUSE);
        is_hopeless.then(|| {
            let message =
                format!("the upstream Hub sends damaged content for {}; try again later", file.path);
            ApiError::bad_gateway(message)
        })
    }

    fn ended(&self, key: &str, end: &Result<(), FetchError>) {
        self.fetches.lock().remove(key);
        if let Err(FetchError::Damaged) = end {
            let mut damaged = self.damaged.lock();
            let (times, last) = damaged.entry(key.to_owned()).or_insert((0, Instant::now()));
            *times += 1;
            *last = Instant::now();
        }
    }
}

fn repo_id(directory: &str) -> Result<RepoId> {
    let repo = RepoId::from_directory(directory.as_bytes());
    repo.ok_or_else(|| Error::new(Kind::Protocol, "invalid name of a repository"))
}

fn answer(reply: &Reply) -> Answer {
    Answer { head: wire::encode(reply).into(), body: Bytes::new() }
}

#[async_trait]
impl Service for Gateway {
    async fn serve(&self, _from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        let request = wire::decode(&head)?;
        let Some(upstream) = &self.upstream else { return Ok(answer(&Reply::Hello { gateway: false })) };
        let requester: Option<Requester> = if body.is_empty() { None } else { Some(wire::decode(&body)?) };
        let upstream = upstream.for_user(requester.unwrap_or_default().uid);
        let with = |token: Option<Token>| {
            token.map_or_else(|| upstream.clone(), |token| upstream.with_token(&token))
        };
        let found = |commit| answer(&Reply::Commit(commit));
        let answered = match request {
            Request::Hello => Ok(answer(&Reply::Hello { gateway: true })),
            Request::Downloads => Ok(self.running(requester.unwrap_or_default().uid)),
            Request::Resolve { repo, revision } => {
                self.resolve(upstream, repo_id(&repo)?, revision, None).await.map(found)
            }
            Request::ResolveFor { repo, revision, credentials } => {
                self.resolve(upstream, repo_id(&repo)?, revision, Some(credentials)).await.map(found)
            }
            Request::Check { repo, revision } => {
                if !is_commit(&revision) {
                    return Err(Error::new(Kind::Protocol, "invalid name of a commit"));
                }
                self.commits.check_present(&upstream, &repo_id(&repo)?, &revision).await.map(found)
            }
            Request::Preview { repo, revision, token } => {
                self.preview(&with(token), &repo_id(&repo)?, &revision).await
            }
            Request::Range { token, file, offset, max } => self.range(with(token), file, offset, max).await,
            Request::PassOn { query, token } => {
                let body = with(token).answer(&query).await.map(|json| json.to_string().into());
                body.map(|body| Answer { body, ..answer(&Reply::Answered) })
            }
            Request::FetchWith { token, file, damages, offset, max } => {
                self.fetch(with(Some(token)), requester, file, damages, offset, max).await
            }
            Request::FetchAhead { token, file } => {
                self.fetch(with(token).for_read_ahead(), requester, file, None, 0, 0).await
            }
            Request::Fetch { file, damages, offset, max } => {
                self.fetch(upstream, requester, file, damages, offset, max).await
            }
        };
        Ok(answered.unwrap_or_else(|error| answer(&Reply::Refused(error.into()))))
    }
}
