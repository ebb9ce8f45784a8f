//! Lets the readers of a download follow the upstream Hub. What the site itself can download is for everybody.
//! Anything else is closed, and only open to the users whom the Hub lets in.

use super::error::{Cause, DownloadError};
use super::upstream::Upstream;
use super::upstream::repos::{Description, is_restricted, named_in};
use crate::accounts::AccountNames;
use crate::cache::cluster::readers::AdmitError;
use crate::cache::cluster::store::Store;
use crate::cache::repo::Repo;
use crate::layout::origin::Origin;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::RepoId;
use crate::rules::readers::Readers;
use hfcache_base::access::is_private;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MonotonicTime;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

const REMEMBERED_MAX: usize = 10_000;
/// For questions to the Hub during which others wait for a lock.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(20);

/// For whom something is downloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Everybody,
    /// And the others whom the Hub lets in.
    User(u32),
}

/// What the Hub has said about a repository, and when. Whoever asks it again holds the lock meanwhile.
type Remembered = Arc<tokio::sync::Mutex<Option<(MonotonicTime, Value)>>>;

pub(super) struct Access {
    store: Store,
    accounts: Arc<dyn AccountNames>,
    recheck: Duration,
    remembered: Mutex<HashMap<RepoId, Remembered>>,
}

/// What access and the rules of the site depend on.
fn essence(about: &Value) -> Value {
    json!({ "id": about["id"], "tags": about["tags"], "gated": about["gated"], "private": about["private"] })
}

impl Access {
    pub(super) fn new(store: Store, accounts: Arc<dyn AccountNames>, recheck: Duration) -> Self {
        Self { store, accounts, recheck, remembered: Mutex::default() }
    }

    fn remembered(&self, id: &RepoId) -> Remembered {
        let mut all = self.remembered.lock();
        if all.len() >= REMEMBERED_MAX {
            all.clear();
        }
        Arc::clone(all.entry(id.clone()).or_default())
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
            && (self.is_private(&named).await? || self.store.repo(&named).commits().await?.is_empty())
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

    /// The directory of a repository whose readers the Hub chooses.
    async fn closed(&self, id: &RepoId) -> Result<Option<Attr>, DownloadError> {
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(None) };
        Ok(matches!(self.store.readers(&dir).await?, Readers::Upstream(_)).then_some(dir))
    }

    /// Opens or closes a repository as its description says, and lets the asking user in or shuts them out.
    /// Fails unless they may download it.
    pub(super) async fn follow(
        &self,
        store: &Store,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
    ) -> Result<Audience, DownloadError> {
        if let Ok(mut last) = self.remembered(id).try_lock() {
            *last = Some((upstream.clock.now(), essence(&described.about)));
        }
        let refusal = match upstream.as_site().check_gate(id, described).await {
            Ok(()) => return self.open(upstream, id, described).await.map(|()| Audience::Everybody),
            // Nobody should wait for a limit that others have used up.
            Err(error) if error.cause.is_refusal() || error.cause == Cause::RateLimited => error,
            Err(error) => return Err(error),
        };
        let has_closed = refusal.cause.is_hidden() && self.close(id, &described.about).await?;
        let audience = self.let_in(store, upstream, id, described, refusal).await;
        // Only now, so that the asking user keeps their pins.
        if has_closed {
            let _lock = self.store.repo(id).lock(RepoLock::Commit).await?;
            self.store.unpin_outsiders(id, &self.accounts).await?;
        }
        audience
    }

    /// For a repository that the Hub has refused to the site.
    async fn let_in(
        &self,
        store: &Store,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
        refusal: DownloadError,
    ) -> Result<Audience, DownloadError> {
        let Some((uid, user)) = upstream.uid.zip(upstream.as_user()) else { return Err(refusal) };
        if let Err(error) = user.check_gate(id, described).await {
            return Err(self.refused(id, uid, error).await?);
        }
        match store.admit(id, uid).await {
            Err(AdmitError::WasPublic(_)) if refusal.cause == Cause::RateLimited => Err(refusal),
            admitted => Ok(admitted.map(|()| Audience::User(uid))?),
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
        if !may_be_lost || !matches!(self.closed(id).await, Ok(Some(_))) {
            return error;
        }
        // The error may be that for the site.
        let checked = match user.check_access(id).await {
            Err(unknown) if unknown.cause == Cause::NoRoute => user.describe(id, "main").await.map(drop),
            checked => checked,
        };
        match checked {
            Err(own) if own.cause.is_final() => self.refused(id, uid, own).await.unwrap_or_else(|e| e),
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
        if error.cause.is_final() && self.closed(id).await?.is_some() {
            self.store.revoke(id, uid, &self.accounts).await?;
        }
        Ok(error)
    }

    /// Closes what was downloaded while it was public. Whatever somebody has imported or opened on purpose
    /// stays as it is. Returns whether it has closed anything.
    async fn close(&self, id: &RepoId, about: &Value) -> Result<bool, DownloadError> {
        let repo = self.store.repo(id);
        if self.public_download(&repo).await?.is_none() {
            return Ok(false);
        }
        let _lock = repo.lock(RepoLock::Commit).await?;
        let Some(dir) = self.public_download(&repo).await? else { return Ok(false) };
        self.store.set_readers(&dir, &Readers::Upstream(BTreeSet::new())).await?;
        tracing::info!(target: "hfcache_audit", repo = %id, "closed, because the upstream Hub has restricted it");
        record_restriction(&repo, about).await.map(|()| true)
    }

    async fn public_download(&self, repo: &Repo) -> Result<Option<Attr>, DownloadError> {
        let Some(dir) = self.store.find(&repo.id.directory()).await?.filter(|dir| !is_private(dir)) else {
            return Ok(None);
        };
        let commits = repo.commits().await?;
        for commit in &commits {
            if !repo.origin(commit).await?.is_some_and(|origin| origin.is_download())
                || repo.tree(commit).await?.is_some_and(|tree| is_restricted(&tree.about["info"]))
            {
                return Ok(None);
            }
        }
        Ok((!commits.is_empty()).then_some(dir))
    }

    /// Opens a repository that the site can download now. If it has a commit that the Hub does not
    /// offer, it stays closed, and this fails for those who cannot read it.
    async fn open(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        described: &Description,
    ) -> Result<(), DownloadError> {
        if self.closed(id).await?.is_none() {
            return Ok(());
        }
        let repo = self.store.repo(id);
        let _lock = repo.lock(RepoLock::Commit).await?;
        let Some(dir) = self.closed(id).await? else { return Ok(()) };
        let is_admitted = |readers: Readers| {
            upstream.uid.is_some_and(|uid| {
                uid == 0 || matches!(readers, Readers::Upstream(users) if users.contains(&uid))
            })
        };
        let checked =
            upstream.clock.within(QUESTION_TIMEOUT, require_published(upstream, &repo, described)).await;
        match checked.unwrap_or_else(|| Err(DownloadError::busy(format!("{} is slow", upstream.host())))) {
            Err(_) if is_admitted(self.store.readers(&dir).await?) => return Ok(()),
            checked => checked?,
        }
        // These first, so that an interrupted change is repeated.
        record_restriction(&repo, &described.about).await?;
        for commit in repo.commits().await? {
            if let Some(origin) = repo.origin(&commit).await?.filter(Origin::is_private_download) {
                repo.io.put(&id.origin_path(&commit), &Origin { uid: None, ..origin }.to_json()).await?;
            }
        }
        self.store.charge_pins(id, &self.accounts).await?;
        self.store.set_readers(&dir, &Readers::Everybody).await?;
        tracing::info!(target: "hfcache_audit", repo = %id, "opened, because the upstream Hub has published it");
        Ok(())
    }
}

/// Fails unless everybody may read all that the cache has of a closed repository. Owners often squash the
/// history of a private or gated one before they publish it.
async fn require_published(
    upstream: &Upstream,
    repo: &Repo,
    described: &Description,
) -> Result<(), DownloadError> {
    let id = &repo.id;
    // The description may be older than what was stored before the lock was free.
    let now = upstream.describe(id, &described.commit).await?;
    upstream.as_site().check_gate(id, &now).await?;
    for commit in repo.commits().await? {
        let is_download = repo.origin(&commit).await?.is_some_and(|origin| origin.is_download());
        if is_download && commit == now.commit {
            continue;
        }
        let is_published = (is_download || repo.has_hub_list(&commit).await?)
            && match upstream.describe(id, &commit).await {
                Err(error) if error.cause == Cause::NoRevision => false,
                found => found?.commit == commit,
            };
        if !is_published {
            let message = format!(
                "{id} is public on the Hub now, but stays closed in this cluster, because it has a commit that the \
                 Hub does not offer. An administrator can remove that with `hfcache rm {id}@{commit}`"
            );
            return Err(DownloadError::new(Cause::Forbidden, message));
        }
    }
    Ok(())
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
            repo.put_tree(&commit, &tree).await?;
        }
    }
    Ok(())
}
