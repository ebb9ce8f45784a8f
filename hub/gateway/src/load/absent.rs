//! Gets absent files for callers that name no commit and send no token: programs that open a path, pins and repairs.

use super::remembered::Remembered;
use super::{Consumer, FileLoader, LoadError};
use crate::gateway::Asker;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::HubRequester;
use crate::gateway::retry::{Retried, Retry, WAIT_BESIDE_WEIGHTS};
use crate::http::credentials::HubToken;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::{User, is_private};
use hfcache_base::meta::{Attr, Presence};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::budget::ClientId;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::io::CacheIndex;
use hfcache_cache::wanted::record::Wanted;
use hfcache_layout::mirror::{MirrorNote, split};
use hfcache_layout::paths::{BLOBS, SNAPSHOTS};
use hfcache_layout::repo_id::RepoId;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the token with which a user has asked for a repository also serves for its paths.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(86_400);
/// The time after a failure in which loaders open other files. They do not wait all over again.
pub(super) const FAILURE_WINDOW: Duration = Duration::from_secs(5);
/// How long a listing or a lookup waits for a long list. No signal ends that wait.
const LIST_WAIT: Duration = Duration::from_secs(120);
/// Most commits through which one blob is tried.
const PLACES_MAX: usize = 4;
/// Most commits whose lists are searched for a blob that has links.
const COMMITS_MAX: usize = 16;
pub(super) const CONCURRENT_FILES: usize = 8;

/// What this node remembers about its users. It is only in memory.
#[derive(Default)]
pub(super) struct Users {
    tokens: Remembered<(RepoId, u32), HubToken>,
    /// The path of the last file that has not come, and why.
    failures: Remembered<(RepoId, u32), (String, DownloadError)>,
    /// The same for the mirror, by the directory of the source.
    mirror_failures: Remembered<(String, u32), (InodeId, DownloadError)>,
}

/// Who wants an absent file.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) user: &'a User,
    /// The thread that opens it, or 0.
    pub(super) thread: u32,
    pub(super) retried: Retried,
}

impl LoadError {
    fn cause(self, path: &str) -> DownloadError {
        match self {
            Self::NoSuchFile => DownloadError::new(Cause::NoFile, format!("its commit has no {path}")),
            Self::Unknown | Self::NoSource(_) => {
                DownloadError::new(Cause::NoFile, format!("no gateway can download {path}"))
            }
            Self::NotStored(error) | Self::Unanswered(error) => error,
            Self::Forbidden(reason) => reason.into(),
            Self::Cluster(error) => error.into(),
        }
    }
}

/// [`Kind::NotFound`] means that no source has the file. A program that opens it gets [`unreadable`] instead.
const fn kind_of(cause: Cause) -> Kind {
    match cause {
        Cause::CacheFull => Kind::NoSpace,
        Cause::UnknownToken | Cause::Forbidden | Cause::Gated | Cause::SiteRule => Kind::AccessDenied,
        Cause::NoRepo | Cause::NoRevision | Cause::NoFile | Cause::CommitRemoved => Kind::NotFound,
        _ => Kind::Io,
    }
}

/// The error for a file that has a name, but cannot get its bytes. A loader would take a file that does not exist
/// for an optional one, and go on without it.
pub(super) fn unreadable(error: Error) -> Error {
    if error.kind() == Kind::NotFound { Error::new(Kind::Io, error.to_string()) } else { error }
}

fn directory_of(note: &MirrorNote) -> String {
    split(&note.source).map_or("", |(dir, _)| dir).to_owned()
}

/// Sorts commits by how likely it is that a job means them.
async fn likeliest_last(repo: &ExistingRepo, commits: BTreeSet<String>) -> Result<Vec<String>> {
    let refs = repo.refs().await?;
    let mut ranked = Vec::new();
    for commit in commits {
        let is_absent = repo.io.presence(&repo.id.snapshot_path(&commit)).await? != Presence::Present;
        let has_ref = refs.iter().any(|(_, at)| *at == commit);
        ranked.push((!is_absent, has_ref, repo.records().last_use(&commit).await?, commit));
    }
    ranked.sort_unstable();
    Ok(ranked.into_iter().map(|(.., commit)| commit).collect())
}

/// The commits and paths that lead to a place in a repository, the likeliest first. The first one nearly always does, so
/// the list of a commit is only read when its turn comes.
pub(super) struct FilesAt<'a> {
    repo: &'a ExistingRepo,
    place: &'a str,
    /// The likeliest is the last.
    commits: Vec<String>,
    found: usize,
}

impl FilesAt<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<(String, String)>> {
        while self.found < PLACES_MAX
            && let Some(commit) = self.commits.pop()
        {
            if let Some(path) = self.path_in(&commit).await? {
                self.found += 1;
                return Ok(Some((commit, path)));
            }
        }
        Ok(None)
    }

    pub(super) async fn all(mut self) -> Result<Vec<(String, String)>> {
        let mut all = Vec::new();
        while let Some(file) = self.next().await? {
            all.push(file);
        }
        Ok(all)
    }

    async fn path_in(&self, commit: &str) -> Result<Option<String>> {
        let etag = match self.place.splitn(3, '/').collect::<Vec<_>>()[..] {
            [BLOBS, etag] => etag,
            [SNAPSHOTS, _, path] => return Ok(Some(path.to_owned())),
            _ => return Ok(None),
        };
        Ok(match self.repo.tree(commit).await? {
            Some(tree) => tree.with_blob(etag).next().map(|file| file.path.clone()),
            None => {
                let mut entries = self.repo.snapshot(commit).await?.into_iter();
                entries.find(|entry| entry.etag.as_deref() == Some(etag)).map(|entry| entry.path)
            }
        })
    }
}

impl FileLoader {
    /// A client that finds the path of a file asks no further, so its token has to last until it opens that.
    pub fn remember_token(&self, id: &RepoId, uid: u32, token: HubToken) {
        self.users.tokens.put((id.clone(), uid), self.store.files.clock().now(), token);
    }

    pub(super) fn note_failure(&self, id: &RepoId, uid: u32, path: &str, error: DownloadError) {
        self.users.failures.put((id.clone(), uid), self.store.files.clock().now(), (path.to_owned(), error));
    }

    pub(super) fn last_failure(&self, id: &RepoId, uid: u32, age_max: Duration) -> Option<DownloadError> {
        self.last_failed_file(id, uid, age_max).map(|(_, error)| error)
    }

    pub(super) fn last_failed_file(
        &self,
        id: &RepoId,
        uid: u32,
        age_max: Duration,
    ) -> Option<(String, DownloadError)> {
        self.users.failures.get(&(id.clone(), uid), self.store.files.clock().now(), age_max)
    }

    pub(super) const fn job<'a>(&self, user: &'a User, thread: u32) -> Requester<'a> {
        Requester { user, thread, retried: Retried::Job(self.timeout) }
    }

    /// Waits until a file has its bytes. [`Kind::Stale`] means that its path leads to another inode by now.
    pub(super) async fn get_inode(&self, requester: Requester<'_>, file: InodeId) -> Result<()> {
        let absent =
            async || Ok::<_, Error>(Some(self.store.files.attr(file).await?.attr).filter(Attr::is_absent));
        let Some(attr) = absent().await? else { return Ok(()) };
        match self.store.place_of(&attr).await? {
            Some((id, place)) => self.get_place(requester, &id, &place).await?,
            None => Box::pin(self.get_mirrored(requester, file)).await?,
        }
        if absent().await?.is_some() { Err(Kind::Stale.into()) } else { Ok(()) }
    }

    /// The last file of the mirror that a user has not got from the directory of this note, and why.
    pub(super) fn last_mirror_failure(
        &self,
        note: &MirrorNote,
        uid: u32,
        age_max: Duration,
    ) -> Option<(InodeId, DownloadError)> {
        self.users.mirror_failures.get(&(directory_of(note), uid), self.store.files.clock().now(), age_max)
    }

    /// Has a storage node bring a file of the mirror, and waits out faults.
    async fn get_mirrored(&self, requester: Requester<'_>, file: InodeId) -> Result<()> {
        Box::pin(self.await_mirrored_batch(requester.user, file)).await?;
        let entry = self.store.mirror().entry(file).await?;
        if !entry.is_absent {
            return Ok(());
        }
        let note = entry.note.ok_or(Kind::Stale)?;
        let (client, uid) = (self.client.as_ref().ok_or(Kind::Io)?, requester.user.uid);
        let clock = self.store.files.clock();
        let last = self.last_mirror_failure(&note, uid, FAILURE_WINDOW);
        let has_waited = last.is_some_and(|(_, error)| error.cause.is_transient());
        let mut retry =
            Retry::new(clock, if has_waited { Retried::Job(Duration::ZERO) } else { requester.retried });
        let error = loop {
            let Err(error) = client.bring(HubRequester::of(Some(requester.user)), file, &mut retry).await
            else {
                return self.store.files.catch_up().await;
            };
            if let Err(error) = retry.after(error).await {
                break error;
            }
        };
        self.users.mirror_failures.put((directory_of(&note), uid), clock.now(), (file, error.clone()));
        // A loader would take a file that does not exist for an optional one.
        Err(Error::new(if error.cause == Cause::CacheFull { Kind::NoSpace } else { Kind::Io }, error.message))
    }

    /// Waits until the file at a place in a repository has its bytes. It tries each commit that leads there.
    pub(super) async fn get_place(&self, requester: Requester<'_>, id: &RepoId, place: &str) -> Result<()> {
        let repo = self.store.as_user(Some(requester.user)).existing(id).await?.ok_or(Kind::Stale)?;
        let mut result = Err(Kind::NotFound.into());
        let mut files = self.files_at(&repo, place).await?;
        while let Some((commit, path)) = files.next().await? {
            let get = async {
                // Pins and repairs have no thread, and load nothing.
                if requester.thread != 0 {
                    Box::pin(self.get_settings(requester, &repo, &commit, &path)).await?;
                }
                self.get_path(requester, &repo, &commit, &path).await
            };
            match get.await {
                Err(error) if error.kind() == Kind::NotFound => result = Err(unreadable(error)),
                got => return got,
            }
        }
        result
    }

    /// Waits until these files have their bytes.
    pub async fn get_inodes(&self, user: &User, files: Vec<InodeId>) -> Result<()> {
        let get = |file| self.get_inode(self.job(user, 0), file);
        stream::iter(files).map(get).buffer_unordered(CONCURRENT_FILES).try_collect().await
    }

    pub(super) async fn files_at<'a>(&self, repo: &'a ExistingRepo, place: &'a str) -> Result<FilesAt<'a>> {
        let commits = match place.splitn(3, '/').collect::<Vec<_>>()[..] {
            [BLOBS, etag] => self.commits_for(repo, etag).await?,
            [SNAPSHOTS, commit, _] => vec![commit.to_owned()],
            _ => Vec::new(),
        };
        Ok(FilesAt { repo, place, commits, found: 0 })
    }

    /// The commits that may have a blob, the likeliest last.
    async fn commits_for(&self, repo: &ExistingRepo, etag: &str) -> Result<Vec<String>> {
        // The index only knows the commits that have a link to it.
        let mut commits = repo.commits().await?;
        if commits.len() > COMMITS_MAX
            && let Some(users) = self.store.blob_users(&repo.id, &[etag.to_owned()]).await?.remove(etag)
            && !users.commits.is_empty()
        {
            commits = users.commits;
        }
        if commits.len() > 1 {
            likeliest_last(repo, commits).await
        } else {
            Ok(commits.into_iter().collect())
        }
    }

    /// Like [`FileLoader::get`], with the tokens that the user is known to have. It waits out faults, and records
    /// what it cannot get.
    pub(super) async fn get_path(
        &self,
        requester: Requester<'_>,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<()> {
        let (id, uid) = (&repo.id, requester.user.uid);
        let clock = self.store.files.clock();
        let has_waited =
            self.last_failure(id, uid, FAILURE_WINDOW).is_some_and(|error| error.cause.is_transient());
        let mut retry =
            Retry::new(clock, if has_waited { Retried::Job(Duration::ZERO) } else { requester.retried });
        let mut tokens = self.tokens(requester, repo).await;
        let mut asker = Asker { requester: HubRequester::of(Some(requester.user)), token: tokens.pop() };
        let budget = self.budgets.of(ClientId::User(uid));
        let error = loop {
            let attempt = Box::pin(self.try_path(repo, commit, path, &asker, &mut retry));
            let Err(error) = budget.run(attempt).await else { return Ok(()) };
            let error = error.cause(path);
            if error.cause.is_transient() && repo.is_beside_weights(commit, path).await? {
                retry.shorten(WAIT_BESIDE_WEIGHTS);
            }
            if error.cause.is_refusal() && !tokens.is_empty() {
                asker.token = tokens.pop();
            } else if let Err(error) = retry.after(error).await {
                break error;
            }
        };
        self.note_failure(id, uid, path, error.clone());
        // No import would help against a rule or a withdrawal.
        if error.cause != Cause::SiteRule && if_found(repo.commit(commit).await)?.flatten().is_some() {
            self.want(uid, id, commit, path);
        }
        Err(Error::new(kind_of(error.cause), error.message))
    }

    async fn try_path(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
        retry: &mut Retry,
    ) -> Result<(), LoadError> {
        if let Some(space) = &self.space {
            space.uses.protect(&repo.id, commit).await?;
        }
        if repo.commit(commit).await?.is_none() {
            return Err(LoadError::NoSuchFile);
        }
        self.get(repo, commit, path, asker, Consumer::Program, retry).await.map(drop)
    }

    /// Has a gateway store the list of a commit, with the best token that the user is known to have.
    pub(super) async fn get_list(
        &self,
        requester: Requester<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<()> {
        let unknown = |kind| Error::new(kind, format!("the cache has no list of the files of {}", repo.id));
        if !self.is_hub_reachable().await {
            return Err(unknown(Kind::Io));
        }
        let token = self.tokens(requester, repo).await.pop();
        let asker = Asker { requester: HubRequester::of(Some(requester.user)), token };
        let got = self
            .store
            .files
            .clock()
            .within(LIST_WAIT, Box::pin(self.complete_tree(&asker, repo, commit)))
            .await;
        match got.ok_or_else(|| unknown(Kind::Io))?? {
            Ok(_) => Ok(()),
            Err(Some(error)) if error.cause == Cause::TooManyFiles => Err(unknown(Kind::TooLarge)),
            Err(_) => Err(unknown(Kind::Io)),
        }
    }

    /// The tokens to try, the best last. What everybody may read needs none.
    pub(super) async fn tokens(&self, requester: Requester<'_>, repo: &ExistingRepo) -> Vec<HubToken> {
        if !is_private(repo.dir()) {
            return Vec::new();
        }
        let files = &self.store.files;
        let own =
            files.memory.open.programs.token_of(requester.thread).await.and_then(|text| HubToken::new(&text));
        let sent =
            self.users.tokens.get(&(repo.id.clone(), requester.user.uid), files.clock().now(), TOKEN_AGE_MAX);
        let mut tokens: Vec<HubToken> = own.into_iter().chain(sent).collect();
        tokens.dedup();
        tokens
    }

    /// Notes a missing file for `hfcache wanted`.
    pub(super) fn want(&self, uid: u32, id: &RepoId, commit: &str, path: &str) {
        let wanted = Wanted { revision: commit.to_owned(), path: Some(path.to_owned()), ..Wanted::default() };
        self.wanted.note(uid, id, wanted);
    }
}
