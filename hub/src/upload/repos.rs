//! Creates, moves and removes repositories.

use super::Push;
use super::attributes::{self, ATTRIBUTES};
use super::body::invalid;
use super::operations::commit_id;
use super::settings::Settings;
use crate::cache::add::Addition;
use crate::cache::cluster::gate::RepoGate;
use crate::cache::cluster::store::Store;
use crate::cache::cluster::{HeldRepo, is_only_rule};
use crate::cache::io::{CacheIo, Locked, random_suffix};
use crate::cache::pins::require_no_pods;
use crate::cache::remove::RemovalMode;
use crate::http::connection::repo_url;
use crate::http::error::ApiError;
use crate::http::response::{ApiResult, json_response};
use crate::layout::etag::git_oid;
use crate::layout::paths::{RepoLock, STAGED_PREFIX};
use crate::layout::repo_id::{RepoId, RepoKind};
use crate::layout::tree::RepoFile;
use crate::layout::tree::Tree;
use crate::managed::rights;
use crate::threads::task_failed;
use hfcache_base::meta::{Attr, FileKind, Share};
use hfcache_base::{Kind, Result};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
pub(crate) struct NamedRepo {
    name: String,
    /// Absent for the namespace of the user.
    organization: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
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

enum Readers {
    Unchanged,
    Group(Share),
    Gate(RepoGate),
}

/// A repository with the first commit that it has on the Hub, so that it can be read and branched.
struct NewRepo {
    id: RepoId,
    lock: Locked,
    readers: Readers,
    attributes: Vec<u8>,
    addition: Addition,
}

impl NewRepo {
    async fn fill(&self, store: &Store) -> Result<()> {
        let dir = store.dir(&self.id.directory()).await?;
        match &self.readers {
            Readers::Unchanged => {}
            Readers::Group(share) => store.share(&dir, *share).await?,
            Readers::Gate(gate) => store.as_root().set_gate(&dir, gate).await?,
        }
        store.put_blobs(&self.id, &[(git_oid(&self.attributes), self.attributes.clone())]).await?;
        store.repo(&self.id).add(&self.lock, &self.addition).await.map(drop)
    }

    async fn stage(&self, store: &Store) -> Result<()> {
        let staged = format!("{STAGED_PREFIX}{}", random_suffix()?);
        let published = async {
            self.fill(&store.staging(&self.id, &staged)).await?;
            store.publish_repo(&staged, &self.id).await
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
            None => self.user_name().await,
        };
        repo_id(repo.kind.as_deref(), &format!("{namespace}/{}", repo.name))
    }

    pub(super) async fn create_repo(&self, wanted: &NamedRepo) -> ApiResult {
        let mut repo = self.named(wanted).await?;
        let stored = self.store.as_root().stored_name(&repo).await?;
        if stored.name.eq_ignore_ascii_case(&repo.name) {
            repo = stored;
        }
        self.authorize(&repo).await?;
        // Most ranks of a job need not wait for the lock.
        if self.store.as_root().repo(&repo).read_ref("main").await?.is_some() {
            return self.exists(&repo);
        }
        let lock = self.store.repo(&repo).lock(RepoLock::Commit).await?;
        let dir = self.store.find(&repo.directory()).await?.filter(|dir| dir.kind != FileKind::Symlink);
        // The size of a directory is the number of its entries.
        if dir.as_ref().is_some_and(|dir| dir.size > 0)
            || !self.create(lock, &repo, dir, &wanted.settings).await?
        {
            return self.exists(&repo);
        }
        self.note(&repo, "created", None);
        Ok(json_response(StatusCode::OK, &json!({ "url": repo_url(self.head, &repo), "name": repo.name })))
    }

    fn exists(&self, id: &RepoId) -> ApiResult {
        // Clients that accept this read the URL.
        let answer =
            json!({ "error": format!("{} already exists", id.name), "url": repo_url(self.head, id) });
        Ok(json_response(StatusCode::CONFLICT, &answer))
    }

    /// Builds a repository under another name, unless it has an empty directory. Returns `false` if a client
    /// of the mount has taken the name meanwhile.
    async fn create(
        &self,
        lock: Locked,
        id: &RepoId,
        empty: Option<Attr>,
        settings: &Settings,
    ) -> Result<bool, ApiError> {
        let private = settings.is_private()?.unwrap_or(false);
        let readers = match settings.approval(None)? {
            // It gets those that it had before its removal, or that an administrator has chosen.
            _ if empty.as_ref().is_some_and(is_only_rule) => Readers::Unchanged,
            Some(approval) => Readers::Gate(self.new_gate(id, approval, private).await?),
            None if private => Readers::Group(self.private(id).await?),
            None => Readers::Unchanged,
        };
        if empty.is_some() {
            self.writable(id).await?;
        }
        let title = "initial commit";
        let attributes = attributes::initial(id.kind == RepoKind::Dataset).into_bytes();
        let files = vec![RepoFile::of_blob(ATTRIBUTES.into(), git_oid(&attributes), attributes.len() as u64)];
        let commit = commit_id(None, &files, title);
        let about = json!({ "commit": self.about_commit(title, "", None).await });
        let addition = self.addition("main", &commit, Tree::new(files, about));
        let new = NewRepo { id: id.clone(), lock, readers, attributes, addition };
        let store = self.store.clone();
        // Also if the client goes away.
        let created = tokio::spawn(async move {
            if empty.is_some() { new.fill(&store).await } else { new.stage(&store).await }
        });
        match created.await.map_err(task_failed)? {
            Err(e) if e.kind() == Kind::Exists => Ok(false),
            created => Ok(created.map(|()| true)?),
        }
    }

    /// The pins of pods hold against everybody, and in a managed cache the others against everybody else.
    pub(super) async fn require_unpinned(&self, repo: &HeldRepo) -> Result<(), ApiError> {
        let pins = repo.pins().await?;
        if self.policy.enforces_user_pins() {
            rights::require_unpinned(self.accounts, self.user, &repo.id, pins.iter().collect()).await?;
        } else {
            require_no_pods(&repo.id, pins.iter())?;
        }
        Ok(())
    }

    pub(super) async fn delete_repo(&self, named: &NamedRepo) -> Result<Value, ApiError> {
        let repo = self.writable(&self.named(named).await?).await?;
        let removed = self.store.repo(&repo.id);
        let lock = removed.lock_to_remove().await?;
        self.require_unpinned(&repo).await?;
        // As on the Hub, an upload goes with its settings. Anything else can come back through a gateway.
        let commits = removed.commits().await?;
        let mut is_upload = !commits.is_empty();
        for commit in &commits {
            is_upload &= removed.tree(commit).await?.is_some_and(|tree| tree.is_local());
        }
        if self.policy.removal() == RemovalMode::AtOnce && (is_upload || !removed.is_restricted().await?) {
            self.store.remove_repo(&repo.id).await?;
        } else {
            removed.remove(&lock, &commits, RemovalMode::InPlace).await?;
            if is_upload {
                self.store.remove_dir(&repo.id.directory()).await?;
            }
        }
        self.note(&repo.id, "deleted", None);
        Ok(json!({}))
    }

    pub(super) async fn move_repo(&self, wanted: &Move) -> Result<Value, ApiError> {
        let kind = wanted.kind.as_deref();
        let from = repo_id(kind, &wanted.from_repo)?;
        let to = repo_id(kind, &wanted.to_repo)?;
        let repo = self.writable(&from).await?;
        self.authorize(&to).await?;
        let _lock = self.lock(&repo).await?;
        self.require_unpinned(&repo).await?;
        match self.store.move_repo(&repo.id, &to).await {
            Err(e) if e.kind() == Kind::Exists => Err(ApiError::new(
                StatusCode::CONFLICT,
                format!("A {} repository called {} already exists", to.kind.singular(), to.name),
            )),
            moved => {
                moved?;
                self.note(&repo.id, "renamed", Some(&to.name));
                Ok(json!({}))
            }
        }
    }
}
