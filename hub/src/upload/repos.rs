//! Creates, moves and removes repositories, and changes who may use them.

use super::Push;
use super::attributes::{self, ATTRIBUTES};
use super::body::invalid;
use super::operations::commit_id;
use crate::accounts;
use crate::cache::cluster::{HeldRepo, is_only_rule};
use crate::cache::io::CacheIo;
use crate::cache::pins::require_no_pods;
use crate::cache::remove::Departure;
use crate::http::connection::repo_url;
use crate::http::describe::is_private;
use crate::http::refusal::Refusal;
use crate::http::response::{Answered, json_response};
use crate::layout::etag::git_oid;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::{RepoId, RepoKind};
use crate::layout::tree::RepoFile;
use crate::layout::tree::Tree;
use crate::managed::rights;
use hfcache_base::Kind;
use hfcache_base::meta::Share;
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

#[derive(Deserialize)]
pub(crate) struct Settings {
    /// In newer clients.
    visibility: Option<String>,
    /// In older ones.
    private: Option<bool>,
    #[serde(default)]
    gated: Value,
}

impl Settings {
    /// `None` leaves it as it is.
    fn is_private(&self) -> Result<Option<bool>, Refusal> {
        match self.visibility.as_deref() {
            None => Ok(self.private),
            Some("private") => Ok(Some(true)),
            Some("public") => Ok(Some(false)),
            Some(other) => Err(invalid(format!("visibility must be public or private, not {other}"))),
        }
    }
}

pub(super) fn repo_id(kind: Option<&str>, name: &str) -> Result<RepoId, Refusal> {
    let kind = RepoKind::from_singular(kind.unwrap_or("model"));
    let kind = kind.ok_or_else(|| invalid("type must be model, dataset, space or kernel"))?;
    RepoId::new(kind, name).ok_or_else(|| invalid(format!("{name:?} is not a valid name for a repository")))
}

impl Push<'_> {
    async fn named(&self, repo: &NamedRepo) -> Result<RepoId, Refusal> {
        let namespace = match &repo.organization {
            Some(organization) => organization.clone(),
            None => self.user_name().await,
        };
        repo_id(repo.kind.as_deref(), &format!("{namespace}/{}", repo.name))
    }

    pub(super) async fn create_repo(&self, wanted: &NamedRepo) -> Answered {
        let mut repo = self.named(wanted).await?;
        let stored = self.store.as_root().stored_name(&repo).await?;
        if stored.name.eq_ignore_ascii_case(&repo.name) {
            repo = stored;
        }
        self.authorize(&repo).await?;
        let share = match wanted.settings.is_private()? {
            Some(true) => Some(self.private(&repo).await?),
            _ => None,
        };
        if self.store.find(&repo.directory()).await?.as_ref().is_some_and(is_only_rule) {
            // It gets the readers that it had before its removal, or that an administrator has chosen.
            self.writable(&repo).await?;
            return self.start(&repo).await;
        }
        let dir = match self.store.create_repo(&repo).await {
            Err(e) if e.kind() == Kind::Exists => return self.exists(&repo),
            made => made?,
        };
        if let Some(share) = share {
            self.store.share(&dir, share).await?;
        }
        self.start(&repo).await
    }

    fn exists(&self, id: &RepoId) -> Answered {
        // Clients that accept this read the URL.
        let answer =
            json!({ "error": format!("{} already exists", id.name), "url": repo_url(self.head, id) });
        Ok(json_response(StatusCode::CONFLICT, &answer))
    }

    /// Gives a repository the first commit that it has on the Hub, so that it can be read and branched.
    async fn start(&self, id: &RepoId) -> Answered {
        let repo = self.store.repo(id);
        let lock = repo.lock(RepoLock::Commit).await?;
        if !repo.refs().await?.is_empty() {
            // Somebody was faster.
            return self.exists(id);
        }
        let title = "initial commit";
        let attributes = attributes::initial(id.kind == RepoKind::Dataset).into_bytes();
        let files = vec![RepoFile::of_blob(ATTRIBUTES.into(), git_oid(&attributes), attributes.len() as u64)];
        self.store.put_blobs(id, &[(git_oid(&attributes), attributes)]).await?;
        let commit = commit_id(None, &files, title);
        let about = json!({ "commit": self.about_commit(title, "", None).await });
        self.add(lock, id, "main", &commit, Tree::new(files, about)).await?;
        self.note(id, "created", None);
        Ok(json_response(StatusCode::OK, &json!({ "url": repo_url(self.head, id), "name": id.name })))
    }

    /// Who may use a private repository.
    async fn private(&self, repo: &RepoId) -> Result<Share, Refusal> {
        let namespace = repo.namespace().unwrap_or_default();
        let group = match self.user {
            Some(user) => {
                accounts::own_group(self.accounts, user, namespace).await.or(user.gids.first().copied())
            }
            None => None,
        };
        match group {
            Some(group) => Ok(Share { group: Some(group) }),
            None => Err(Refusal::new(
                StatusCode::FORBIDDEN,
                "only users that this node can identify may have private repositories",
            )),
        }
    }

    pub(super) async fn change_settings(&self, id: &RepoId, settings: &Settings) -> Result<Value, Refusal> {
        let repo = self.writable(id).await?;
        if !matches!(settings.gated, Value::Null | Value::Bool(false)) {
            return Err(invalid("access requests are not supported; make the repository private instead"));
        }
        let share = match settings.is_private()? {
            Some(true) => self.private(&repo.id).await?,
            Some(false) => Share { group: None },
            None => return Ok(json!({})),
        };
        if is_private(repo.dir()) != share.group.is_some() {
            // Others would lose it.
            self.require_unpinned(&repo).await?;
            self.store.share(repo.dir(), share).await?;
            self.note(&repo.id, if share.group.is_some() { "made private" } else { "made public" }, None);
        }
        Ok(json!({}))
    }

    /// The pins of pods hold against everybody, and in a managed cache the others against everybody else.
    async fn require_unpinned(&self, repo: &HeldRepo) -> Result<(), Refusal> {
        let pins = repo.pins().await?;
        match self.managed {
            Some(_) => {
                rights::require_unpinned(self.accounts, self.user, &repo.id, pins.iter().collect()).await?
            }
            None => require_no_pods(&repo.id, pins.iter())?,
        }
        Ok(())
    }

    pub(super) async fn delete_repo(&self, named: &NamedRepo) -> Result<Value, Refusal> {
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
        if self.managed.is_none() && (is_upload || !removed.is_restricted().await?) {
            self.store.remove_repo(&repo.id).await?;
        } else {
            removed.remove(&lock, &commits, Departure::InPlace).await?;
            if is_upload {
                self.store.remove_dir(&repo.id.directory()).await?;
            }
        }
        self.note(&repo.id, "deleted", None);
        Ok(json!({}))
    }

    pub(super) async fn move_repo(&self, wanted: &Move) -> Result<Value, Refusal> {
        let kind = wanted.kind.as_deref();
        let (from, to) = (repo_id(kind, &wanted.from_repo)?, repo_id(kind, &wanted.to_repo)?);
        let repo = self.writable(&from).await?;
        self.authorize(&to).await?;
        let _lock = self.lock(&repo).await?;
        self.require_unpinned(&repo).await?;
        match self.store.move_repo(&repo.id, &to).await {
            Err(e) if e.kind() == Kind::Exists => {
                Err(Refusal::new(StatusCode::CONFLICT, format!("{} already exists", to.name)))
            }
            moved => {
                moved?;
                self.note(&repo.id, "renamed", Some(&to.name));
                Ok(json!({}))
            }
        }
    }
}
