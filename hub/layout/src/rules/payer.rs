//! Whose quota content counts for. Whatever a user keeps from being evicted counts for them. Pure.

use super::planted::RepoBug;
use hfcache_base::access::User;
use hfcache_base::meta::Payer;

/// Whose namespace a repository is in, as one user sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameOwner {
    Own,
    /// The namespace of one of the user's groups.
    Group(u32),
    Other,
}

/// Why content cannot be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The user has uploaded or imported it.
    Brought(NameOwner),
    /// Only the user's own token could fetch it, so no gateway can tell whether the Hub still has it.
    PrivateDownload,
    /// The user has pinned a download.
    Pin,
}

/// Whose quota content counts for. `None` if it counts for the cache as a whole, as what root and the
/// curators keep for everybody does.
pub fn payer(user: &User, holding: Holding, curators: Option<u32>) -> Option<Payer> {
    let is_curator = curators.is_some_and(|curators| user.gids.contains(&curators));
    let gid = match holding {
        _ if user.uid == 0 => return None,
        Holding::Brought(NameOwner::Other) | Holding::Pin if is_curator => return None,
        Holding::Brought(_) if RepoBug::FreeUpload.is_planted() => return None,
        Holding::Brought(NameOwner::Group(gid)) => gid,
        _ => user.gids.first().copied().unwrap_or(user.uid),
    };
    Some(Payer { uid: user.uid, gid })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curators_only_pay_for_what_is_their_own() {
        let curator = User { uid: 5, gids: vec![50, 9] };
        let gid = |holding, curators| payer(&curator, holding, curators).map(|payer| payer.gid);
        assert_eq!(gid(Holding::Brought(NameOwner::Group(7)), Some(9)), Some(7));
        for holding in [Holding::Brought(NameOwner::Own), Holding::PrivateDownload] {
            assert_eq!(gid(holding, Some(9)), Some(50));
        }
        for holding in [Holding::Brought(NameOwner::Other), Holding::Pin] {
            assert_eq!((gid(holding, Some(9)), gid(holding, None)), (None, Some(50)));
            assert_eq!(payer(&User::SUPERUSER, holding, None), None);
        }
    }
}
