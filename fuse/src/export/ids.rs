//! Maps user and group ids between this machine and the cluster.

use super::rights::Credentials;
use hfcache_base::access::NOBODY;
use hfcache_base::acl::{Acl, Tag};
use hfcache_base::{Kind, Result, UserRange};
use std::collections::BTreeMap;

/// Who is mapped to the anonymous user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Squash {
    #[default]
    None,
    /// Root of this machine.
    Root,
    All,
}

/// A one-to-one map between local ids and cluster ids. Other ids map to themselves, unless they are already
/// taken: a user must not get the rights of another one who has the same id elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdMap {
    to_cluster: BTreeMap<u32, u32>,
    to_local: BTreeMap<u32, u32>,
}

impl IdMap {
    /// Takes pairs of local and cluster ids. Returns the first id that would be mapped twice as error.
    pub fn new(pairs: impl IntoIterator<Item = (u32, u32)>) -> Result<Self, u32> {
        let mut map = Self::default();
        for (local, cluster) in pairs {
            if map.to_cluster.insert(local, cluster).is_some_and(|before| before != cluster) {
                return Err(local);
            }
            if map.to_local.insert(cluster, local).is_some_and(|before| before != local) {
                return Err(cluster);
            }
        }
        Ok(map)
    }

    /// Whether every id maps to itself.
    pub fn is_plain(&self) -> bool {
        self.to_cluster.iter().all(|(local, cluster)| local == cluster)
    }

    /// The cluster id; `anon` if there is none.
    pub fn stored(&self, local: u32, anon: u32) -> u32 {
        self.to_cluster(local).unwrap_or(anon)
    }

    /// The cluster id, if there is one.
    pub fn to_cluster(&self, local: u32) -> Option<u32> {
        match self.to_cluster.get(&local) {
            Some(cluster) => Some(*cluster),
            None if self.to_local.contains_key(&local) => None,
            None => Some(local),
        }
    }

    /// The local id; `anon` if there is none.
    pub fn shown(&self, cluster: u32, anon: u32) -> u32 {
        self.to_local(cluster).unwrap_or(anon)
    }

    /// The local id, if there is one.
    pub fn to_local(&self, cluster: u32) -> Option<u32> {
        match self.to_local.get(&cluster) {
            Some(local) => Some(*local),
            None if self.to_cluster.contains_key(&cluster) => None,
            None => Some(cluster),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ids {
    pub squash: Squash,
    /// The anonymous user and group, as cluster ids.
    pub anon: Credentials,
    pub users: IdMap,
    pub groups: IdMap,
    /// The cluster lets this node only act as these users, with these cluster ids. Others are squashed, too.
    pub within: Option<UserRange>,
}

const NOBODY_AND_GROUP: Credentials = Credentials { uid: NOBODY, gid: NOBODY };

impl Default for Ids {
    fn default() -> Self {
        let users = IdMap::default();
        let groups = IdMap::default();
        Self { squash: Squash::None, anon: NOBODY_AND_GROUP, users, groups, within: None }
    }
}

impl Ids {
    /// Whether all ids stay the same.
    pub fn is_plain(&self) -> bool {
        !self.squashes() && self.users.is_plain() && self.groups.is_plain()
    }

    /// Squashes all users that the cluster does not accept from this node.
    #[must_use]
    pub fn limited_to(mut self, users: Option<UserRange>) -> Self {
        if users.is_some_and(|users| !users.contains(self.anon.uid)) {
            self.anon = NOBODY_AND_GROUP;
        }
        Self { within: users, ..self }
    }

    /// Whether anybody is squashed.
    pub fn squashes(&self) -> bool {
        self.squash != Squash::None || self.within.is_some()
    }

    pub fn is_squashed(&self, uid: u32) -> bool {
        let is_outside = |users: UserRange| !users.contains(self.users.stored(uid, self.anon.uid));
        match self.squash {
            Squash::Root if uid == 0 => true,
            Squash::All => true,
            Squash::None | Squash::Root => self.within.is_some_and(is_outside),
        }
    }

    /// Files that root created elsewhere also belong to its group, so that group is squashed along with root.
    pub fn is_squashed_group(&self, gid: u32) -> bool {
        gid == 0 && (self.squash != Squash::None || self.within.is_some_and(|users| !users.contains(0)))
    }

    /// The caller's identity in the cluster.
    pub fn identity(&self, uid: u32, gid: u32) -> Credentials {
        if self.is_squashed(uid) {
            return self.anon;
        }
        let gid = self.groups.stored(gid, self.anon.gid);
        let gid = if self.is_squashed_group(gid) { self.anon.gid } else { gid };
        Credentials { uid: self.users.stored(uid, self.anon.uid), gid }
    }

    /// An ACL with local ids. Entries for users and groups that have no local id are dropped: they affect
    /// nobody here.
    pub(super) fn shown_acl(&self, value: &[u8]) -> Result<Vec<u8>, Kind> {
        let Some(list) = Acl::parse(value)? else { return Ok(value.to_vec()) };
        let list = list.translated(|tag| match tag {
            Tag::User(id) => self.users.to_local(id).map(Tag::User),
            Tag::Group(id) => self.groups.to_local(id).map(Tag::Group),
            other => Some(other),
        });
        Ok(list.to_bytes())
    }

    /// An ACL with cluster ids. Local ids without a cluster id are refused: the entry would apply to the
    /// anonymous user, and so to many.
    pub(super) fn stored_acl(&self, value: &[u8]) -> Result<Vec<u8>, Kind> {
        let Some(list) = Acl::parse(value)? else { return Ok(value.to_vec()) };
        let found = list.entries().len();
        let list = list.translated(|tag| match tag {
            Tag::User(id) => self.users.to_cluster(id).map(Tag::User),
            Tag::Group(id) => self.groups.to_cluster(id).map(Tag::Group),
            other => Some(other),
        });
        if list.entries().len() == found { Ok(list.to_bytes()) } else { Err(Kind::Invalid) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::testing::raw_acl;

    #[test]
    fn maps_go_both_ways_and_nobody_slips_in_as_another() {
        let map = IdMap::new([(1001, 5001), (1002, 5002), (7, 7)]).unwrap();
        for (local, cluster) in [(1001, 5001), (1002, 5002), (7, 7), (0, 0), (42, 42)] {
            assert_eq!((map.stored(local, 99), map.shown(cluster, 99)), (cluster, local));
        }
        // The local 5001 is not the cluster's 5001, and the cluster's 1001 is not the local one.
        assert_eq!((map.stored(5001, 99), map.shown(1001, 99)), (99, 99));
        assert!(!map.is_plain() && IdMap::new([(7, 7)]).unwrap().is_plain());
        assert_eq!(IdMap::new([(1, 5), (2, 5)]), Err(5));
        assert_eq!(IdMap::new([(1, 5), (1, 6)]), Err(1));
        // Two swapped ids.
        let swap = IdMap::new([(1, 2), (2, 1)]).unwrap();
        assert_eq!((swap.stored(1, 9), swap.stored(2, 9), swap.shown(1, 9), swap.shown(2, 9)), (2, 1, 2, 1));
    }

    #[test]
    fn who_is_squashed() {
        let who = |uid, gid| Credentials { uid, gid };
        let mut ids = Ids { anon: who(99, 98), users: IdMap::new([(1001, 5001)]).unwrap(), ..Ids::default() };
        assert_eq!((ids.identity(0, 0), ids.identity(1001, 10)), (who(0, 0), who(5001, 10)));
        ids.squash = Squash::Root;
        assert_eq!((ids.identity(0, 0), ids.identity(0, 10)), (who(99, 98), who(99, 98)));
        assert_eq!((ids.identity(1001, 10), ids.identity(7, 0)), (who(5001, 10), who(7, 98)));
        ids.squash = Squash::None;
        let limited = ids.clone().limited_to("5000-6000".parse().ok());
        assert_eq!(
            (limited.identity(1001, 10), limited.identity(1001, 0)),
            (who(5001, 10), who(5001, 65_534))
        );
        assert_eq!(
            (limited.identity(0, 0), limited.identity(7, 7)),
            (who(65_534, 65_534), who(65_534, 65_534))
        );
        ids.squash = Squash::All;
        assert_eq!(ids.identity(1001, 10), who(99, 98));
        assert!(!ids.is_plain() && Ids::default().is_plain());
    }

    fn with(named: &[(u16, u16, u32)]) -> Vec<u8> {
        const NONE: u32 = u32::MAX;
        let (users, groups): (Vec<_>, Vec<_>) = named.iter().partition(|(tag, ..)| *tag == 2);
        let head = std::iter::once((1, 7, NONE)).chain(users).chain([(4, 5, NONE)]).chain(groups);
        raw_acl(&head.chain([(0x10, 7, NONE), (0x20, 0, NONE)]).collect::<Vec<_>>())
    }

    fn ids() -> Ids {
        Ids {
            users: IdMap::new([(1001, 5001)]).unwrap(),
            groups: IdMap::new([(100, 5100)]).unwrap(),
            ..Ids::default()
        }
    }

    #[test]
    fn ids_of_lists_go_both_ways() {
        let here = with(&[(2, 6, 1001), (2, 4, 7), (8, 1, 100)]);
        let there = with(&[(2, 6, 5001), (2, 4, 7), (8, 1, 5100)]);
        assert_eq!(ids().stored_acl(&here), Ok(there.clone()));
        assert_eq!(ids().shown_acl(&there), Ok(here));
    }

    #[test]
    fn who_is_nobody_here_is_in_no_list() {
        // The cluster's 1001 is not the local one, and has no local id.
        let there = with(&[(2, 6, 1001), (2, 4, 7), (8, 1, 100)]);
        assert_eq!(ids().shown_acl(&there), Ok(with(&[(2, 4, 7)])));
        // And the local 5001 is not the cluster's.
        assert_eq!(ids().stored_acl(&with(&[(2, 6, 5001)])), Err(Kind::Invalid));
        assert_eq!(ids().stored_acl(&with(&[(8, 6, 5100)])), Err(Kind::Invalid));
        let none = raw_acl(&[]);
        assert_eq!(ids().stored_acl(&none), Ok(none.clone()));
        assert_eq!(ids().shown_acl(b"\x02"), Err(Kind::Invalid));
    }
}
