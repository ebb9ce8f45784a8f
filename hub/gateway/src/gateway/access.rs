//! Lets the readers of a download follow the upstream Hub. What the site itself can download is for everybody.
//! Anything else is closed, and only open to the users whom the Hub lets in.

use super::error::{Cause, DownloadError};
use super::upstream::Upstream;
use super::upstream::repos::{Description, named_in};
use futures::future::try_join_all;
use hfcache_base::access::is_private;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MonotonicTime;
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::cache::cluster::admission::AdmitError;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::origin::{NameStanding, Origin};
use hfcache_layout::paths::RepoLock;
use hfcache_layout::record::{CommitRecord, is_restricted};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::readers::Readers;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const REMEMBERED_MAX: usize = 10_000;
const CONCURRENT_QUESTIONS: usize = 8;
/// How often new commits may arrive while the Hub is asked about the others.
const ROUNDS_MAX: usize = 4;
/// The time limit for questions to the Hub during which others wait for a lock.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(20);

/// For whom something is downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipient {
    Everybody,
    /// One user, and the others whom the Hub lets in.
    User(u32),
}

/// What the Hub has said about a repository, and when. Whoever asks it again holds the lock meanwhile.
type Remembered = Arc<tokio::sync::Mutex<Option<(MonotonicTime, Value)>>>;

pub(super) struct Access {
    store: Store,
    pub(super) accounts: Arc<dyn AccountNames>,
    recheck: Duration,
    remembered: Mutex<BoundedMap<RepoId, Remembered, REMEMBERED_MAX>>,
}

/// What access and the rules of the site depend on.
fn essence(about: &Value) -> Value {
    let card = &about["cardData"];
    let card =
        card.is_object().then(|| json!({ "license": card["license"], "license_name": card["license_name"] }));
    json!({ "id": about["id"], "tags": about["tags"], "cardData": card, "gated": about["gated"], "private": about["private"] })
}

impl Access {
    pub(super) fn new(store: Store, accounts: Arc<dyn AccountNames>, recheck: Duration) -> Self {
        Self { store, accounts, recheck, remembered: Mutex::default() }
    }

    fn remembered(&self, id: &RepoId) -> Remembered {
        Arc::clone(self.remembered.lock().entry(id.clone()).or_default())
    }

    /// A mirror may show a repository to one user only, and not call it private. So before something becomes
    /// public here, the site asks for it, too. If the site gets no answer, the description is believed.
    pub(super) async fn describe(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<Description, DownloadError> {
        let mut described = upstream.describe(id, revision).await?;
        let named = named_in(id, &described.about);
        if upstream.user_token.is_some()
            && !is_restricted(&described.about)
            && (self.is_private(&named).await? || !self.store.repo(&named).has_commits().await?)
            && upstream
                .as_site()
                .describe(&named, &described.commit)
                .await
                .is_err_and(|error| error.cause.is_hidden())
        {
            described.about["private"] = true.into();
        }
        Ok(described)
    }

    /// What the Hub has said about a repository within `hub.recheck`. Otherwise it is asked, and its readers
    /// follow the answer.
    pub(super) async fn recent(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        commit: &str,
    ) -> Result<Value, DownloadError> {
        let remembered = self.remembered(id);
        let mut last = remembered.lock().await;
        if let Some((_, about)) =
            last.as_ref().filter(|(at, _)| upstream.clock.now().since(*at) < self.recheck)
        {
            return Ok(about.clone());
        }
        let described = self.describe(upstream, id, commit).await?;
        *last = Some((upstream.clock.now(), essence(&described.about)));
        self.follow(&self.store, upstream, id, &described).await?;
        Ok(essence(&described.about))
    }

    /// The Hub as it may be asked for the files of a repository. What everybody may read here must not depend
    /// on the rights of one user, so their token only goes along while the Hub says that it is public.
    pub(super) async fn for_files(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        commit: &str,
    ) -> Result<Upstream, DownloadError> {
        if upstream.user_token.is_none() || self.is_private(id).await? {
            return Ok(upstream.clone());
        }
        match upstream.clock.within(QUESTION_TIMEOUT, self.recent(upstream, id, commit)).await {
            Some(Ok(about)) if !is_restricted(&about) => return Ok(upstream.clone()),
            Some(Err(error)) if error.cause == Cause::NoRevision => return Err(error),
            _ => {}
        }
        Ok(if self.is_private(id).await? { upstream.clone() } else { upstream.as_site() })
    }

    pub(super) async fn is_private(&self, id: &RepoId) -> Result<bool, DownloadError> {
        Ok(self.store.find(&id.directory()).await?.is_some_and(|dir| is_private(&dir)))
    }

    /// Opens or closes a repository as its description says, and lets the asking user in or shuts them out.
    /// Fails unless they may download it.
    pub(super) async fn follow(
        &self,
        store: &Store,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
    ) -> Result<Recipient, DownloadError> {
        if let Ok(mut last) = self.remembered(id).try_lock() {
            *last = Some((upstream.clock.now(), essence(&described.about)));
        }
        let refusal = match upstream.as_site().check_gate(id, described).await {
            Ok(()) => return self.open(upstream, id, described).await.map(|()| Recipient::Everybody),
            // Nobody should wait for a limit that others have used up.
            Err(error) if error.cause.is_refusal() || error.cause == Cause::RateLimited => error,
            Err(error) => return Err(error),
        };
        if refusal.cause.is_hidden() {
            self.close(id, &described.about).await?;
        }
        self.let_in(store, upstream, id, described, refusal).await
    }

    /// Decides whether a user gets a repository that the Hub has refused to the site.
    async fn let_in(
        &self,
        store: &Store,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
        refusal: DownloadError,
    ) -> Result<Recipient, DownloadError> {
        let Some((uid, user)) = upstream.uid.zip(upstream.as_user()) else { return Err(refusal) };
        if let Err(error) = user.check_gate(id, described).await {
            return Err(self.refused(id, uid, error).await?);
        }
        let lock = self.require_offered(&user, id, described, Some(uid)).await?;
        match store.admission(&lock, id).admit(uid, described.about["private"] == true).await {
            Err(AdmitError::WasPublic(_)) if refusal.cause == Cause::RateLimited => Err(refusal),
            admitted => Ok(admitted.map(|()| Recipient::User(uid))?),
        }
    }

    /// What to tell a user to whom the Hub has not described a revision. They may have lost their access.
    pub(super) async fn undescribed(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        error: DownloadError,
    ) -> DownloadError {
        let Some((uid, user)) = upstream.uid.zip(upstream.as_user()) else { return error };
        let may_be_lost = error.cause.is_final() || error.cause == Cause::NoRevision;
        if !may_be_lost {
            return error;
        }
        let Ok(Some((_, users))) = self.store.admitted(id).await else { return error };
        // The error may be that for the site.
        let checked = match user.check_access(id).await {
            Err(unknown) if unknown.cause == Cause::NoRoute => user.describe(id, "main").await.map(drop),
            checked => checked,
        };
        match checked {
            Err(own) if own.cause.is_final() => self.refused(id, uid, own).await.unwrap_or_else(|e| e),
            // A reader whose token has expired keeps what they have, whatever the Hub tells the site.
            Err(own) if error.cause.is_final() && (uid == 0 || users.contains(&uid)) => own,
            _ => error,
        }
    }

    /// A user loses their access here if the Hub knows them and says no. A token that has expired, or has too
    /// few rights, says nothing about them.
    async fn refused(
        &self,
        id: &RepoId,
        uid: u32,
        error: DownloadError,
    ) -> Result<DownloadError, DownloadError> {
        let Some((_, users)) = self.store.admitted(id).await? else { return Ok(error) };
        if error.cause != Cause::NoRepo && !(error.cause.is_final() && users.contains(&uid)) {
            return Ok(error);
        }
        let lock = self.store.repo(id).lock_to_remove().await?;
        if self.store.admission(&lock, id).refuse(uid, error.cause == Cause::NoRepo).await? {
            return Ok(error);
        }
        let message = format!("the Hub no longer has {id}; you can only load what `hfcache ls {id}` shows");
        // Whoever has just got it back tries again.
        Ok(DownloadError::new(if users.contains(&uid) { Cause::NoRevision } else { Cause::Busy }, message))
    }

    /// Closes what was downloaded while it was public. Whatever somebody has opened on purpose, or imported
    /// without the Hub, stays as it is.
    async fn close(&self, id: &RepoId, about: &Value) -> Result<(), DownloadError> {
        let repo = self.store.repo(id);
        if self.public_download(&repo).await?.is_none() {
            return Ok(());
        }
        let _lock = repo.lock(RepoLock::Commit).await?;
        let Some(dir) = self.public_download(&repo).await? else { return Ok(()) };
        self.store.permissions().set_readers(&dir, &Readers::Upstream(BTreeSet::new())).await?;
        tracing::info!(target: "hfcache_audit", repo = %id, "restricted, because the upstream Hub has made it private or gated");
        match record_restriction(&repo, about).await {
            // Its directory decides who reads it, and whoever the Hub lets in needs no space for that.
            Err(error) if error.cause == Cause::CacheFull => Ok(()),
            recorded => recorded,
        }
    }

    async fn public_download(&self, repo: &Repo) -> Result<Option<Attr>, DownloadError> {
        let Some(dir) = self.store.find(&repo.id.directory()).await?.filter(|dir| !is_private(dir)) else {
            return Ok(None);
        };
        // This also stores who could read each commit, before that changes.
        let records = repo.records().all().await?;
        let is_public = |record: &CommitRecord| {
            let follows = record.origin.as_ref().is_some_and(|origin| origin.standing() == NameStanding::Hub);
            (record.is_download() || follows) && record.list.as_ref().is_none_or(|list| !list.is_restricted)
        };
        Ok((!records.is_empty() && records.values().all(is_public)).then_some(dir))
    }

    /// Opens a repository that the site can download now. If it has a commit that was never meant for
    /// everybody, it stays closed, and this fails for those who cannot read it.
    async fn open(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
    ) -> Result<(), DownloadError> {
        let Some((_, users)) = self.store.admitted(id).await? else { return Ok(()) };
        let checked = async {
            let lock = self.require_offered(upstream, id, described, None).await?;
            // The Hub may have closed it again while this waited for the lock.
            let again = async {
                let now = self.describe(upstream, id, &described.commit).await?;
                upstream.as_site().check_gate(id, &now).await
            };
            let again = upstream.clock.within(QUESTION_TIMEOUT, again).await;
            again
                .unwrap_or_else(|| Err(DownloadError::busy(format!("{} is slow", upstream.host()))))
                .map(|()| lock)
        };
        let _lock = match checked.await {
            Err(_) if upstream.uid.is_some_and(|uid| uid == 0 || users.contains(&uid)) => return Ok(()),
            lock => lock?,
        };
        let Some((dir, _)) = self.store.admitted(id).await? else { return Ok(()) };
        // These first, so that an interrupted change is repeated.
        let repo = self.store.repo(id);
        record_restriction(&repo, &described.about).await?;
        for (commit, record) in repo.records().all().await? {
            if let Some(origin) = record.origin.filter(Origin::is_private_download) {
                repo.records().replace_origin(&commit, &Origin { uid: None, ..origin }).await?;
            }
        }
        self.store.billing().charge_pins(id, &self.accounts).await?;
        self.store.permissions().set_readers(&dir, &Readers::Everybody).await?;
        tracing::info!(target: "hfcache_audit", repo = %id, "opened, because the upstream Hub has published it");
        Ok(())
    }

    /// Fails unless a user, or with `None` everybody, may see all that the cache has of a closed repository.
    /// Owners often squash its history before they let more people in. Each answer widens the audience of its
    /// commit, so an interrupted check of a long history continues. Returns the lock for commits.
    async fn require_offered(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
        user: Option<u32>,
    ) -> Result<Locked, DownloadError> {
        let repo = self.store.repo(id);
        // A commit without an origin has no place for its audience.
        let mut offered = BTreeSet::new();
        for _ in 0..ROUNDS_MAX {
            let lock = repo.lock(RepoLock::Commit).await?;
            let admitted = self.store.admitted(id).await?;
            if admitted.is_none_or(|(_, users)| user.is_some_and(|uid| uid == 0 || users.contains(&uid))) {
                return Ok(lock);
            }
            let mut unseen: Vec<_> = repo.records().all().await?.into_iter().collect();
            // A gate is no secret: whoever passes it now would have got the earlier commits, too.
            unseen.retain(|(commit, record)| {
                !(record.intake.audience.includes(user)
                    || offered.contains(commit)
                    || record.is_public_download())
            });
            if unseen.is_empty() {
                return Ok(lock);
            }
            drop(lock);
            // The oldest are the likeliest to be gone.
            unseen.sort_by_key(|(_, record)| record.time());
            for some in unseen.chunks(CONCURRENT_QUESTIONS) {
                let ask = |(commit, record)| self.is_offered(upstream, id, described, commit, record, user);
                let answers = try_join_all(
                    some.iter().map(|(commit, record)| (commit, record)).map(ask).collect::<Vec<_>>(),
                )
                .await?;
                if let Some(((commit, _), _)) = some.iter().zip(answers).find(|(_, is_offered)| !is_offered) {
                    return Err(withheld(id, commit, user));
                }
                let _lock = repo.lock(RepoLock::Commit).await?;
                for (commit, _) in some {
                    repo.records().widen(commit, user).await?;
                    offered.insert(commit.clone());
                }
            }
        }
        Err(DownloadError::busy(format!("{id} was changed meanwhile; try again")))
    }

    async fn is_offered(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
        commit: &String,
        record: &CommitRecord,
        user: Option<u32>,
    ) -> Result<bool, DownloadError> {
        // Only its list shows that somebody's copy has no other files than the Hub's commit.
        if record.is_upload() || user.is_none() && !record.is_download() && !record.has_hub_list() {
            return Ok(false);
        }
        if user.is_some() && *commit == described.commit {
            return Ok(true);
        }
        let found = match self.describe(upstream, id, commit).await {
            Err(error) if error.cause == Cause::NoRevision => return Ok(false),
            found => found?,
        };
        if user.is_none() {
            upstream.as_site().check_gate(id, &found).await?;
        }
        Ok(found.commit == *commit)
    }
}

fn withheld(id: &RepoId, commit: &str, user: Option<u32>) -> DownloadError {
    let state = match user {
        None => "is public on the Hub now, but stays private in this cluster",
        Some(_) => "is not available to you in this cluster",
    };
    let message = format!(
        "{id} {state}, because it has a commit that the Hub does not offer. An administrator can remove that with \
         `hfcache rm {id}@{commit}`"
    );
    DownloadError::new(Cause::Forbidden, message)
}

/// Brings the stored descriptions up to date.
async fn record_restriction(repo: &Repo, about: &Value) -> Result<(), DownloadError> {
    for commit in repo.commits().await? {
        let Some(stored) = repo.tree(&commit).await?.filter(|tree| tree.about["info"].is_object()) else {
            continue;
        };
        if is_restricted(&stored.about["info"]) != is_restricted(about) {
            let mut tree = stored.as_ref().clone();
            for key in ["gated", "private"] {
                tree.about["info"][key] = about.get(key).cloned().unwrap_or(false.into());
            }
            repo.writer().put_tree(&commit, &tree).await?;
            repo.records().make(&commit).await?;
        }
    }
    Ok(())
}
