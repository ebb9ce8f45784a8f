//! Who may change which repository of a managed cache.

use crate::accounts::{self, AccountNames};
use crate::cache::pins::require_no_pods;
use crate::layout::managed::ManagedSettings;
use crate::layout::pins::Pin;
use crate::layout::repo_id::RepoId;
use hfcache_base::access::{NOBODY, User};
use hfcache_base::meta::Payer;
use hfcache_base::{Error, Kind, Result};
use std::sync::Arc;

/// Users have their own namespace and those of their groups. Root and curators have all.
pub(crate) async fn authorize(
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
    if user.uid == 0 || settings.curators.is_some_and(|curators| user.gids.contains(&curators)) {
        return Ok(());
    }
    let own = accounts::namespace(accounts, user.uid).await;
    match id.namespace() {
        Some(namespace)
            if namespace == own
                || namespace == accounts::numbered(user.uid)
                || accounts::own_group(accounts, user, namespace).await.is_some() =>
        {
            Ok(())
        }
        _ => refuse(format!(
            "only root and curators may change {id}; you may use names that start with {own}/ or with the name of one of your groups"
        )),
    }
}

/// Who pays for what a user adds to a repository: they, and the group of the namespace or else their own.
/// What root adds, or a curator under the name of somebody else, is for everybody.
pub(crate) async fn payer(
    settings: &ManagedSettings,
    accounts: &Arc<dyn AccountNames>,
    user: &User,
    id: &RepoId,
) -> Option<Payer> {
    let uid = Some(user.uid).filter(|uid| *uid != 0)?;
    let namespace = id.namespace()?;
    if let Some(gid) = accounts::own_group(accounts, user, namespace).await {
        return Some(Payer { uid, gid });
    }
    let is_curator = settings.curators.is_some_and(|curators| user.gids.contains(&curators));
    let pays = !is_curator
        || namespace == accounts::numbered(uid)
        || namespace == accounts::namespace(accounts, uid).await;
    pays.then(|| Payer { uid, gid: user.gids.first().copied().unwrap_or(uid) })
}

/// A pin without an owner was made by root, through the mount.
pub(crate) fn is_own(pin: &Pin, user: Option<&User>) -> bool {
    pin.pod.is_none() && user.is_some_and(|user| user.uid == pin.owner.unwrap_or(0))
}

/// Fails if one of these pins belongs to somebody else.
pub(crate) async fn require_unpinned(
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
