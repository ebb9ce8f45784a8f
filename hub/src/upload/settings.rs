//! Who may read a repository: everybody, one group, or those whom its owners accept.

use super::Push;
use super::body::invalid;
use crate::accounts;
use crate::cache::cluster::HeldRepo;
use crate::cache::cluster::gate::{AccessStatus, Approval, RepoGate};
use crate::cache::io::Locked;
use crate::http::error::ApiError;
use crate::layout::repo_id::RepoId;
use crate::threads::task_failed;
use crate::units::date;
use hfcache_base::access::{NOBODY, is_private};
use hfcache_base::meta::{Share, Timestamp};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

/// Most users with a request for one repository. They must fit into an access control list.
const REQUESTS_MAX: usize = 500;

#[derive(Deserialize)]
pub(crate) struct Settings {
    /// In newer clients.
    visibility: Option<String>,
    /// In older ones.
    private: Option<bool>,
    #[serde(default)]
    gated: Value,
}

#[derive(Deserialize)]
pub(crate) struct AccessDecision {
    user: String,
    /// Absent if access is granted without a request.
    status: Option<AccessStatus>,
}

impl Settings {
    /// `None` leaves it as it is.
    pub(super) fn is_private(&self) -> Result<Option<bool>, ApiError> {
        match self.visibility.as_deref() {
            None => Ok(self.private),
            Some("private") => Ok(Some(true)),
            Some("public") => Ok(Some(false)),
            Some(other) => Err(invalid(format!("visibility must be public or private, not {other}"))),
        }
    }

    /// `None` for no gate.
    pub(super) fn approval(&self, current: Option<Approval>) -> Result<Option<Approval>, ApiError> {
        match &self.gated {
            Value::Null => Ok(current),
            Value::Bool(false) => Ok(None),
            other => Option::deserialize(other).map_err(|_| invalid("gated must be auto, manual or false")),
        }
    }
}

fn forbidden(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, message)
}

fn unidentified() -> ApiError {
    forbidden("only users that this node can identify may use private or gated repositories")
}

fn no_gate(id: &RepoId) -> ApiError {
    invalid(format!("{id} takes no access requests in this cluster"))
}

impl Push<'_> {
    /// Who may use a private repository.
    pub(super) async fn private(&self, id: &RepoId) -> Result<Share, ApiError> {
        let user = self.user.ok_or_else(unidentified)?;
        let group = accounts::own_group(self.accounts, user, id.namespace().unwrap_or_default()).await;
        let group = group.or(user.gids.first().copied()).ok_or_else(unidentified)?;
        Ok(Share { group: Some(group) })
    }

    /// Its owners are this user and the namespace. Not their primary group, which may contain everybody.
    pub(super) async fn new_gate(
        &self,
        id: &RepoId,
        approval: Approval,
        private: bool,
    ) -> Result<RepoGate, ApiError> {
        let user = self.user.filter(|user| user.uid != NOBODY).ok_or_else(unidentified)?;
        let namespace = id.namespace().unwrap_or_default();
        let owners =
            accounts::user_id(self.accounts, namespace).await.into_iter().chain([user.uid]).collect();
        let group = accounts::own_group(self.accounts, user, namespace).await.unwrap_or(0);
        Ok(RepoGate { approval, private, owners, group, requests: Default::default() })
    }

    /// Fails unless this user may change it. In a shared directory, accepted users can write, too.
    async fn own_gate(&self, repo: &HeldRepo) -> Result<Option<RepoGate>, ApiError> {
        let Some(gate) = self.store.gate(repo.dir()).await? else { return Ok(None) };
        let user = self.user.ok_or_else(unidentified)?;
        if self.policy.users_write() && !gate.owners.contains(&user.uid) && !user.gids.contains(&gate.group) {
            return Err(forbidden(format!("only the owners of {} decide who may read it", repo.id)));
        }
        Ok(Some(gate))
    }

    /// The repository as it is once nobody else changes it.
    async fn locked(&self, id: &RepoId) -> Result<(HeldRepo, Locked), ApiError> {
        let id = self.writable(id).await?.id.clone();
        // Also a full cache must be able to keep somebody out.
        let lock = self.store.repo(&id).lock_to_remove().await?;
        Ok((self.writable(&id).await?, lock))
    }

    pub(super) async fn change_settings(&self, id: &RepoId, settings: &Settings) -> Result<Value, ApiError> {
        let (repo, lock) = self.locked(id).await?;
        let old = self.own_gate(&repo).await?;
        let old_approval = old.as_ref().map(|gate| gate.approval);
        let was_private = old.as_ref().map_or(is_private(repo.dir()), |gate| gate.private);
        let private = settings.is_private()?.unwrap_or(was_private);
        let approval = settings.approval(old_approval)?;
        if private == was_private && approval == old_approval {
            return Ok(json!({}));
        }
        // Others would lose it.
        self.require_unpinned(&repo).await?;
        if let Some(approval) = approval {
            if self.store.is_gated(repo.dir()).await? {
                return Err(forbidden(format!("the upstream Hub decides who may read {}", repo.id)));
            }
            let gate = match old {
                Some(old) => RepoGate { approval, private, ..old },
                None => self.new_gate(&repo.id, approval, private).await?,
            };
            self.store_gate(lock, &repo, gate).await?;
            self.note(&repo.id, "gated", None);
            return Ok(json!({}));
        }
        let share = if private { self.private(&repo.id).await? } else { Share { group: None } };
        let store = if old.is_some() { self.store.as_root() } else { self.store.clone() };
        let dir = repo.dir().clone();
        let changed = tokio::spawn(async move {
            let _lock = lock;
            store.share(&dir, share).await?;
            store.remove_gate(&dir).await
        });
        changed.await.map_err(task_failed)??;
        self.note(&repo.id, if private { "made private" } else { "made public" }, None);
        Ok(json!({}))
    }

    /// Goes on if the client goes away.
    async fn store_gate(&self, lock: Locked, repo: &HeldRepo, gate: RepoGate) -> Result<(), ApiError> {
        if gate.requests.len() > REQUESTS_MAX {
            let advice = "an administrator can open it to a group with `hfcache share set`";
            return Err(forbidden(format!("{} has requests of {REQUESTS_MAX} users; {advice}", repo.id)));
        }
        let store = self.store.as_root();
        let dir = repo.dir().clone();
        let stored = tokio::spawn(async move {
            let _lock = lock;
            store.set_gate(&dir, &gate).await
        });
        Ok(stored.await.map_err(task_failed)??)
    }

    pub(super) async fn ask_access(&self, id: &RepoId) -> Result<Value, ApiError> {
        let user = self.user.filter(|user| user.uid != NOBODY).ok_or_else(unidentified)?;
        let store = self.store.as_root();
        let id = &store.stored_name(id).await?;
        let find = async || {
            let repo = store.held(id).await?.ok_or_else(|| no_gate(id))?;
            let gate =
                store.gate(repo.dir()).await?.filter(|gate| !gate.private).ok_or_else(|| no_gate(id))?;
            Ok::<_, ApiError>((repo, gate))
        };
        let (repo, _) = find().await?;
        let lock = repo.lock_to_remove().await?;
        let (repo, mut gate) = find().await?;
        let first = match gate.approval {
            Approval::Auto => AccessStatus::Accepted,
            Approval::Manual => AccessStatus::Pending,
        };
        // Asking again does not undo a decision.
        let (status, _) = *gate.requests.entry(user.uid).or_insert((first, self.now().0));
        self.store_gate(lock, &repo, gate).await?;
        self.note(id, "asked for access", None);
        Ok(json!({ "status": status }))
    }

    pub(super) async fn decide_access(
        &self,
        id: &RepoId,
        decision: &AccessDecision,
    ) -> Result<Value, ApiError> {
        let name = &decision.user;
        let unknown = || {
            ApiError::new(StatusCode::NOT_FOUND, format!("no user {name:?}; use a login name or uid-NUMBER"))
        };
        let uid = accounts::user_id(self.accounts, name).await.ok_or_else(unknown)?;
        let (repo, lock) = self.locked(id).await?;
        let mut gate = self.own_gate(&repo).await?.ok_or_else(|| no_gate(id))?;
        if gate.owners.contains(&uid) {
            return Err(invalid(format!("{name} owns {id}, and always has access")));
        }
        let status = decision.status.unwrap_or(AccessStatus::Accepted);
        let before = gate.requests.insert(uid, (status, self.now().0));
        // Also if nothing is new, because an earlier attempt may have been interrupted.
        self.store_gate(lock, &repo, gate).await?;
        if before.is_some_and(|(before, _)| before == status) {
            return Err(invalid(format!("the request of {name} is {} already", json!(status))));
        }
        let what = if status == AccessStatus::Accepted { "granted access" } else { "denied access" };
        self.note(&repo.id, what, Some(name));
        Ok(json!({}))
    }

    pub(super) async fn access_requests(&self, id: &RepoId, wanted: AccessStatus) -> Result<Value, ApiError> {
        let gate = self.own_gate(&self.writable(id).await?).await?.ok_or_else(|| no_gate(id))?;
        let mut found = Vec::new();
        for (uid, (status, time)) in gate.requests {
            if status == wanted {
                let name = accounts::namespace(self.accounts, uid).await;
                let user = json!({ "user": name, "fullname": name });
                found.push(json!({ "user": user, "status": status, "timestamp": date(Timestamp(time)) }));
            }
        }
        Ok(found.into())
    }
}
