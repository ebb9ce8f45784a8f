//! Who may change which repository of a managed cache.

use hfcache_base::access::{NOBODY, User};
use hfcache_base::meta::Payer;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::accounts::AccountCertainty::{Remembered, Unknown};
use hfcache_cache::accounts::{self, AccountNames};
use hfcache_cache::cache::pins::require_no_pods;
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::payer::{self, Holding, NameOwner};
use hfcache_layout::rules::readers::{Owners, ReadersRefusal, RepoGate};
use std::sync::Arc;

/// Users have their own namespace and those of their groups. Root and curators have all.
pub async fn authorize(
    settings: &ManagedSettings,
    accounts: &Arc<dyn AccountNames>,
    user: Option<&User>,
    id: &RepoId,
) -> Result<()> {
    let refuse = |reason: String| Err(Error::new(Kind::NotPermitted, reason));
    let Some(user) = user.filter(|user| user.uid != NOBODY) else {
        return refuse(
            "only users that a node can identify may change this cache; work on a node, after `hfcache env`"
                .into(),
        );
    };
    if settings.is_curator(user) || namespace_of(accounts, user, id).await != NameOwner::Other {
        return Ok(());
    }
    if matches!(accounts::certainty(accounts, user.uid).await, Remembered | Unknown) {
        return Err(accounts::no_answer());
    }
    let own = accounts::namespace(accounts, user.uid).await;
    let owner =
        id.namespace().map(|name| format!("apart from the user or group {name}, ")).unwrap_or_default();
    refuse(format!(
        "{owner}only root and curators may change {id}; you may use names that start with {own}/ or with the name of one of your groups"
    ))
}

/// Whether a repository is in the namespace of this user, or in that of one of their groups.
pub async fn is_namesake(accounts: &Arc<dyn AccountNames>, user: Option<&User>, id: &RepoId) -> bool {
    let Some(user) = user else { return false };
    namespace_of(accounts, user, id).await != NameOwner::Other
}

/// Whose namespace a repository is in, for this user.
async fn namespace_of(accounts: &Arc<dyn AccountNames>, user: &User, id: &RepoId) -> NameOwner {
    let Some(name) = id.namespace() else { return NameOwner::Other };
    match accounts::own_group(accounts, user, name).await {
        Some(gid) => NameOwner::Group(gid),
        None if name == accounts::numbered(user.uid)
            || name == accounts::namespace(accounts, user.uid).await =>
        {
            NameOwner::Own
        }
        None => NameOwner::Other,
    }
}

/// To whom a restricted repository of this name would belong once this user has changed it. Fails if the directory
/// service cannot say whose name it is.
pub async fn owners(accounts: &Arc<dyn AccountNames>, user: Option<&User>, id: &RepoId) -> Result<Owners> {
    let mut owners = Owners::default();
    let Some(user) = user else { return Ok(owners) };
    let namespace = id.namespace().unwrap_or_default();
    let namesake = accounts::user_id(accounts, namespace).await;
    let group = accounts::group_id(accounts, namespace).await;
    if namesake.is_none() && group.is_none() && accounts::may_hide(accounts, user.uid, namespace).await {
        return Err(accounts::no_answer());
    }
    // Many sites have a group with the name of each user, to which they may add others.
    owners.is_member = namesake != Some(user.uid) && group.is_some_and(|group| user.gids.contains(&group));
    owners.group = if owners.is_member || namesake.is_none() { group } else { None };
    if user.uid != NOBODY {
        owners.users.extend(namesake.into_iter().chain([user.uid]));
    }
    Ok(owners)
}

/// Fails unless the user owns the repository. In a shared directory, all readers can write, so its
/// permissions do not say who decides about them.
pub fn require_owner(gate: &RepoGate, user: &User, id: &RepoId) -> Result<()> {
    if user.uid == 0 || gate.owners.contains(&user.uid) || user.gids.contains(&gate.group) {
        return Ok(());
    }
    Err(Error::new(Kind::NotPermitted, format!("only the owners of {id} decide who may read it")))
}

pub fn refused(refusal: ReadersRefusal, id: &RepoId) -> Error {
    let reason = match refusal {
        ReadersRefusal::UnknownUser => {
            "only users that this node can identify may use private or gated repositories".into()
        }
        ReadersRefusal::UpstreamDecides => format!("the upstream Hub decides who may read {id}"),
        ReadersRefusal::IsPublic => {
            format!("everybody can read {id}; `hfcache share repo {id} --public --remove` makes it private")
        }
        ReadersRefusal::SetByHand => {
            format!(
                "somebody has set the permissions of {id} by hand; root can replace them with `hfcache share set`"
            )
        }
        ReadersRefusal::IsOwner => format!("the owners of {id} can always read it"),
    };
    Error::new(Kind::NotPermitted, reason)
}

/// Who pays for what a user adds to a repository.
pub async fn payer(
    settings: &ManagedSettings,
    accounts: &Arc<dyn AccountNames>,
    user: &User,
    id: &RepoId,
) -> Option<Payer> {
    payer::payer(user, Holding::Brought(namespace_of(accounts, user, id).await), settings.curators)
}

/// A pin without an owner was made by root, through the mount.
pub(crate) fn is_own(pin: &Pin, user: Option<&User>) -> bool {
    pin.pod.is_none() && user.is_some_and(|user| user.uid == pin.owner.unwrap_or(0))
}

/// Fails if one of these pins belongs to somebody else.
pub async fn require_unpinned(
    accounts: &Arc<dyn AccountNames>,
    user: Option<&User>,
    id: &RepoId,
    pins: Vec<&Pin>,
) -> Result<()> {
    require_no_pods(id, pins.iter().copied())?;
    let Some(pin) = pins.into_iter().find(|pin| !is_own(pin, user)) else { return Ok(()) };
    let owner = accounts::namespace(accounts, pin.owner.unwrap_or(0)).await;
    let reason = format!(
        "{owner} has pinned {id}; they can remove their pin with `hfcache unpin {id}`, or root with --all-users"
    );
    Err(Error::new(Kind::NotPermitted, reason))
}
