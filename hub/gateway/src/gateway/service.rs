//! What a node does for others, if it is a gateway.

mod answers;
mod batches;
mod card;
mod checks;
mod files;
mod queries;

use super::access::Access;
use super::batch::Batches;
use super::behind;
use super::commits::Commits;
use super::error::{Cause, DownloadError};
use super::fetch::{Download, Fetch};
use super::in_place::service::InPlaceService;
use super::interest::Interest;
use super::message::{HubRequester, Reply, Request, refusal};
use super::upstream::check::{Sample, UpstreamCheck};
use super::upstream::faults::UpstreamFault;
use super::upstream::repos::{Listing, too_many_files};
use super::upstream::{Upstream, UpstreamOptions};
use crate::http::credentials::{HubToken, TokenHash};
use crate::http::refusal::add_contact;
use answers::Topic;
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::limits::{BoundedMap, CALL_BODY_MAX};
use hfcache_base::seam::site_files::SiteFiles;
use hfcache_base::seam::{Answer, Clock, MonotonicTime, Service};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result, wire};
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::{Slots, Uid};
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::within_descriptors;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::entry::Rules;
use hfcache_layout::tree::tree_file;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Most downloads of large files at a time, and most of small ones.
const FETCHES_MAX: usize = 64;
/// Most downloads of files that nobody waits for yet.
const AHEAD_FETCHES_MAX: usize = 12;
/// Each needs about four. So all kinds together use less than a sixth.
const DESCRIPTORS_PER_FETCH: u64 = 80;
/// Most downloads in a reply.
const LISTED_MAX: usize = 500;
/// How long a call waits for the upstream Hub. Longer than it may be silent, and shorter than the deadline of
/// the call.
const CALL_WAIT: Duration = Duration::from_secs(25);
/// Most repositories in which to look for a file to try.
const SAMPLES_MAX: usize = 20;

/// The repository, the revision, and who asks how.
type ResolveKey = (RepoId, String, Listing, Option<(Uid, TokenHash)>);

/// A revision that is being looked up.
#[derive(Clone)]
struct Resolving {
    commit: Shared<BoxFuture<'static, Result<String, DownloadError>>>,
    interest: Interest,
    upstream: Upstream,
}

/// Handles the calls of [`super::GatewayClient`].
pub struct GatewayService {
    me: Weak<Self>,
    /// `None` if this node cannot download anything.
    upstream: Option<Upstream>,
    in_place: InPlaceService,
    rules: Arc<Rules>,
    /// The cluster itself owns what it downloads.
    store: Store,
    clock: Arc<dyn Clock>,
    accounts: Arc<dyn AccountNames>,
    commits: Commits,
    fetches: Mutex<HashMap<String, Arc<Fetch>>>,
    batches: Batches,
    large_slots: Slots,
    small_slots: Slots,
    ahead_slots: Slots,
    resolving: Mutex<HashMap<ResolveKey, Resolving>>,
    checks: Mutex<checks::Checks>,
    space: Arc<CacheSpace>,
    /// The snapshots whose card was asked for.
    cards: Mutex<BoundedMap<InodeId, (), { card::ASKED_MAX }>>,
    /// How often each blob was damaged, and when last.
    damaged: Mutex<HashMap<String, (u32, MonotonicTime)>>,
}

impl GatewayService {
    /// Creates the service. Without `upstream`, it only brings files from the directories of the site.
    pub fn new(
        upstream: Option<UpstreamOptions>,
        site_files: Arc<dyn SiteFiles>,
        cache: &ClusterCache,
        space: Arc<CacheSpace>,
        accounts: Arc<dyn AccountNames>,
    ) -> Result<Arc<Self>> {
        let store = cache.downloads.clone();
        let clock = Arc::clone(store.files.clock());
        let options = upstream.clone().unwrap_or_default();
        let rules = Arc::new(Rules::new(&options.rules)?);
        let upstream = upstream.map(|options| Upstream::new(&options, &clock)).transpose()?;
        let access = Access::new(store.clone(), Arc::clone(&accounts), options.recheck);
        let slots = |most| Slots::new(within_descriptors(most, DESCRIPTORS_PER_FETCH));
        Ok(Arc::new_cyclic(|me| Self {
            me: me.clone(),
            upstream,
            in_place: InPlaceService::new(
                site_files,
                store.clone(),
                Arc::clone(&space),
                Arc::clone(&accounts),
            ),
            batches: Batches::new(store.clone(), Arc::clone(&space), Arc::clone(&accounts)),
            commits: Commits::new(store.clone(), rules.clone(), access),
            rules,
            store,
            clock,
            accounts,
            fetches: Mutex::default(),
            large_slots: slots(FETCHES_MAX),
            small_slots: slots(FETCHES_MAX),
            ahead_slots: slots(AHEAD_FETCHES_MAX),
            resolving: Mutex::default(),
            checks: Mutex::default(),
            cards: Mutex::default(),
            space,
            damaged: Mutex::default(),
        }))
    }

    /// What this node is downloading.
    pub fn downloads(&self) -> Vec<Download> {
        self.fetches.lock().values().map(|fetch| fetch.download()).collect()
    }

    /// The last fault on the way to the upstream Hub, unless that has worked since.
    pub fn last_fault(&self) -> Option<UpstreamFault> {
        self.upstream.as_ref()?.last_fault()
    }

    /// Tries the way to the upstream Hub. Empty if this node is no gateway.
    pub fn try_out(&self) -> BoxFuture<'_, Result<Vec<UpstreamCheck>>> {
        Box::pin(async move {
            let Some(upstream) = &self.upstream else { return Ok(Vec::new()) };
            let sample = self.sample().await.ok().flatten().map_or_else(Sample::well_known, Ok)?;
            Ok(upstream.for_user(None, None).try_out(&sample).await)
        })
    }

    /// A large file that was downloaded before, because a mirror may have only some repositories.
    async fn sample(&self) -> Result<Option<Sample>> {
        for (id, _) in self.store.as_user(None).repos(None).await?.into_iter().take(SAMPLES_MAX) {
            let repo = self.store.repo(&id);
            let Some(commit) = repo.commit("main").await? else { continue };
            if repo.records().of(&commit).await?.is_download()
                && let Some(tree) = repo.tree(&commit).await?
                && let Some(file) = tree.files.iter().find(|file| file.is_large())
            {
                return Ok(Some(Sample { repo: id, revision: commit, path: file.path.clone() }));
            }
        }
        Ok(None)
    }

    /// Lists downloads for a user. Those of others count, too, because they may be shards of the same model.
    fn running(&self, uid: Uid) -> Answer {
        let mut running = self.in_place.running(uid);
        running.extend(self.fetches.lock().values().map(|fetch| fetch.running(uid)));
        running.retain(|one| one.is_own || one.done > 0);
        running.sort_by_key(|one| Reverse(one.done));
        running.truncate(LISTED_MAX);
        Answer { body: serde_json::json!(running).to_string().into(), ..answer(&Reply::Answered) }
    }

    /// Resolves a revision to a commit. If many ask at once, the upstream Hub is asked once, and for each
    /// user with their token.
    async fn resolve(
        &self,
        upstream: &Upstream,
        repo: &RepoId,
        revision: &str,
        listing: Listing,
    ) -> Result<String, DownloadError> {
        let who = upstream.user_token.as_ref().map(|token| (upstream.uid, token.hash()));
        let key = (repo.clone(), revision.to_owned(), listing, who);
        let start = || {
            let interest = Interest::new(&self.clock);
            let upstream = upstream.for_user(upstream.uid, upstream.user_token.clone());
            let task = tokio::spawn(Self::store_commit(
                self.me.clone(),
                upstream.clone(),
                key.clone(),
                interest.clone(),
            ));
            let commit = task.map(|done| done.unwrap_or_else(|_| Err(Error::from(Kind::Canceled).into())));
            Resolving { commit: commit.boxed().shared(), interest, upstream }
        };
        let Resolving { commit, interest, upstream } =
            self.resolving.lock().entry(key.clone()).or_insert_with(start).clone();
        let _waiting = interest.show();
        self.in_time(&upstream, &format!("the list of files of {repo}"), commit).await
    }

    async fn store_commit(
        me: Weak<Self>,
        upstream: Upstream,
        key: ResolveKey,
        interest: Interest,
    ) -> Result<String, DownloadError> {
        let me = me.upgrade().ok_or(Error::from(Kind::Canceled))?;
        let (repo, revision, listing, _) = &key;
        let resolved =
            interest.run(me.commits.store_commit(&upstream, repo, revision, *listing, &interest)).await;
        behind::checked(&me.store, &me.commits, repo, revision, &resolved).await;
        me.resolving.lock().remove(&key);
        resolved
    }

    /// Answers before the caller gives up.
    async fn in_time<T>(
        &self,
        upstream: &Upstream,
        what: &str,
        work: impl Future<Output = Result<T, DownloadError>>,
    ) -> Result<T, DownloadError> {
        self.clock.within(CALL_WAIT, work).await.unwrap_or_else(|| {
            Err(match upstream.stall() {
                Some(stall) if stall.cause == Cause::UpstreamDown => stall,
                Some(stall) => DownloadError::busy(stall.message),
                None => DownloadError::busy(format!("{} is still sending {what}", upstream.host())),
            })
        })
    }

    /// What the upstream Hub has, without storing anything.
    async fn preview(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<Answer, DownloadError> {
        let (commit, tree) = self.commits.preview(upstream, id, revision).await?;
        let body = tree_file(&tree);
        if body.len() > CALL_BODY_MAX {
            return Err(too_many_files(id));
        }
        Ok(Answer { body: body.into(), ..answer(&Reply::Commit(commit)) })
    }

    async fn answer(
        &self,
        hub: &Upstream,
        requester: HubRequester,
        request: Request,
    ) -> Result<Answer, DownloadError> {
        let uid = requester.uid;
        let with = |token: Option<HubToken>| hub.for_user(uid, token);
        let found = |commit| answer(&Reply::Commit(commit));
        let what = "its answer";
        match request {
            Request::Hello | Request::Downloads | Request::InPlace(_) => {
                Ok(answer(&Reply::Hello { gateway: true }))
            }
            Request::Unused1 | Request::Unused3 => Err(Error::new(Kind::Protocol, "unknown request").into()),
            Request::ResolveWith { repo, revision, token, needs_list } => {
                let listing = if needs_list { Listing::Complete } else { Listing::IfShort };
                self.resolve(&with(token), &repo_id(&repo)?, &revision, listing).await.map(found)
            }
            Request::Check { repo, revision } => {
                if !is_commit(&revision) {
                    return Err(Error::new(Kind::Protocol, "invalid name of a commit").into());
                }
                let upstream = &with(None);
                self.in_time(upstream, what, self.check(upstream, repo_id(&repo)?, revision)).await.map(found)
            }
            Request::Preview { repo, revision, token } => {
                let upstream = &with(token);
                self.in_time(upstream, what, self.preview(upstream, &repo_id(&repo)?, &revision)).await
            }
            Request::Range { token, file, offset, max } => {
                let upstream = &with(token);
                self.in_time(upstream, what, self.range(upstream, file, offset, max)).await
            }
            Request::PassOn { query, token } => {
                let json = Box::pin(self.pass_on(&with(token), what, &query)).await?;
                Ok(Answer { body: json.into(), ..answer(&Reply::Answered) })
            }
            Request::LogIn { step, form } => {
                let upstream = &with(None);
                let json = self.in_time(upstream, what, Box::pin(upstream.log_in(step, &form))).await?;
                Ok(Answer { body: json.to_string().into(), ..answer(&Reply::Answered) })
            }
            Request::FetchWith { token, file, damages, offset, max } => {
                self.fetch(with(Some(token)), requester, file, damages, offset, max).await
            }
            Request::FetchBatch { token, batch } => {
                Box::pin(self.fetch_batch(&with(token), &batch)).await.map(|()| answer(&Reply::Answered))
            }
            Request::FetchAhead { token, file } => {
                self.fetch(with(token).for_read_ahead(), requester, file, None, 0, 0).await
            }
            Request::Fetch { file, damages, offset, max } => {
                self.fetch(with(None), requester, file, damages, offset, max).await
            }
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
impl Service for GatewayService {
    async fn serve(&self, _from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        let request = wire::decode(&head)?;
        // A greeting has no body.
        let requester: HubRequester =
            if body.is_empty() { HubRequester::default() } else { wire::decode(&body)? };
        let uid = requester.uid;
        let answered = match (request, &self.upstream) {
            (Request::Downloads, _) => Ok(self.running(uid)),
            (Request::InPlace(request), _) => {
                let answered = Box::pin(self.in_place.answer(uid, request)).await;
                answered.map(|(reply, body)| Answer { body, ..answer(&reply) })
            }
            (_, None) => Ok(answer(&Reply::Hello { gateway: false })),
            (request, Some(upstream)) => {
                let topic = Topic::of(&request);
                let answered = self.answer(upstream, requester, request).await;
                self.record_answer(topic, answered.as_ref().err()).await;
                answered
            }
        };
        Ok(answered.unwrap_or_else(|mut error| {
            if error.cause.needs_contact() {
                add_contact(&mut error.message, self.rules.contact());
            }
            let (reply, body) = refusal(error);
            Answer { body, ..answer(&reply) }
        }))
    }
}
