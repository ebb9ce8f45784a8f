//! What a node does for others, if it is a gateway.

use super::BUSY;
use super::fetch::{Download, Fetch, Trouble, key, link};
use super::interest::Interest;
use super::message::{Reply, Request, WantedFile};
use super::pieces::Source;
use super::rules::Rules;
use super::upstream::{Upstream, UpstreamOptions};
use super::visitor::Visitor;
use crate::cache::cluster::store::Store;
use crate::http::refusal::Refusal;
use crate::layout::origin::{CommitSource, Origin};
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::{RepoId, is_commit};
use crate::layout::tree::tree_file;
use crate::threads::within_descriptors;
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::limits::CALL_BODY_MAX;
use hfcache_base::seam::{Answer, Clock, Service};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, wire};
use hfcache_files::Files;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Most downloads at a time.
const FETCHES_MAX: usize = 64;
/// Each needs about ten. So all together use at most an eighth.
const DESCRIPTORS_PER_FETCH: u64 = 80;
/// How long to wait before a file that was damaged twice is downloaded again.
const DAMAGE_PAUSE: Duration = Duration::from_secs(600);
/// How long to remember damaged files. Longer than any download.
const DAMAGE_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// How long a download that has found no space counts as waiting for it.
const STALLED_AGE_MAX: Duration = Duration::from_secs(30);

type Resolving = Shared<BoxFuture<'static, Result<String, Refusal>>>;

/// Handles the calls of [`super::Gateways`].
pub struct Gateway {
    me: Weak<Self>,
    /// `None` if this node cannot download anything.
    upstream: Option<Arc<Upstream>>,
    rules: Rules,
    /// The cluster itself owns what it downloads.
    store: Store,
    clock: Arc<dyn Clock>,
    fetches: Mutex<HashMap<String, Arc<Fetch>>>,
    resolving: Mutex<HashMap<String, (Resolving, Interest)>>,
    /// Downloads that have found no space, with the bytes that they lack, and when.
    stalled: Mutex<HashMap<String, (u64, Instant)>>,
    /// How often each blob was damaged, and when last.
    damaged: Mutex<HashMap<String, (u32, Instant)>>,
}

impl Gateway {
    /// Without `upstream`, it only says that this node is no gateway. `root` is the directory that contains the cache.
    pub fn new(
        upstream: Option<UpstreamOptions>,
        files: &Files,
        root: InodeId,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Self>> {
        let rules = Rules::new(&upstream.as_ref().map(|options| options.rules.clone()).unwrap_or_default())?;
        let upstream = upstream.map(Upstream::new).transpose()?.map(Arc::new);
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            upstream,
            rules,
            store: Store::new(files, root),
            clock,
            fetches: Mutex::default(),
            resolving: Mutex::default(),
            stalled: Mutex::default(),
            damaged: Mutex::default(),
        }))
    }

    /// What this node is downloading.
    pub fn downloads(&self) -> Vec<Download> {
        self.fetches.lock().values().map(|fetch| fetch.download()).collect()
    }

    /// How many more bytes its downloads will store.
    pub fn space_needed(&self) -> u64 {
        let mut needed = self.stalled.lock().clone();
        needed.retain(|_, (_, since)| since.elapsed() < STALLED_AGE_MAX);
        needed.extend(
            self.fetches.lock().iter().map(|(key, fetch)| (key.clone(), (fetch.left(), Instant::now()))),
        );
        needed.values().fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
    }

    /// Many may ask for the same revision at once. The upstream Hub is asked once.
    async fn resolve(
        &self,
        upstream: &Arc<Upstream>,
        repo: RepoId,
        revision: String,
    ) -> Result<String, Refusal> {
        let name = format!("{}@{revision}", repo.directory());
        let (resolving, interest) = {
            let mut all = self.resolving.lock();
            let start = || -> (Resolving, Interest) {
                let interest = Interest::default();
                let shown = interest.clone();
                let (me, upstream, name) = (self.me.clone(), Arc::clone(upstream), name.clone());
                let task = tokio::spawn(async move {
                    let Some(me) = me.upgrade() else { return Err(Error::from(Kind::Canceled).into()) };
                    let resolved =
                        interest.run(me.store_commit(&upstream, &repo, &revision, Some(&interest))).await;
                    me.resolving.lock().remove(&name);
                    resolved
                });
                let task = task.map(|done| done.unwrap_or_else(|_| Err(Error::from(Kind::Canceled).into())));
                (task.boxed().shared(), shown)
            };
            all.entry(name.clone()).or_insert_with(start).clone()
        };
        let _waiting = interest.show();
        resolving.await
    }

    /// Stores the commit that a revision means, with its list of files.
    async fn store_commit(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
        interest: Option<&Interest>,
    ) -> Result<String, Refusal> {
        if let Some(commit) = self.uploaded(id, revision).await? {
            return Ok(commit);
        }
        let (commit, about) = upstream.describe(id, revision).await?;
        self.rules.check(id, &about, None)?;
        // A long list takes longer than any client waits, and cannot be continued. Their next attempt finds it.
        let _to_the_end = interest.map(Interest::show);
        let repo = self.store.repo(id);
        if repo.tree(&commit).await?.is_none_or(|tree| tree.about.is_null()) {
            let tree = upstream.tree(id, &commit, about).await?;
            let source = CommitSource::Upstream { url: upstream.url() };
            repo.record_origin(&commit, &Origin::new(source, None, self.clock.wall())).await?;
            repo.put_tree(&commit, &tree).await?;
        }
        let lock = repo.lock(RepoLock::Commit).await?;
        // Somebody may have uploaded a commit meanwhile.
        if let Some(commit) = self.uploaded(id, revision).await? {
            return Ok(commit);
        }
        if !is_commit(revision) {
            repo.follow_upstream(&lock, revision, &commit).await?;
        }
        Ok(commit)
    }

    /// What the upstream Hub has, without storing anything.
    async fn preview(&self, upstream: &Upstream, id: &RepoId, revision: &str) -> Result<Answer, Refusal> {
        let (commit, about) = upstream.describe(id, revision).await?;
        self.rules.check(id, &about, None)?;
        let body = tree_file(&upstream.tree(id, &commit, about).await?);
        if body.len() > CALL_BODY_MAX {
            return Err(Refusal::new(
                StatusCode::BAD_GATEWAY,
                format!("{id} has too many files to list them"),
            ));
        }
        Ok(Answer { body: body.into(), ..answer(&Reply::Commit(commit)) })
    }

    /// Stores a commit for a user, if the upstream Hub shows it to them. From then on, they may use the repository.
    async fn resolve_for(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
        visitor: &Visitor,
    ) -> Result<String, Refusal> {
        if let Some(commit) = self.uploaded(id, revision).await? {
            return Ok(commit);
        }
        let upstream = upstream.with_token(&visitor.token);
        match upstream.describe(id, revision).await {
            Ok((_, about)) => self.rules.check(id, &about, None)?,
            Err(refusal) => {
                // Other errors have other reasons, such as a token that has expired.
                if refusal.is_final() {
                    self.store.expel(id, visitor.uid).await?;
                }
                return Err(refusal);
            }
        }
        self.store.admit(id, visitor.uid).await?;
        self.store_commit(&upstream, id, revision, None).await
    }

    /// What the upstream Hub says about a repository, as far as the rules need it.
    async fn about(&self, upstream: &Upstream, id: &RepoId, commit: &str) -> Result<Value, Refusal> {
        if !self.rules.has_licenses() {
            return Ok(Value::Null);
        }
        let known = self.store.repo(id).tree(commit).await?.map(|tree| tree.about["info"].clone());
        match known.filter(|about| !about.is_null()) {
            Some(about) => Ok(about),
            None => Ok(upstream.describe(id, commit).await?.1),
        }
    }

    /// The commit of a revision if the repository was uploaded to this cluster. Another one of the same name elsewhere does not
    /// matter then.
    async fn uploaded(&self, id: &RepoId, revision: &str) -> Result<Option<String>, Refusal> {
        let Some(repo) = self.store.held(id).await? else { return Ok(None) };
        let wanted = repo.commit(revision).await?;
        let main = repo.commit("main").await?.filter(|main| wanted.as_ref() != Some(main));
        for commit in [wanted.clone(), main].into_iter().flatten() {
            if repo.tree(&commit).await?.is_some_and(|tree| tree.is_local()) {
                return wanted.map(Some).ok_or_else(|| Refusal::no_revision(id, revision));
            }
        }
        Ok(None)
    }

    async fn fetch(
        &self,
        upstream: &Arc<Upstream>,
        file: WantedFile,
        seen: Option<u32>,
        (offset, max): (u64, u32),
    ) -> Result<Answer> {
        let repo = file.check()?;
        let key = key(&repo, &file);
        let damages = self.damaged.lock().get(&key).map_or(0, |(times, _)| *times);
        if seen.is_some_and(|seen| seen != damages) {
            return Ok(answer(&Reply::Damaged));
        }
        if !self.fetches.lock().contains_key(&key) {
            let about = self.about(upstream, &repo, &file.commit).await;
            if let Err(refusal) = about.and_then(|about| self.rules.check(&repo, &about, Some(&file.path))) {
                return Ok(answer(&Reply::Refused(refusal.into())));
            }
        }
        let fetch = {
            let mut fetches = self.fetches.lock();
            match fetches.get(&key) {
                Some(fetch) => Arc::clone(fetch),
                None => {
                    if let Some(refusal) = self.refuse(&key, fetches.len(), &file) {
                        return Ok(answer(&Reply::Refused(refusal.into())));
                    }
                    let (me, name) = (self.me.clone(), key.clone());
                    let over = move |end: &Result<(), Trouble>| {
                        if let Some(me) = me.upgrade() {
                            me.ended(&name, end);
                        }
                    };
                    let source =
                        Source { upstream: Arc::clone(upstream), repo: repo.clone(), file: file.clone() };
                    let fetch = Arc::new(Fetch::start(self.store.clone(), source, over));
                    fetches.insert(key, Arc::clone(&fetch));
                    fetch
                }
            }
        };
        let (reply, body) = fetch.read(offset, max, damages).await?;
        let repo = self.store.repo(&repo);
        // The download may have begun for another commit with the same content.
        if matches!(reply, Reply::Stored) && !repo.has_file(&file.commit, &file.path).await? {
            link(&repo, &file).await?;
        }
        Ok(Answer { head: wire::encode(&reply).into(), body })
    }

    /// Why a download must not start.
    fn refuse(&self, key: &str, running: usize, file: &WantedFile) -> Option<Refusal> {
        if running >= within_descriptors(FETCHES_MAX, DESCRIPTORS_PER_FETCH) {
            return Some(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, BUSY));
        }
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, (_, last)| last.elapsed() < DAMAGE_AGE_MAX);
        let is_hopeless =
            damaged.get(key).is_some_and(|(times, last)| *times > 1 && last.elapsed() < DAMAGE_PAUSE);
        is_hopeless.then(|| {
            let message =
                format!("the upstream Hub sends damaged content for {}; try again later", file.path);
            Refusal::new(StatusCode::BAD_GATEWAY, message)
        })
    }

    fn ended(&self, key: &str, end: &Result<(), Trouble>) {
        let left = self.fetches.lock().remove(key).map_or(0, |fetch| fetch.left());
        let mut stalled = self.stalled.lock();
        stalled.retain(|other, (_, since)| other != key && since.elapsed() < STALLED_AGE_MAX);
        if matches!(end, Err(Trouble::Refused(refusal)) if refusal.is_full()) {
            stalled.insert(key.to_owned(), (left, Instant::now()));
        }
        drop(stalled);
        if let Err(Trouble::Damaged) = end {
            let mut damaged = self.damaged.lock();
            let (times, last) = damaged.entry(key.to_owned()).or_insert((0, Instant::now()));
            (*times, *last) = (*times + 1, Instant::now());
        }
    }
}

fn repo_id(directory: &str) -> Result<RepoId> {
    let repo = RepoId::from_directory(directory.as_bytes());
    repo.ok_or_else(|| Error::new(Kind::Protocol, "invalid name of a repository"))
}

fn found(commit: Result<String, Refusal>) -> Reply {
    commit.map_or_else(|refusal| Reply::Refused(refusal.into()), Reply::Commit)
}

fn answer(reply: &Reply) -> Answer {
    Answer { head: wire::encode(reply).into(), body: Bytes::new() }
}

#[async_trait]
impl Service for Gateway {
    async fn serve(&self, _from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let request = wire::decode(&head)?;
        let Some(upstream) = &self.upstream else { return Ok(answer(&Reply::Hello { gateway: false })) };
        let reply = match request {
            Request::Hello => Reply::Hello { gateway: true },
            Request::Resolve { repo, revision } => {
                found(self.resolve(upstream, repo_id(&repo)?, revision).await)
            }
            Request::ResolveFor { repo, revision, visitor } => {
                found(self.resolve_for(upstream, &repo_id(&repo)?, &revision, &visitor).await)
            }
            Request::Preview { repo, revision, token } => {
                let upstream =
                    token.map_or_else(|| upstream.as_ref().clone(), |token| upstream.with_token(&token));
                match self.preview(&upstream, &repo_id(&repo)?, &revision).await {
                    Ok(found) => return Ok(found),
                    Err(refusal) => Reply::Refused(refusal.into()),
                }
            }
            Request::FetchWith { token, file, damages, offset, max } => {
                let upstream = Arc::new(upstream.with_token(&token));
                return self.fetch(&upstream, file, damages, (offset, max)).await;
            }
            Request::Fetch { file, damages, offset, max } => {
                return self.fetch(upstream, file, damages, (offset, max)).await;
            }
        };
        Ok(answer(&reply))
    }
}
