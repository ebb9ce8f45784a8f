//! From the names in a request to a repository and a commit. A gateway finds out what is not in the cache,
//! and checks branches again after some time.

pub(super) mod admission;

use super::asker;
use super::recent::Recent;
use super::upstream::UpstreamHub;
use super::waiting::Waits;
use super::wanted::Wishes;
use futures::FutureExt;
use hfcache_base::access::{User, is_private};
use hfcache_base::meta::Timestamp;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::{ExistingRepo, is_only_rule};
use hfcache_cache::space::CacheSpace;
use hfcache_gateway::gateway::error::Cause;
use hfcache_gateway::gateway::retry::Retry;
use hfcache_gateway::gateway::updates::{Update, Updates};
use hfcache_gateway::gateway::{Lookup, OPTIONAL_WAIT};
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_layout::branch::{BY_NAME, HEADS, MAIN};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::tree::Tree;
use std::sync::Arc;

/// Most links for other spellings of names, counted together with the repositories.
const NAMES_MAX: u64 = 200_000;

pub(super) struct Revisions {
    pub(super) store: Store,
    pub(super) upstream: Arc<UpstreamHub>,
    pub(super) waits: Arc<Waits>,
    pub(super) wishes: Arc<Wishes>,
    pub(super) space: Option<Arc<CacheSpace>>,
    pub(super) access: Option<Arc<AccessControl>>,
    /// Whom the upstream Hub has let into repositories that are not public.
    pub(super) checked_in: Recent,
    pub(super) updates: Updates,
}

/// What a request has asked the upstream Hub about its name and revision so far.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Checked {
    Nothing,
    Confirmed,
    InVain,
}

/// Whether a name leads to a repository that is not only spelled differently.
pub(super) fn is_redirected(name: &RepoId, stored: &RepoId) -> bool {
    !name.name.eq_ignore_ascii_case(&stored.name)
}

impl Revisions {
    /// A repository that this user may read.
    pub(super) async fn repo(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
    ) -> Result<ExistingRepo, ApiError> {
        self.waits.begin(context, &id).run(|_| self.try_repo(context, &id).boxed()).await
    }

    async fn try_repo(&self, context: RequestContext<'_>, name: &RepoId) -> Result<ExistingRepo, ApiError> {
        let id = self.current_name(context, name, MAIN).await?;
        self.check_in(context, &id, MAIN).await?;
        if let Some(found) = self.existing_repo(context.user, &id).await? {
            return Ok(found);
        }
        self.resolve(context, &id, MAIN, false).await?;
        self.existing_repo(context.user, &id).await?.ok_or_else(|| ApiError::no_repo(&id))
    }

    async fn existing_repo(
        &self,
        user: Option<&User>,
        id: &RepoId,
    ) -> Result<Option<ExistingRepo>, ApiError> {
        Ok(self.store.as_user(user).existing(id).await?)
    }

    pub(super) async fn existing_revision(
        &self,
        user: Option<&User>,
        id: &RepoId,
        revision: &str,
    ) -> Result<Option<(ExistingRepo, String)>, ApiError> {
        let Some(repo) = self.existing_repo(user, id).await? else { return Ok(None) };
        Ok(repo.commit(revision).await?.map(|commit| (repo, commit)))
    }

    /// A repository, and the commit that a revision means.
    pub(super) async fn revision(
        &self,
        context: RequestContext<'_>,
        name: RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String), ApiError> {
        self.waits.begin(context, &name).run(|_| self.try_revision(context, &name, revision).boxed()).await
    }

    /// The default branch, for a client that has named no revision.
    pub(super) async fn unnamed_revision(
        &self,
        context: RequestContext<'_>,
        name: RepoId,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let wait = self.waits.begin(context, &name);
        wait.run(|wait| self.try_optional_main(context, &name, &mut wait.retry).boxed()).await
    }

    /// Libraries ask about the default branch while they load another revision, and go on without an answer. So
    /// a job only waits briefly for that if the cache has the repository.
    pub(super) async fn try_optional_main(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        retry: &mut Retry,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let found = self.try_revision(context, name, MAIN).await;
        if found.is_err() && matches!(self.existing_repo(context.user, name).await, Ok(Some(_))) {
            retry.shorten(OPTIONAL_WAIT);
        }
        found
    }

    /// Like [`Self::revision`], but does not wait for the end of a fault.
    pub(super) async fn try_revision(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String), ApiError> {
        self.try_checked(context, name, revision, Checked::Nothing).await
    }

    pub(super) async fn try_checked(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
        checked: Checked,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let (mut repo, mut commit) = self.find_revision(context, name, revision, checked).await?;
        if !self.protect(&repo, &commit).await? {
            // A commit that is stored again counts as used.
            (repo, commit) = Box::pin(self.find_revision(context, name, revision, checked)).await?;
        }
        self.count_revision(context, name, revision, &repo.id, &commit);
        if let Some(credentials) = context.credentials()
            && is_private(repo.dir())
        {
            self.upstream.loader.remember_token(&repo.id, credentials.uid, credentials.token);
        }
        Ok((repo, commit))
    }

    async fn find_revision(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
        checked: Checked,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let id = match checked {
            Checked::Nothing => self.current_name(context, name, revision).await?,
            Checked::Confirmed | Checked::InVain => self.store.stored_name(name).await?,
        };
        let (spelled, revision) = (revision, self.stored_revision(&id, revision).await?);
        self.check_in(context, &id, revision).await?;
        let is_mounted = Mounted::of(context.head).is_some();
        let again = async || {
            self.existing_revision(context.user, &id, revision)
                .await?
                .ok_or_else(|| ApiError::no_revision(&id, revision))
        };
        let mut is_confirmed = true;
        let (repo, commit) = match self.existing_revision(context.user, &id, revision).await? {
            None => {
                if let Err(error) = self.resolve(context, &id, revision, false).await {
                    // While the Hub cannot be asked, its name loads a folder that was imported under it.
                    let is_away = revision == MAIN && Cause::of_response(&error).is_cut_off();
                    let folder = self.existing_revision(context.user, &id, BY_NAME).await.ok().flatten();
                    let (repo, commit) = match folder {
                        Some(folder) if is_away => folder,
                        _ => return Err(error),
                    };
                    if is_mounted {
                        self.store
                            .files
                            .unless_outage(self.prepare_mount(&repo, name, spelled, &commit))
                            .await;
                    }
                    return Ok((repo, commit));
                }
                match self.existing_revision(context.user, &id, revision).await? {
                    Some(stored) => stored,
                    // An import has taken the name while the gateway followed a redirect of the Hub.
                    None => {
                        Box::pin(self.resolve(context, &id, revision, false)).await?;
                        again().await?
                    }
                }
            }
            Some(held) if checked == Checked::InVain => {
                is_confirmed = false;
                held
            }
            Some(held) => {
                let is_old = checked == Checked::Nothing
                    && self.is_old(held.0.branches().branch_time(revision).await?);
                // Better an older commit than none.
                let is_renewed = if is_mounted {
                    self.update(context, &held.0, revision, is_old).await?
                } else {
                    is_old && self.resolve(context, &id, revision, true).await.is_ok()
                };
                is_confirmed = is_renewed || !is_old;
                // An import may have given way to a repository of the Hub, which has then refused this user.
                let is_gone = is_old && !is_renewed && self.store.find(&id.directory()).await?.is_none();
                if is_gone {
                    Box::pin(self.resolve(context, &id, revision, false)).await?;
                }
                if is_renewed || is_gone { again().await? } else { held }
            }
        };
        if is_mounted {
            self.store.files.unless_outage(self.prepare_mount(&repo, name, spelled, &commit)).await;
            return Ok((repo, commit));
        }
        // These clients have caches of their own, and can get what the newer commit still lacks, unless the
        // upstream Hub is away, or has closed or deleted the repository since.
        match repo.branches().pending(revision).await? {
            Some((_, newer)) if is_confirmed && self.upstream.loader.is_hub_reachable().await => {
                Ok((repo, newer))
            }
            _ => Ok((repo, commit)),
        }
    }

    /// The name under which a revision is stored. Both spellings of the default branch share one file, so
    /// that they cannot differ. Any other short name may be a tag on the upstream Hub.
    pub(super) async fn stored_revision<'a>(
        &self,
        id: &RepoId,
        revision: &'a str,
    ) -> hfcache_base::Result<&'a str> {
        let is_default = revision.strip_prefix(HEADS) == Some(MAIN)
            && self.store.repo(id).read_ref(revision).await?.is_none();
        Ok(if is_default { MAIN } else { revision })
    }

    /// Lets a gateway store the commit of a revision. Records it if that is not possible.
    async fn resolve(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
        is_held: bool,
    ) -> Result<(), ApiError> {
        let error = match self.upstream.gateways().await {
            Some(gateways) => {
                let lookup = Lookup { is_optional: is_held, needs_list: false };
                match gateways.resolve(&asker(context), id, revision, lookup).await {
                    Ok(_) => {
                        self.note_admitted(context, id);
                        return Ok(());
                    }
                    Err(error) if error.cause.is_cut_off() => error.into(),
                    Err(error) => return Err(error.into()),
                }
            }
            None => self.missing(context.user, id, revision).await?.recorded(),
        };
        if !is_held {
            self.wishes.record_request(context, id, revision);
        }
        Err(error)
    }

    /// The upstream Hub has just answered the token of this request.
    pub(super) fn note_admitted(&self, context: RequestContext<'_>, id: &RepoId) {
        if let Some(user) = context.credentials() {
            self.checked_in.add(&id.directory(), user.uid);
        }
    }

    async fn missing(&self, user: Option<&User>, id: &RepoId, revision: &str) -> Result<ApiError, ApiError> {
        Ok(match self.existing_repo(user, id).await? {
            Some(repo) if !is_only_rule(repo.dir()) => ApiError::no_revision(id, revision),
            _ => ApiError::no_repo(id),
        })
    }

    /// What a revision would mean, if a gateway has to find that out. Changes nothing.
    pub(super) async fn preview(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(String, Arc<Tree>), ApiError> {
        let id = &self.store.stored_name(name).await?;
        let mut held = None;
        let mut is_unlisted = false;
        // The upstream Hub may admit somebody who has no access here yet.
        if let Ok(Some((repo, commit))) = self.existing_revision(context.user, id, revision).await {
            match repo.tree(&commit).await? {
                Some(tree) if tree.is_local() || repo.pins().await?.hold(revision) => {
                    return Ok((commit, tree));
                }
                Some(tree) => held = Some((commit, tree)),
                None => is_unlisted = true,
            }
        }
        let Some(gateways) = self.upstream.gateways().await else {
            return match held {
                Some(held) => Ok(held),
                None if is_unlisted => Err(ApiError::unlisted(id, true)),
                None => Err(self.missing(context.user, id, revision).await?),
            };
        };
        let asker = asker(context);
        let is_link = is_redirected(name, id);
        let mut found = gateways.preview(&asker, if is_link { name } else { id }, revision).await;
        // A pull would keep the link then.
        if is_link && found.as_ref().is_err_and(|error| error.cause.is_refusal()) {
            found = gateways.preview(&asker, id, revision).await;
        }
        found.map(|(commit, tree)| (commit, Arc::new(tree))).or_else(|error| held.ok_or(error.into()))
    }

    pub(super) fn is_old(&self, time: Option<Timestamp>) -> bool {
        let now = self.waits.clock.wall();
        time.is_some_and(|checked| now.0.saturating_sub(checked.0) > self.upstream.recheck.as_nanos() as i64)
    }

    /// Keeps a commit from being evicted. Returns `false` if that has just happened.
    async fn protect(&self, repo: &ExistingRepo, commit: &str) -> Result<bool, ApiError> {
        let Some(space) = &self.space else { return Ok(true) };
        Ok(space.uses.protect(&repo.id, commit).await?)
    }

    /// Clients write the commit to `refs/REVISION` unless it is there, however they have spelled the
    /// revision.
    async fn prepare_mount(&self, repo: &ExistingRepo, name: &RepoId, revision: &str, commit: &str) {
        let prepare = async {
            repo.make_locks_dir(name).await?;
            // Clients look for the name as they have spelled it.
            if *name != repo.id && self.store.dir("").await?.size < NAMES_MAX {
                self.store.repo(&repo.id).add_alias(name).await?;
            }
            let cluster = self.store.repo(&repo.id);
            let path = repo.id.ref_path(revision);
            if is_commit(revision) || cluster.io.stat(&path).await?.is_some() {
                return Ok(());
            }
            match revision.strip_prefix("refs/").and_then(|rest| rest.split_once('/')) {
                // As a link, it moves with the branch.
                Some((_, short)) => {
                    let target = format!("{}{short}", "../".repeat(revision.matches('/').count()));
                    cluster.io.symlink(&path, &target).await.map(drop)
                }
                None => cluster.branches().set_ref(revision, commit).await,
            }
        };
        // Nodes that may not change the cache do without. Most clients do not mind.
        if let Err(error) = prepare.await {
            tracing::debug!(%error, "prepare the cache for a client of the mount");
        }
    }

    /// Lets a gateway check a branch and fetch what its new commit lacks, and waits a little for that.
    /// Returns whether there was anything to do.
    async fn update(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        branch: &str,
        is_old: bool,
    ) -> Result<bool, ApiError> {
        if self.store.files.is_in_outage() || !is_old && repo.branches().pending(branch).await?.is_none() {
            return Ok(false);
        }
        let Some(gateways) = self.upstream.gateways().await else { return Ok(false) };
        let mut asker = asker(context);
        asker.requester.is_background = true;
        let update = Update {
            gateways: Arc::clone(gateways),
            repo: self.store.repo(&repo.id),
            branch: branch.to_owned(),
            is_old,
            asker,
            timeout: self.waits.timeout,
        };
        self.store.files.unless_outage(self.updates.wait_for(update)).await;
        Ok(true)
    }
}
