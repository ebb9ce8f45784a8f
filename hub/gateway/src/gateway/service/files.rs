//! Answers calls for the content of files, and keeps track of their downloads.

use super::answers::Topic;
use super::{GatewayService, answer};
use crate::gateway::download::{FetchError, link};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::fetch::supplier::Supplier;
use crate::gateway::fetch::{Fetch, key};
use crate::gateway::message::{HubRequester, Reply, WantedFile};
use crate::gateway::pieces::Source;
use crate::gateway::upstream::Upstream;
use crate::gateway::upstream::repos::Listing;
use crate::gateway::{behind, passing};
use bytes::Bytes;
use hfcache_base::seam::Answer;
use hfcache_base::{Backoff, Error, Kind, wire};
use hfcache_layout::paths::RepoLock;
use std::sync::Arc;
use std::time::Duration;

const SMALL_FILE_MAX: u64 = 16 << 20;
/// Most downloads including those that wait for their turn. One user gets at most half of what the others
/// leave.
const QUEUED_MAX: usize = 10_000;
/// A download that has just ended here keeps its lock for a moment.
const UNLOCK_WAIT: Duration = Duration::from_secs(2);
/// How many downloads that others have started may fail before one call gives up.
const JOINS_MAX: usize = 4;
/// Largest range to pass on in one call.
const RANGE_MAX: u32 = 4 << 20;
/// How long to wait before a file that was damaged twice is downloaded again.
const DAMAGE_PAUSE: Duration = Duration::from_secs(600);
/// How long to remember damaged files. Longer than any download.
const DAMAGE_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// What a call wants of a download.
#[derive(Clone, Copy)]
struct Wish {
    offset: u64,
    max: u32,
    damages: u32,
}

impl GatewayService {
    pub(super) async fn range(
        &self,
        upstream: &Upstream,
        file: WantedFile,
        offset: u64,
        max: u32,
    ) -> Result<Answer, DownloadError> {
        let repo = file.check()?;
        let range = offset..offset.saturating_add(max.min(RANGE_MAX).into()).min(file.size);
        self.commits.check_rules(upstream, &repo, &file).await?;
        if max == 0 {
            return Ok(answer(&Reply::Arrived { done: 0, damages: 0 }));
        }
        if range.is_empty() {
            return Err(Error::new(Kind::Protocol, "the range is outside of the file").into());
        }
        if offset == 0 && max == passing::PIECE && range.end < file.size {
            // A stream begins, whose client gets bytes before their hash is known.
            upstream.require_budget()?;
            self.store.unchecked().mark_passed(&repo, upstream.uid).await?;
        }
        // Only the asking user gets these bytes, so their token may always go along.
        let source = Source { upstream: Arc::new(upstream.clone()), repo, file, is_background: false };
        let body = source.read(range).await?;
        source.count(&self.store, body.len() as u64);
        Ok(Answer { body, ..answer(&Reply::Arrived { done: 0, damages: 0 }) })
    }

    pub(super) async fn fetch(
        &self,
        upstream: Upstream,
        requester: HubRequester,
        file: WantedFile,
        seen: Option<u32>,
        offset: u64,
        max: u32,
    ) -> Result<Answer, DownloadError> {
        let repo = self.store.repo(&file.check()?);
        let is_awaited = upstream.window.is_awaited();
        let damages = self.damaged.lock().get(&key(&repo.id, &file)).map_or(0, |(times, _)| *times);
        if seen.is_some_and(|seen| seen != damages) {
            return Ok(answer(&Reply::Damaged));
        }
        if !self.batches.is_over(&key(&repo.id, &file)).await {
            return Ok(answer(&Reply::Arrived { done: 0, damages }));
        }
        let wish = Wish { offset, max, damages };
        let is_background = requester.is_background;
        let upstream = Arc::new(upstream);
        let source = Source {
            upstream: Arc::clone(&upstream),
            repo: repo.id.clone(),
            file: file.clone(),
            is_background,
        };
        if self.is_downloaded_elsewhere(&source).await {
            let message = format!("another gateway is downloading {}", file.path);
            return Err(DownloadError::new(Cause::GatewayDown, message));
        }
        self.in_time(&upstream, &file.path, self.commits.confirm(&upstream, &repo.id, &file)).await?;
        let read = match self.read(&source, wish).await {
            Err(gone) if gone.cause == Cause::NoRevision => match self.in_newer_commit(&source).await? {
                Some(same) => {
                    // The caller gets the bytes, but its commit is gone.
                    self.record_answer(Topic::of_file(&file), Some(&gone)).await;
                    self.read(&Source { file: same, ..source }, wish).await
                }
                None => Err(gone),
            },
            read => read,
        };
        if let Err(error) = &read
            && is_awaited
        {
            behind::refused(&repo, &file, error).await;
        }
        let (reply, body) = read?;
        // The download may have begun for another commit with the same content.
        if matches!(reply, Reply::Stored) && !repo.has_file(&file.commit, &file.path).await? {
            link(&repo, &file).await?;
        }
        if matches!(reply, Reply::Stored) && is_awaited {
            self.fetch_card(&upstream, repo.id, file.commit);
        }
        Ok(Answer { head: wire::encode(&reply).into(), body })
    }

    /// Waits for the download of a file. One that another user has started has their token, rate limit and
    /// quota. So if it fails, this user's own takes its place.
    async fn read(&self, source: &Source, wish: Wish) -> Result<(Reply, Bytes), DownloadError> {
        let Wish { offset, max, damages } = wish;
        let upstream = &source.upstream;
        for _ in 0..JOINS_MAX {
            let (fetch, is_own) = self.in_time(upstream, &source.file.path, self.join(source)).await?;
            if !upstream.window.is_awaited() {
                return fetch.watch(damages).await;
            }
            match fetch.read(upstream.uid, offset, max, damages).await {
                Err(error) if !is_own && !error.cause.is_cut_off() => {}
                Ok(read @ (Reply::Arrived { .. }, _)) if max == 0 => {
                    return fetch
                        .source
                        .upstream
                        .stall()
                        .map_or(Ok(read), |stall| Err(DownloadError::busy(stall.message)));
                }
                read => return read,
            }
        }
        Err(DownloadError::busy(format!("the downloads of {} by other users keep failing", source.file.path)))
    }

    /// Looks for a file's content in newer commits. After a squash, the Hub no longer has a commit to which a
    /// branch leads here, so this checks those branches at once.
    async fn in_newer_commit(&self, source: &Source) -> Result<Option<WantedFile>, DownloadError> {
        let Source { upstream, repo: id, file, .. } = source;
        let repo = self.store.repo(id);
        let mut branches = vec!["main".to_owned()];
        for (name, commit) in repo.refs().await? {
            branches.extend((commit == file.commit && name != "main").then_some(name));
        }
        for branch in branches.iter().rev() {
            let resolved = async {
                if repo.read_ref(branch).await?.is_some() {
                    return self.resolve(upstream, id, branch, Listing::IfShort).await;
                }
                // A job that has named the commit itself must not bring a branch into the cache.
                self.resolve(upstream, id, &upstream.describe(id, branch).await?.commit, Listing::IfShort)
                    .await
            };
            let commit = match resolved.await {
                Err(error) if !error.cause.is_transient() => continue,
                commit => commit?,
            };
            let same = match repo.tree(&commit).await? {
                Some(tree) => tree.with_blob(file.etag()).next().cloned(),
                None => {
                    upstream.file(id, &commit, &file.path).await.ok().filter(|new| new.etag() == file.etag())
                }
            };
            if let Some(same) = same
                && commit != file.commit
            {
                return Ok(Some(WantedFile::new(id, &commit, &same)));
            }
        }
        Ok(None)
    }

    /// Whether another gateway is downloading the file. Then the caller must ask there, because only that
    /// gateway knows the progress.
    async fn is_downloaded_elsewhere(&self, Source { repo, file, .. }: &Source) -> bool {
        let is_here = || {
            let fetches = self.fetches.lock();
            fetches.contains_key(&key(repo, file))
                || fetches.values().any(|fetch| fetch.source.file.etag() == file.etag())
        };
        let lock = repo.lock_path(RepoLock::Download(file.etag()));
        let mut backoff = Backoff::new(self.clock.as_ref(), UNLOCK_WAIT);
        while !is_here() && self.store.repo(repo).io.is_locked(&lock).await {
            if !backoff.wait().await {
                return true;
            }
        }
        false
    }

    /// The download of a file, and whether it runs as this user would have started it. Starts one if there is
    /// none.
    pub(super) async fn join(&self, source: &Source) -> Result<(Arc<Fetch>, bool), DownloadError> {
        let Source { upstream, repo, file, .. } = source;
        let running = self.fetches.lock().get(&key(repo, file)).cloned();
        let (fetch, is_new) = match running {
            Some(fetch) => (fetch, false),
            None => {
                self.commits.check_rules(upstream, repo, file).await?;
                let mut upstream = upstream.as_ref().clone();
                if self.store.repo(repo).blob(file.etag()).await?.is_none() {
                    upstream = self.commits.access.for_files(&upstream, repo, &file.commit).await?;
                    upstream.require_budget()?;
                }
                // A batch may have begun meanwhile.
                while !self.batches.is_over(&key(repo, file)).await {}
                self.start(Source { upstream: Arc::new(upstream), ..source.clone() })?
            }
        };
        if upstream.window.is_awaited() {
            fetch.add_user(upstream.uid);
        }
        let first = &fetch.source;
        let is_same = (first.upstream.uid, first.upstream.sent_token, first.is_background, &first.file)
            == (upstream.uid, upstream.sent_token, source.is_background, file);
        let is_own = is_new || is_same;
        Ok((fetch, is_own))
    }

    /// Returns whether it is new: another call may have started one meanwhile.
    fn start(&self, source: Source) -> Result<(Arc<Fetch>, bool), DownloadError> {
        let Source { upstream, repo, file, .. } = &source;
        let key = key(repo, file);
        let mut fetches = self.fetches.lock();
        if let Some(fetch) = fetches.get(&key) {
            return Ok((Arc::clone(fetch), false));
        }
        // A batch claims its files before it looks at `fetches`, so one of the two sees the other.
        if self.batches.claims.holder(&key).is_some() {
            return Err(DownloadError::busy(format!("a batch is bringing {}", file.path)));
        }
        if fetches.len() + fetches.values().filter(|fetch| fetch.has_user(upstream.uid)).count() >= QUEUED_MAX
        {
            return Err(DownloadError::busy("too many downloads at a time"));
        }
        self.refuse_damaged(&key, file)?;
        let mut ahead = None;
        if !upstream.window.is_awaited() {
            let slot = self.ahead_slots.try_acquire(upstream.uid);
            ahead = Some(slot.ok_or_else(|| DownloadError::busy("too many files are read ahead"))?);
        }
        let slots = if file.size <= SMALL_FILE_MAX { &self.small_slots } else { &self.large_slots };
        let me = self.me.clone();
        let name = key.clone();
        let over = move |end: &Result<(), FetchError>| {
            if let Some(me) = me.upgrade() {
                me.ended(&name, end);
            }
        };
        let space = Arc::clone(&self.space);
        let accounts = Arc::clone(&self.accounts);
        let fetch =
            Arc::new(Fetch::start(self.store.clone(), space, accounts, source, slots.clone(), ahead, over));
        fetches.insert(key, Arc::clone(&fetch));
        Ok((fetch, true))
    }

    fn refuse_damaged(&self, key: &str, file: &WantedFile) -> Result<(), DownloadError> {
        let now = self.clock.now();
        let mut damaged = self.damaged.lock();
        damaged.retain(|_, (_, last)| now.since(*last) < DAMAGE_AGE_MAX);
        if damaged.get(key).is_some_and(|(times, last)| *times > 1 && now.since(*last) < DAMAGE_PAUSE) {
            let message =
                format!("the upstream Hub sends damaged content for {}; try again later", file.path);
            return Err(DownloadError::new(Cause::WrongResponse, message));
        }
        Ok(())
    }

    fn ended(&self, key: &str, end: &Result<(), FetchError>) {
        if let Err(FetchError::Damaged) = end {
            let mut damaged = self.damaged.lock();
            let (times, last) = damaged.entry(key.to_owned()).or_default();
            *times += 1;
            *last = self.clock.now();
        }
        self.fetches.lock().remove(key);
    }
}
