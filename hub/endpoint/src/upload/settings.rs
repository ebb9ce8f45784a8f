//! Who may read a repository: everybody, its owners, or those whom its owners accept.

use super::Push;
use super::body::{OtherFields, invalid};
use hfcache_base::access::NOBODY;
use hfcache_base::meta::Timestamp;
use hfcache_cache::accounts;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::io::Locked;
use hfcache_cache::threads::task_failed;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::managed::rights;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::readers::{
    AccessStatus, Approval, NAMED_MAX, Readers, ReadersChange, RepoGate, Wish,
};
use hfcache_layout::units::date;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;

#[derive(Deserialize)]
pub(crate) struct Settings {
    /// The visibility as newer clients send it.
    visibility: Option<String>,
    /// The visibility as older clients send it.
    private: Option<bool>,
    #[serde(default)]
    gated: Value,
    #[serde(flatten)]
    others: OtherFields,
}

const NO_SPACES: &str = "it only stores the files of a Space";
/// The unsupported fields of requests that create a repository or change its settings.
const UNSUPPORTED: [(&str, &str); 8] = [
    ("resourceGroupId", "make the repository private, and let others in with `hfcache share repo`"),
    ("gatedNotificationsEmail", "it sends no mail, so look at the pending access requests"),
    ("hardware", NO_SPACES),
    ("storageTier", NO_SPACES),
    ("sleepTimeSeconds", NO_SPACES),
    ("secrets", NO_SPACES),
    ("variables", NO_SPACES),
    ("volumes", NO_SPACES),
];

#[derive(Deserialize)]
pub(crate) struct AccessDecision {
    /// The id of a request is the numbered name of its user.
    #[serde(alias = "requestId")]
    user: String,
    /// Absent if access is granted without a request.
    status: Option<AccessStatus>,
}

impl Settings {
    pub(super) fn wish(&self) -> Result<Wish, ApiError> {
        self.others.refuse(&UNSUPPORTED)?;
        let private = match self.visibility.as_deref() {
            None => self.private,
            Some("private") => Some(true),
            Some("public") => Some(false),
            Some(other) => return Err(invalid(format!("visibility must be public or private, not {other}"))),
        };
        let approval = match &self.gated {
            Value::Null => None,
            Value::Bool(false) => Some(None),
            other => {
                Some(Option::deserialize(other).map_err(|_| invalid("gated must be auto, manual or false"))?)
            }
        };
        Ok(Wish { private, approval })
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
    /// Who may read a repository once this user has changed it, and it has this name.
    pub(super) async fn readers_after(
        &self,
        id: &RepoId,
        old: &Readers,
        change: ReadersChange,
    ) -> Result<Readers, ApiError> {
        let owners = rights::owners(self.accounts, self.user, id).await?;
        Ok(old.after(change, &owners).map_err(|refusal| rights::refused(refusal, id))?)
    }

    /// The gate of a repository. Fails unless this user may change it. In a shared directory, accepted users
    /// can write, too.
    pub(super) async fn own_gate(&self, repo: &ExistingRepo) -> Result<Option<RepoGate>, ApiError> {
        let Some(gate) = self.store.permissions().gate(repo.dir()).await? else { return Ok(None) };
        let user = self.user.ok_or_else(unidentified)?;
        if self.policy.users_write() {
            rights::require_owner(&gate, user, &repo.id)?;
        }
        Ok(Some(gate).filter(|gate| !gate.is_only_private))
    }

    /// The repository as it is once nobody else changes it.
    pub(super) async fn locked(&self, id: &RepoId) -> Result<(ExistingRepo, Locked), ApiError> {
        let id = self.writable(id).await?.id.clone();
        // Also a full cache must be able to keep somebody out.
        let lock = self.store.repo(&id).lock_to_remove().await?;
        Ok((self.writable(&id).await?, lock))
    }

    pub(super) async fn change_settings(&self, id: &RepoId, settings: &Settings) -> Result<Value, ApiError> {
        let (repo, lock) = self.locked(id).await?;
        self.own_gate(&repo).await?;
        let old = self.store.permissions().readers(repo.dir()).await?;
        let readers = self.readers_after(&repo.id, &old, ReadersChange::Settings(settings.wish()?)).await?;
        // An interrupted change of a gate has stored its record, but maybe not yet its list.
        if readers == old && !matches!(readers, Readers::Gate(_)) {
            self.store.permissions().unpin_outsiders(&repo.id, self.accounts).await?;
            return Ok(json!({}));
        }
        let what = match &readers {
            Readers::Everybody => "made public",
            Readers::Gate(gate) if !gate.is_only_private => "gated",
            _ => "made private",
        };
        let is_changed = readers != old;
        self.store_readers(lock, &repo, readers).await?;
        if is_changed {
            self.note(&repo.id, what, None);
        }
        Ok(json!({}))
    }

    async fn store_gate(&self, lock: Locked, repo: &ExistingRepo, gate: RepoGate) -> Result<(), ApiError> {
        if gate.requests.len() + gate.guests.users.len() + gate.guests.groups.len() > NAMED_MAX {
            let advice = "its owners can open it to a group with `hfcache share repo`";
            return Err(forbidden(format!("{} has requests of {NAMED_MAX} users; {advice}", repo.id)));
        }
        self.store_readers(lock, repo, Readers::Gate(gate)).await
    }

    /// Goes on if the client goes away.
    async fn store_readers(
        &self,
        lock: Locked,
        repo: &ExistingRepo,
        readers: Readers,
    ) -> Result<(), ApiError> {
        let store = self.store.clone();
        let accounts = Arc::clone(self.accounts);
        let id = repo.id.clone();
        let dir = repo.dir().clone();
        let stored = tokio::spawn(async move {
            let _lock = lock;
            store.permissions().set_readers(&dir, &readers).await?;
            store.permissions().unpin_outsiders(&id, &accounts).await
        });
        Ok(stored.await.map_err(task_failed)??)
    }

    pub(super) async fn ask_access(&self, id: &RepoId) -> Result<Value, ApiError> {
        let user = self.user.filter(|user| user.uid != NOBODY).ok_or_else(unidentified)?;
        let store = self.store.as_root();
        let id = &store.stored_name(id).await?;
        let find = async || {
            let repo = store.existing(id).await?.ok_or_else(|| no_gate(id))?;
            let gate = store
                .permissions()
                .gate(repo.dir())
                .await?
                .filter(|gate| !gate.private)
                .ok_or_else(|| no_gate(id))?;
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
                found.push(json!({
                    "requestId": accounts::numbered(uid),
                    "user": user,
                    "status": status,
                    "timestamp": date(Timestamp(time)),
                }));
            }
        }
        Ok(found.into())
    }
}
