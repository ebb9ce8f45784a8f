//! Creates, moves and removes repositories.

use super::Push;
use super::body::invalid;
use super::first_commit::FirstCommit;
use super::hub_names::on_the_hub;
use super::operations::SmallFile;
use super::settings::Settings;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{Kind, Result};
use hfcache_cache::accounts::{self, AccountCertainty};
use hfcache_cache::cache::add::Addition;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::memory::programs::ClientProcess;
use hfcache_cache::cache::cluster::removal::{RemovalRequest, unless_full};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::{CacheIo, Locked, random_suffix};
use hfcache_cache::cache::pins::require_no_pods;
use hfcache_cache::cache::policy::RemovalMode;
use hfcache_cache::threads::parse_in_place;
use hfcache_cache::threads::task_failed;
use hfcache_gateway::http::connection::{Connection, repo_url};
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{ApiResult, json_response, warn};
use hfcache_gateway::managed::rights;
use hfcache_layout::branch::MAIN;
use hfcache_layout::card::{self, README};
use hfcache_layout::etag::git_oid;
use hfcache_layout::paths::{RepoLock, STAGED_PREFIX};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::rules::keep::KeepRules;
use hfcache_layout::rules::readers::{Readers, ReadersChange, Wish};
use hfcache_layout::tree::Tree;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// On the directory of an upload: `delete_repo` has begun. After a crash, nothing else may show that it was one.
const DELETING: &[u8] = b"trusted.hfcache.deleting";

#[derive(Deserialize)]
pub(crate) struct NamedRepo {
    name: String,
    /// Absent for the namespace of the user.
    organization: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// The licence and `files` go into the first commit.
    license: Option<String>,
    files: Option<Vec<SmallFile>>,
    #[serde(flatten)]
    settings: Settings,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Move {
    from_repo: String,
    to_repo: String,
    #[serde(rename = "type")]
    kind: Option<String>,
}

pub(super) fn repo_id(kind: Option<&str>, name: &str) -> Result<RepoId, ApiError> {
    let kind = RepoKind::from_singular(kind.unwrap_or("model"));
    let kind = kind.ok_or_else(|| invalid("type must be model, dataset, space or kernel"))?;
    RepoId::new(kind, name).ok_or_else(|| invalid(format!("{name:?} is not a valid name for a repository")))
}

/// A repository with its first commit, ready to be stored.
struct NewRepo {
    id: RepoId,
    lock: Locked,
    /// `None` if the directory has the right ones.
    readers: Option<Readers>,
    /// The content of each file, by path.
    contents: BTreeMap<String, Vec<u8>>,
    addition: Addition,
}

impl NewRepo {
    async fn fill(&self, store: &Store) -> Result<()> {
        let dir = store.dir(&self.id.directory()).await?;
        if let Some(readers) = &self.readers {
            store.permissions().set_readers(&dir, readers).await?;
        }
        let access_policy = store.access_policy().await?;
        for (path, content) in &self.contents {
            let permit = access_policy.let_in(&self.id, path, &git_oid(content))?;
            store.blobs().put_blobs(&[(permit, content.clone().into())]).await?;
        }
        store.repo(&self.id).writer().add(&self.lock, &self.addition).await.map(drop)
    }

    async fn stage(&self, store: &Store) -> Result<()> {
        let staged = format!("{STAGED_PREFIX}{}", random_suffix()?);
        let published = async {
            self.fill(&store.staging(&self.id, &staged)).await?;
            store.directories().publish_repo(&staged, &self.id).await
        };
        let published = published.await;
        if published.is_err() {
            // Otherwise, it goes after a day.
            let _ = store.remove_all(&staged).await;
        }
        published
    }
}

impl Push<'_> {
    async fn named(&self, repo: &NamedRepo) -> Result<RepoId, ApiError> {
        let namespace = match &repo.organization {
            Some(organization) => organization.clone(),
            // The repository would stay under the user's number.
            None if accounts::certainty(self.accounts, self.uid()).await == AccountCertainty::Unknown => {
                return Err(accounts::no_answer().into());
            }
            None => self.user_name().await,
        };
        repo_id(repo.kind.as_deref(), &format!("{namespace}/{}", repo.name))
    }

    pub(super) async fn create_repo(&self, wanted: &NamedRepo) -> ApiResult {
        let wish = wanted.settings.wish()?;
        let mut repo = self.named(wanted).await?;
        let stored = self.store.as_root().stored_name(&repo).await?;
        if stored.name.eq_ignore_ascii_case(&repo.name) {
            repo = stored;
        }
        self.authorize(&repo).await?;
        self.note_output(&repo, false);
        // Most ranks of a job need not wait for the lock.
        if self.store.as_root().repo(&repo).read_ref(MAIN).await?.is_some() {
            return self.exists(&repo);
        }
        let first =
            FirstCommit::new(&repo, wanted.license.as_deref(), wanted.files.as_deref().unwrap_or_default());
        let first = first.map_err(invalid)?;
        self.access_policy(&repo).await?;
        let is_on_hub = self.check_new_name(&repo).await?;
        if is_on_hub == Some(true) {
            return self.conflict(&repo, &on_the_hub(&repo));
        }
        let lock = self.store.repo(&repo).lock(RepoLock::Commit).await?;
        let dir = self.store.find(&repo.directory()).await?.filter(|dir| dir.kind != FileKind::Symlink);
        // In a shared directory, a client may be downloading.
        let has_entries = dir.as_ref().is_some_and(|dir| dir.size > 0);
        let is_taken = has_entries && (self.policy.users_write() || !self.is_vacant(&repo, &first).await?);
        if is_taken || !self.create(lock, &repo, dir, wish, first).await? {
            return self.exists(&repo);
        }
        self.note(&repo, "created", None);
        // It has the form of the Hub's, but means nothing here.
        let id = &git_oid(repo.directory().as_bytes())[..24];
        let answer = json!({ "url": repo_url(self.head, &repo), "name": repo.name, "id": id });
        let mut response = json_response(StatusCode::OK, &answer);
        if is_on_hub.is_none() {
            let warning = format!(
                "The Hub does not answer. If it also has a {repo}, users of the cluster will get this upload instead."
            );
            warn(&mut response, &format!("hides-{repo}"), &warning);
        }
        Ok(response)
    }

    /// A refused upload leaves content without a commit, and an interrupted creation leaves the first commit
    /// without its branch. Neither takes the name.
    async fn is_vacant(&self, id: &RepoId, first: &FirstCommit) -> Result<bool> {
        let repo = self.store.as_root().repo(id);
        let commits = repo.commits().await?;
        let has_only_first = commits.iter().eq([&first.commit]);
        Ok(commits.is_empty()
            || has_only_first && repo.refs().await?.is_empty() && repo.pins().await?.iter().next().is_none())
    }

    fn exists(&self, id: &RepoId) -> ApiResult {
        self.conflict(id, &format!("{} already exists", id.name))
    }

    fn conflict(&self, id: &RepoId, reason: &str) -> ApiResult {
        // Clients that accept this read the URL.
        let answer = json!({ "error": reason, "url": repo_url(self.head, id) });
        Ok(json_response(StatusCode::CONFLICT, &answer))
    }

    /// Builds a repository under another name, unless it has a directory already. Returns `false` if a client
    /// of the mount has taken the name meanwhile.
    async fn create(
        &self,
        lock: Locked,
        id: &RepoId,
        empty: Option<Attr>,
        wish: Wish,
        first: FirstCommit,
    ) -> Result<bool, ApiError> {
        let left = match &empty {
            Some(dir) => self.store.permissions().readers(dir).await?,
            None => Readers::Everybody,
        };
        let readers = self.readers_after(id, &left, ReadersChange::Create(wish)).await?;
        let readers = (readers != left).then_some(readers);
        if empty.is_some() {
            self.writable(id).await?;
        }
        let mut about = json!({ "commit": self.about_commit(FirstCommit::TITLE, "", None).await });
        let mut store = self.store.clone();
        // What the user has chosen is an upload like any other.
        if first.commit != FirstCommit::new(id, None, &[]).map_err(invalid)?.commit {
            about["info"] = self.admit_first(id, &first).await?;
            store = self.paying(id).await;
        }
        let FirstCommit { commit, files, contents } = first;
        let addition = self.addition(MAIN, &commit, Tree::new(files, about));
        let new = NewRepo { id: id.clone(), lock, readers, contents, addition };
        // Also if the client goes away.
        let created = tokio::spawn(async move {
            if empty.is_some() { new.fill(&store).await } else { new.stage(&store).await }
        });
        match created.await.map_err(task_failed)? {
            Err(e) if e.kind() == Kind::Exists => Ok(false),
            created => Ok(created.map(|()| true)?),
        }
    }

    /// Applies the rules of the cluster and the quotas to a first commit. Returns what its card says.
    async fn admit_first(&self, id: &RepoId, first: &FirstCommit) -> Result<Value, ApiError> {
        let read = |text: &Vec<u8>| {
            parse_in_place(text.as_slice(), |text| card::info(&String::from_utf8_lossy(text)))
        };
        let info = first.contents.get(README).map_or(Value::Null, read);
        let access_policy = self.access_policy(id).await?;
        for file in &first.files {
            access_policy.check_file(&file.path)?;
        }
        access_policy.check_repo(id, &info)?;
        self.admit(id, first.files.iter().map(|file| file.size).sum()).await?;
        self.reserve(id).await?;
        Ok(info)
    }

    /// The pins of pods hold against everybody, and in a managed cache the others against everybody else.
    pub(super) async fn require_unpinned(&self, repo: &ExistingRepo) -> Result<(), ApiError> {
        let pins = repo.pins().await?;
        if self.policy.enforces_user_pins() {
            rights::require_unpinned(self.accounts, self.user, &repo.id, pins.iter().collect()).await?;
        } else {
            require_no_pods(&repo.id, pins.iter())?;
        }
        Ok(())
    }

    pub(super) async fn delete_repo(&self, named: &NamedRepo) -> Result<Value, ApiError> {
        let (repo, lock) = self.locked(&self.named(named).await?).await?;
        self.require_unpinned(&repo).await?;
        let store = self.store.clone();
        let id = repo.id.clone();
        let how = self.policy.removal();
        let process = Connection::of(self.head).process;
        // Also if the client goes away, so that no commit is left in part.
        let deleted = tokio::spawn(async move { delete(&store, &lock, &id, how, process).await });
        deleted.await.map_err(task_failed)??;
        self.note(&repo.id, "deleted", None);
        Ok(json!({}))
    }

    pub(super) async fn move_repo(&self, wanted: &Move) -> Result<Value, ApiError> {
        let kind = wanted.kind.as_deref();
        let from = repo_id(kind, &wanted.from_repo)?;
        let to = repo_id(kind, &wanted.to_repo)?;
        self.writable(&from).await?;
        self.authorize(&to).await?;
        self.access_policy(&to).await?;
        let (repo, lock) = self.locked(&from).await?;
        self.require_unpinned(&repo).await?;
        let taken = ApiError::new(
            StatusCode::CONFLICT,
            format!("A {} repository called {} already exists", to.kind.singular(), to.name),
        );
        // Names that only differ in letter case are the same name.
        let root = self.store.as_root();
        let other = root.stored_name(&to).await?;
        if to == repo.id || other != repo.id && root.find(&other.directory()).await?.is_some() {
            return Err(taken);
        }
        if other != repo.id && self.check_new_name(&to).await? == Some(true) {
            return Err(ApiError::new(StatusCode::CONFLICT, on_the_hub(&to)));
        }
        let old = self.store.permissions().readers(repo.dir()).await?;
        // The Hub would refuse all its readers under another name.
        if matches!(old, Readers::Upstream(_)) {
            let reason = format!("the upstream Hub decides who may read {}, so it keeps its name", repo.id);
            return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
        }
        let mut readers = old.clone();
        if to.namespace() != repo.id.namespace() {
            self.own_gate(&repo).await?;
            readers = self.readers_after(&to, &old, ReadersChange::Move).await?;
        }
        let store = self.store.clone();
        let accounts = Arc::clone(self.accounts);
        let (id, dir, name) = (repo.id.clone(), repo.dir().clone(), to.clone());
        // Also if the client goes away. The readers change first, so that repeating the call completes both.
        let moved = tokio::spawn(async move {
            let _lock = lock;
            if readers != old || matches!(readers, Readers::Gate(_)) {
                store.permissions().set_readers(&dir, &readers).await?;
            }
            let moved = store.directories().move_repo(&id, &name).await;
            if moved.is_err() && readers != old {
                store.permissions().set_readers(&dir, &old).await?;
            }
            moved.and(store.permissions().unpin_outsiders(&name, &accounts).await)
        });
        match moved.await.map_err(task_failed)? {
            Err(e) if e.kind() == Kind::Exists => return Err(taken),
            moved => moved?,
        }
        self.note(&repo.id, "renamed", Some(&to.name));
        Ok(json!({}))
    }
}

/// Deletes a repository. As on the Hub, an upload goes with its settings. Anything else can come back through
/// a gateway, and keeps its readers for that.
async fn delete(
    store: &Store,
    lock: &Locked,
    id: &RepoId,
    how: RemovalMode,
    asker: Option<ClientProcess>,
) -> Result<(), ApiError> {
    let repo = store.repo(id);
    let commits = repo.commits().await?;
    let dir = store.find(&id.directory()).await?.ok_or_else(|| ApiError::no_repo(id))?;
    let mut is_upload = !commits.is_empty() || store.attribute(dir.ino, DELETING).await? == Some(true);
    for commit in &commits {
        is_upload &= repo.records().of(commit).await?.is_upload();
    }
    if how == RemovalMode::AtOnce {
        if is_upload || !repo.is_restricted().await? {
            return Ok(store.directories().remove_repo(id).await?);
        }
        return Ok(repo.remover().remove(lock, &commits, RemovalMode::InPlace).await?);
    }
    // The caller has checked the pins.
    let request = RemovalRequest {
        pins: &|_| false,
        asker,
        ..RemovalRequest::new(id, &commits, KeepRules::Remove { spares_open: true })
    };
    let claim = store.removals().claim(lock, &request).await?;
    if !claim.kept.is_empty() {
        claim.give_up().await?;
        let message = format!(
            "another program has files of {id} open; wait until it has ended, or run `hfcache rm {id} --force`"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    if is_upload {
        unless_full(id, store.put_attribute(dir.ino, DELETING, &true).await)?;
    }
    claim.carry_out().await?;
    if is_upload {
        store.remove_dir(&id.directory()).await?;
    }
    Ok(())
}
