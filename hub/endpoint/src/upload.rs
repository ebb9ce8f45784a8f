//! Uploads: everything with which clients of the Hub change repositories. Content is stored first, under a
//! hash that was verified. A commit only refers to stored content.

pub(crate) mod attributes;
pub(crate) mod body;
pub(crate) mod commit;
mod copy;
mod first_commit;
mod hub_names;
pub(crate) mod lfs;
pub(crate) mod operations;
mod refs;
mod repos;
mod rewrite;
pub(crate) mod route;
mod settings;
pub(crate) mod upkeep;
mod xet;
mod xorbs;

pub(crate) use route::Route;

use body::Sent;
use first_commit::FirstCommit;
use hfcache_base::access::User;
use hfcache_base::meta::{Timestamp, Usage};
use hfcache_base::{Error, Kind};
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::access::programs::AccessControl;
use hfcache_cache::accounts::{self, AccountNames};
use hfcache_cache::cache::add::{Addition, NewCommit};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::cache::policy::CachePolicy;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::task_failed;
use hfcache_cache::usage::record::Use;
use hfcache_gateway::gateway::GatewayClient;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::{ApiError, GATED};
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{ApiResult, json_response};
use hfcache_gateway::managed::rights;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::RepoLock;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::Tree;
use hub_names::{WAY_TO_THE_HUB, tell_where};
use hyper::StatusCode;
use hyper::http::request::Parts;
use route::Part;
use serde_json::Value;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// What a refusal calls content whose path the client has not told.
const UNNAMED_FILE: &str = "one of these files";
/// A reservation counts the space of all disks together, so single disks can still be full until the next eviction.
const EVICTION_WAIT: Duration = Duration::from_secs(60);

/// A request to change something.
pub(crate) struct Push<'a> {
    accounts: &'a Arc<dyn AccountNames>,
    space: Option<&'a Arc<CacheSpace>>,
    access: Option<&'a Arc<AccessControl>>,
    gateways: Option<&'a GatewayClient>,
    user: Option<&'a User>,
    head: &'a Parts,
    policy: CachePolicy,
    /// Makes the changes, as [`CachePolicy::writer`].
    store: Store,
}

impl<'a> Push<'a> {
    pub(crate) async fn new(
        store: &Store,
        accounts: &'a Arc<dyn AccountNames>,
        space: Option<&'a Arc<CacheSpace>>,
        access: Option<&'a Arc<AccessControl>>,
        gateways: Option<&'a GatewayClient>,
        context: RequestContext<'a>,
    ) -> Result<Self, ApiError> {
        let RequestContext { user, head } = context;
        let policy = store.policy().await?;
        let store = store.as_user(policy.writer(user));
        Ok(Self { accounts, space, access, gateways, user, head, policy, store: store.for_one_task() })
    }

    pub(crate) async fn answer(mut self, route: Route, sent: &mut Sent<'_>) -> ApiResult {
        // Clients do not repeat these requests after status 507, as they do those of Xet.
        let is_sent_once = matches!(route, Route::Commit { .. } | Route::Content { part: Part::File(_), .. });
        if is_sent_once && self.policy.reserves_space() {
            self.store.eviction_wait = EVICTION_WAIT;
        }
        let is_from_xet = matches!(route, Route::Content { part: Part::Xorb(_) | Part::Shard, .. });
        let answered = self.act(route, sent).await;
        if answered.is_err() {
            sent.skip().await;
        }
        let answered = answered.map_err(|error| match error.code {
            Some(GATED) => {
                ApiError::new(error.status, "you have no permission to change this in the shared cache")
            }
            _ => error,
        });
        if is_from_xet { answered.map_err(ApiError::in_status_line) } else { answered }
    }

    async fn act(&self, route: Route, sent: &mut Sent<'_>) -> ApiResult {
        let answer = match route {
            Route::CreateRepo => return self.create_repo(&sent.json().await?).await,
            Route::DeleteRepo => self.delete_repo(&sent.json().await?).await?,
            Route::MoveRepo => self.move_repo(&sent.json().await?).await?,
            Route::Settings { repo } => self.change_settings(&repo, &sent.json().await?).await?,
            Route::AskAccess { repo } => self.ask_access(&repo).await?,
            Route::DecideAccess { repo } => self.decide_access(&repo, &sent.json().await?).await?,
            Route::AccessRequests { repo, status } => self.access_requests(&repo, status).await?,
            Route::LfsFiles { repo } => self.lfs_files(&repo).await?,
            Route::DeleteLfsFiles { repo } => self.delete_lfs_files(&repo, sent.json().await?).await?,
            Route::OpenPullRequest { repo } => self.open_pull_request(&repo, &sent.json().await?).await?,
            Route::Discuss => return Err(refs::no_discussions()),
            Route::MayWrite { repo } => self.writable(&repo).await.map(|_| json!({}))?,
            Route::Preupload { repo, branch } => {
                let asked = sent.json_within(&commit::PREUPLOAD).await?;
                return self.explain(&repo, self.preupload(&repo, &branch, &asked).await).await;
            }
            Route::Commit { repo, branch } => {
                let takes_over = self.follows_hub(&repo, &branch).await;
                let answer = self.explain(&repo, self.commit(&repo, &branch, sent).await).await?;
                self.note_output(&repo, false);
                let mut response = json_response(StatusCode::OK, &answer);
                tell_where(&mut response, &repo, takes_over);
                return Ok(response);
            }
            Route::Duplicate { repo } => self.duplicate(&repo, &sent.json().await?).await?,
            Route::Squash { repo, branch } => self.squash(&repo, &branch, &sent.json().await?).await?,
            Route::CreateBranch { repo, name } => {
                self.create_branch(&repo, &name, &sent.json().await?).await?
            }
            Route::DeleteBranch { repo, name } => self.delete_branch(&repo, &name).await?,
            Route::CreateTag { repo, revision } => {
                self.create_tag(&repo, &revision, &sent.json().await?).await?
            }
            Route::DeleteTag { repo, name } => self.delete_tag(&repo, &name).await?,
            Route::LfsBatch { repo } => self.lfs_batch(&repo, &sent.json().await?).await?,
            Route::XetToken { repo } => return self.xet_token(&repo).await,
            Route::Content { pass, part } => self.receive(&pass, &part, sent).await?,
        };
        Ok(json_response(StatusCode::OK, &answer))
    }

    /// A repository that this user may read.
    async fn existing(&self, id: &RepoId) -> Result<ExistingRepo, ApiError> {
        let name = self.store.as_root().stored_name(id).await?;
        // The Hub's words. Clients add the name and what to do.
        let missing = || ApiError { message: "Repository not found".into(), ..ApiError::no_repo(id) };
        self.store.as_user(self.user).existing(&name).await?.ok_or_else(missing)
    }

    fn uid(&self) -> u32 {
        self.user.map_or(hfcache_base::access::NOBODY, |user| user.uid)
    }

    /// Records a change, see [`audit::changed`].
    fn note(&self, repo: &RepoId, what: &'static str, name: Option<&str>) {
        audit::changed(RequestContext { user: self.user, head: self.head }, repo, what, name);
    }

    /// Tells the record of use and the job's lock file that the job writes to a repository.
    fn note_output(&self, repo: &RepoId, awaits_commit: bool) {
        let Some(access) = self.access else { return };
        let Connection { process, client, .. } = Connection::of(self.head);
        access.count_request(self.uid(), (process, client), repo, vec![Use::Uploads]);
        if let Some(lock) = Mounted::of(self.head).and_then(Mounted::lock) {
            access.outputs.note(lock, repo, awaits_commit);
        }
    }

    /// A repository that this user may change.
    async fn writable(&self, id: &RepoId) -> Result<ExistingRepo, ApiError> {
        let repo = self.existing(id).await?;
        self.authorize(&repo.id).await?;
        self.store.require_write(repo.dir()).await?;
        Ok(repo)
    }

    /// Checks that the user may change a repository. In a shared directory, only permissions count.
    async fn authorize(&self, id: &RepoId) -> Result<(), ApiError> {
        let Some(settings) = &self.policy.settings() else { return Ok(()) };
        let explain = |error: Error| match error.kind() {
            kind @ Kind::NotPermitted => {
                Error::new(kind, format!("{error}. This is the cache of the cluster; {WAY_TO_THE_HUB}"))
            }
            _ => error,
        };
        rights::authorize(settings, self.accounts, self.user, id).await.map_err(explain)?;
        Ok(self.store.access_policy().await?.require_open(id, &Value::Null)?)
    }

    /// Fails if the rules of the cluster keep a name from getting content.
    async fn access_policy(&self, id: &RepoId) -> Result<AccessPolicy, ApiError> {
        let access_policy = self.store.access_policy().await?;
        access_policy.check_name(id)?;
        Ok(access_policy)
    }

    /// Stores the blobs of a repository, so that they count for this user.
    async fn paying(&self, id: &RepoId) -> Store {
        let Some(settings) = &self.policy.settings() else { return self.store.clone() };
        let Some(user) = self.user else { return self.store.clone() };
        self.store.paid_by(rights::payer(settings, self.accounts, user, id).await)
    }

    /// Refuses new content that cannot be stored, before it is sent.
    async fn admit(&self, id: &RepoId, bytes: u64) -> Result<(), ApiError> {
        match self.paying(id).await.billing().require_quota(id, Usage::of_bytes(bytes)).await {
            // The client has created it with a request of its own, which a later one must not undo.
            Err(error) if error.kind() == Kind::NotPermitted && self.is_empty(id).await? => {
                let reason = format!("{error}. The repository stays empty; `hfcache rm {id}` removes it");
                return Err(Error::new(error.kind(), reason).into());
            }
            checked => checked?,
        }
        let Some(space) = self.space else { return Ok(()) };
        space.announce_upload(self.uid(), id, bytes).await.map_err(ApiError::of_space)
    }

    /// Whether a repository only has the commit that every new one gets.
    async fn is_empty(&self, id: &RepoId) -> Result<bool, ApiError> {
        let commits = self.store.repo(id).commits().await?;
        Ok(FirstCommit::new(id, None, &[]).is_ok_and(|first| commits.iter().eq([&first.commit])))
    }

    /// Makes space for what was admitted.
    async fn reserve(&self, id: &RepoId) -> Result<(), ApiError> {
        let Some(space) = self.space else { return Ok(()) };
        space.reserve_upload(self.uid(), id).await.map_err(ApiError::of_space)
    }

    /// The time, rounded to the millisecond as clients get it.
    fn now(&self) -> Timestamp {
        Timestamp(self.store.now().0 / 1_000_000 * 1_000_000)
    }

    async fn user_name(&self) -> String {
        accounts::name(self.accounts, self.user, self.policy.has_namespaces()).await
    }

    /// Waits until nobody else changes the commits and branches of this repository, on any node.
    async fn lock(&self, repo: &ExistingRepo) -> Result<Locked, ApiError> {
        Ok(self.store.repo(&repo.id).lock(RepoLock::Commit).await?)
    }

    async fn require_free(&self, repo: &ExistingRepo, branch: &str) -> Result<(), ApiError> {
        if repo.pins().await?.hold(branch) {
            let message = format!("a pin holds {branch} of {0} at its commit; see `hfcache ls {0}`", repo.id);
            return Err(ApiError::new(StatusCode::CONFLICT, message));
        }
        Ok(())
    }

    fn addition(&self, branch: &str, commit: &str, tree: Tree) -> Addition {
        Addition {
            continues: false,
            shares_data: false,
            stamps: Default::default(),
            aliases: Vec::new(),
            commits: vec![NewCommit::complete(commit, tree)],
            refs: vec![(branch.to_owned(), commit.to_owned())],
            keeps_refs: false,
            origin: Origin::new(CommitSource::Upload, self.user.map(|user| user.uid), self.now()),
            claims: Default::default(),
        }
    }

    /// Stores a commit and moves a branch to it. That goes on if the client goes away, so that whoever gets
    /// the lock next finds the result.
    async fn add(
        &self,
        lock: Locked,
        id: &RepoId,
        branch: &str,
        commit: &str,
        tree: Tree,
    ) -> Result<(), ApiError> {
        let addition = self.addition(branch, commit, tree);
        let repo = self.store.repo(id);
        let added = tokio::spawn(async move { repo.writer().add(&lock, &addition).await });
        Ok(added.await.map_err(task_failed)?.map(drop)?)
    }
}
