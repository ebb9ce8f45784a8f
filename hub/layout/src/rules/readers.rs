//! Who may read a repository. The answer is stored as the permissions of its directory, which the kernel and
//! the endpoint of every node enforce. Pure.

use super::planted::RepoBug;
use hfcache_base::access::{Ownership, READ, SEARCH, User, is_private, may};
use hfcache_base::acl::{Acl, Tag};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The attribute of a directory that has its [`RepoGate`] as JSON.
pub const GATE: &[u8] = b"trusted.hfcache.gate";
/// The attribute of a directory whose readers the upstream Hub chooses.
pub const GATED_UPSTREAM: &[u8] = b"trusted.hfcache.gated";
/// Most users and groups that a [`RepoGate`] names. They must fit into an access control list.
pub const NAMED_MAX: usize = 500;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Readers {
    Everybody,
    Group(u32),
    /// The owners of the repository, and those whom they accept or have named.
    Gate(RepoGate),
    /// The users whom the upstream Hub has let in.
    Upstream(BTreeSet<u32>),
    /// Permissions that somebody has set by hand.
    Custom {
        mode: u32,
        uid: u32,
        gid: u32,
        acl: Option<Vec<u8>>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Approval {
    /// Whoever asks is accepted.
    Auto,
    Manual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessStatus {
    Pending,
    Accepted,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepoGate {
    pub approval: Approval,
    /// Whether only the owners may read, and nobody can ask for access.
    pub private: bool,
    pub owners: BTreeSet<u32>,
    /// The group whose members are owners, too.
    pub group: u32,
    /// The request of each user, with the time of its last change in nanoseconds.
    pub requests: BTreeMap<u32, (AccessStatus, i64)>,
    /// The readers with whom the owners have shared the repository.
    #[serde(default, skip_serializing_if = "ReaderList::is_empty")]
    pub guests: ReaderList,
    /// Nobody has asked for a gate. This only names the readers of a private repository.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_private: bool,
}

/// Users and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderList {
    pub users: BTreeSet<u32>,
    pub groups: BTreeSet<u32>,
}

impl ReaderList {
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.groups.is_empty()
    }
}

/// The attribute [`GATE`]. It only counts while the directory is closed and has one of these groups, so
/// permissions that somebody sets by hand replace it.
#[derive(Serialize)]
pub struct GateRecord {
    #[serde(flatten)]
    pub gate: RepoGate,
    /// Set while the directory changes its group, so that an interrupted change does not lose the gate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_group: Option<u32>,
}

impl GateRecord {
    /// Parses a record in two steps, because serde cannot read the numeric keys of the requests into a
    /// flattened field.
    fn parse(json: &[u8]) -> Option<Self> {
        let other_group = serde_json::from_slice::<serde_json::Value>(json).ok()?["other_group"].as_u64();
        Some(Self {
            gate: serde_json::from_slice(json).ok()?,
            other_group: other_group.and_then(|gid| gid.try_into().ok()),
        })
    }
}

/// What a user asks for. `None` leaves a setting as it is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wish {
    pub private: Option<bool>,
    /// `Some(None)` removes the gate.
    pub approval: Option<Option<Approval>>,
}

impl Wish {
    pub const PRIVATE: Self = Self { private: Some(true), approval: None };
    /// Public, and without a gate.
    pub const PUBLIC: Self = Self { private: Some(false), approval: Some(None) };
}

#[derive(Clone, Copy, Debug)]
pub enum ReadersChange {
    /// The repository is new. A removal or an administrator may have left a rule for its name.
    Create(Wish),
    Settings(Wish),
    /// The repository moves to another namespace.
    Move,
}

/// To whom a restricted repository would belong, by its name and by the user who changes it.
#[derive(Clone, Debug, Default)]
pub struct Owners {
    /// The user who changes the repository, and the user of the namespace. Empty if the former is unknown.
    pub users: BTreeSet<u32>,
    /// The group of the namespace, and whether that user is in it.
    pub group: Option<u32>,
    pub is_member: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadersRefusal {
    UnknownUser,
    UpstreamDecides,
    IsPublic,
    SetByHand,
    IsOwner,
}

impl RepoGate {
    /// The readers of a private repository without a gate.
    pub fn private(owners: BTreeSet<u32>) -> Self {
        Self {
            approval: Approval::Manual,
            private: true,
            owners,
            group: 0,
            requests: BTreeMap::new(),
            guests: ReaderList::default(),
            is_only_private: true,
        }
    }

    /// Whether it lets this user in, whatever their groups are.
    pub(crate) fn admits(&self, uid: u32) -> bool {
        let is_accepted = matches!(self.requests.get(&uid), Some((AccessStatus::Accepted, _)));
        self.owners.contains(&uid) || self.guests.users.contains(&uid) || is_accepted && !self.private
    }

    pub fn admitted(&self) -> impl Iterator<Item = u32> {
        let known = self.owners.iter().chain(&self.guests.users).chain(self.requests.keys());
        known.copied().filter(|uid| self.admits(*uid)).collect::<BTreeSet<_>>().into_iter()
    }

    /// The named entries that the access control list of its directory must have.
    pub fn entries(&self) -> Vec<Tag> {
        self.admitted().map(Tag::User).chain(self.guests.groups.iter().copied().map(Tag::Group)).collect()
    }

    fn admits_group(&self, gid: u32) -> bool {
        gid == self.group || self.guests.groups.contains(&gid)
    }

    /// A group alone needs no list.
    fn simplified(self) -> Readers {
        let is_group = self.is_only_private && self.owners.is_empty() && self.guests.is_empty();
        if is_group { Readers::Group(self.group) } else { Readers::Gate(self) }
    }

    /// Whether this user is in, or gets in by asking.
    fn could_admit(&self, uid: u32) -> bool {
        self.admits(uid) || self.is_open() && !self.requests.contains_key(&uid)
    }

    fn is_open(&self) -> bool {
        self.approval == Approval::Auto && !self.private
    }
}

/// The primary group of a user owns nothing, because it may contain everybody.
impl Owners {
    fn private(&self, guests: ReaderList) -> Result<Readers, ReadersRefusal> {
        let owners = if self.is_member { BTreeSet::new() } else { self.known_users()? };
        Ok(RepoGate { group: self.group.unwrap_or(0), guests, ..RepoGate::private(owners) }.simplified())
    }

    fn gate(&self, approval: Approval, private: bool) -> Result<RepoGate, ReadersRefusal> {
        let group = self.group.unwrap_or(0);
        Ok(RepoGate {
            approval,
            private,
            group,
            is_only_private: false,
            ..RepoGate::private(self.known_users()?)
        })
    }

    fn known_users(&self) -> Result<BTreeSet<u32>, ReadersRefusal> {
        Some(self.users.clone()).filter(|users| !users.is_empty()).ok_or(ReadersRefusal::UnknownUser)
    }
}

impl Readers {
    /// Reads the rule from a directory, its access control list, and its attributes [`GATE`] and
    /// [`GATED_UPSTREAM`].
    pub fn of(dir: Ownership, acl: Option<&[u8]>, gate: Option<&[u8]>, is_upstream: bool) -> Self {
        let list =
            acl.and_then(|acl| Acl::parse(acl).ok().flatten()).unwrap_or_else(|| Acl::of_mode(dir.mode));
        let reads = |permissions: u32| permissions & (READ | SEARCH) == READ | SEARCH;
        let custom =
            Self::Custom { mode: dir.mode, uid: dir.uid, gid: dir.gid, acl: acl.map(<[u8]>::to_vec) };
        if !is_private(dir) {
            return if list.entries().iter().all(|(_, may)| reads(*may)) { Self::Everybody } else { custom };
        }
        let record = gate.and_then(GateRecord::parse);
        match record.filter(|record| record.gate.group == dir.gid || record.other_group == Some(dir.gid)) {
            Some(record) => Self::Gate(record.gate),
            None if is_upstream => Self::Upstream(named_users(&list).collect()),
            None if list.is_mode() && reads(dir.mode >> 3) => Self::Group(dir.gid),
            None => custom,
        }
    }

    /// Who may read after a change.
    pub fn after(&self, change: ReadersChange, owners: &Owners) -> Result<Self, ReadersRefusal> {
        match (change, self) {
            (ReadersChange::Create(wish), _) => match Self::Everybody.granted(wish, owners)? {
                // Clients also say "public" when their user has said nothing.
                Self::Everybody => Ok(self.clone()),
                restricted => Ok(restricted),
            },
            (ReadersChange::Settings(wish), _) => self.granted(wish, owners),
            (ReadersChange::Move, Self::Gate(old)) if !old.is_only_private => {
                let (requests, guests) = (old.requests.clone(), old.guests.clone());
                let mut new = RepoGate { requests, guests, ..owners.gate(old.approval, old.private)? };
                new.requests.retain(|uid, _| !owners.users.contains(uid));
                Ok(Self::Gate(new))
            }
            (ReadersChange::Move, Self::Group(_) | Self::Gate(_)) if !RepoBug::KeptReaders.is_planted() => {
                owners.private(self.guests())
            }
            (ReadersChange::Move, _) => Ok(self.clone()),
        }
    }

    fn granted(&self, wish: Wish, owners: &Owners) -> Result<Self, ReadersRefusal> {
        let (was_private, old_approval) = match self {
            Self::Everybody => (false, None),
            Self::Gate(gate) if gate.is_only_private => (gate.private, None),
            Self::Gate(gate) => (gate.private, Some(gate.approval)),
            Self::Group(_) | Self::Upstream(_) => (true, None),
            Self::Custom { mode, uid, gid, .. } => {
                (is_private(Ownership { mode: *mode, uid: *uid, gid: *gid }), None)
            }
        };
        let private = wish.private.unwrap_or(was_private);
        match (wish.approval.unwrap_or(old_approval), self) {
            (Some(_), Self::Upstream(_)) => Err(ReadersRefusal::UpstreamDecides),
            (Some(approval), Self::Gate(old)) if !old.is_only_private => {
                Ok(Self::Gate(RepoGate { approval, private, ..old.clone() }))
            }
            (Some(approval), _) => {
                Ok(Self::Gate(RepoGate { guests: self.guests(), ..owners.gate(approval, private)? }))
            }
            (None, _) if private == was_private && old_approval.is_none() => Ok(self.clone()),
            (None, _) if private => owners.private(self.guests()),
            (None, _) => Ok(Self::Everybody),
        }
    }

    fn guests(&self) -> ReaderList {
        if let Self::Gate(gate) = self { gate.guests.clone() } else { ReaderList::default() }
    }

    /// The rule in a form that can name users and groups.
    fn as_gate(&self) -> Result<RepoGate, ReadersRefusal> {
        match self {
            Self::Gate(gate) => Ok(gate.clone()),
            Self::Group(group) => Ok(RepoGate { group: *group, ..RepoGate::private(BTreeSet::new()) }),
            Self::Everybody => Err(ReadersRefusal::IsPublic),
            Self::Upstream(_) => Err(ReadersRefusal::UpstreamDecides),
            Self::Custom { .. } => Err(ReadersRefusal::SetByHand),
        }
    }

    /// Who may read once it is shared with these, too.
    pub fn with(&self, named: &ReaderList) -> Result<Self, ReadersRefusal> {
        let mut gate = self.as_gate()?;
        gate.guests.users.extend(&named.users - &gate.owners);
        gate.guests.groups.extend(named.groups.iter().filter(|gid| **gid != gate.group));
        Ok(gate.simplified())
    }

    /// Who may read once it is no longer shared with these. Those to whom its name belongs always stay.
    pub fn without(&self, named: &ReaderList, owners: &Owners) -> Result<Self, ReadersRefusal> {
        let mut gate = self.as_gate()?;
        let is_owner = |uid: &u32| owners.users.contains(uid) && gate.owners.contains(uid);
        let loses_group = named.groups.contains(&gate.group);
        if named.users.iter().any(is_owner) || loses_group && owners.group == Some(gate.group) {
            return Err(ReadersRefusal::IsOwner);
        }
        if loses_group {
            gate.group = owners.group.unwrap_or(0);
            gate.owners.extend(owners.known_users()?);
        }
        gate.owners = &gate.owners - &named.users;
        gate.guests.users = &gate.guests.users - &named.users;
        gate.guests.groups = &gate.guests.groups - &named.groups;
        // Otherwise, an automatic gate would accept them again.
        for (_, (status, _)) in gate.requests.iter_mut().filter(|(uid, _)| named.users.contains(uid)) {
            *status = AccessStatus::Rejected;
        }
        Ok(gate.simplified())
    }

    /// Who can read besides root; `None` is everybody.
    pub fn list(&self) -> Option<ReaderList> {
        let tags = match self {
            Self::Everybody => return None,
            Self::Group(gid) => vec![Tag::Group(*gid)],
            Self::Gate(gate) => [gate.entries(), vec![Tag::Group(gate.group)]].concat(),
            Self::Upstream(users) => users.iter().copied().map(Tag::User).collect(),
            Self::Custom { mode, uid, gid, acl } => {
                let acl = acl.as_deref().and_then(|acl| Acl::parse(acl).ok().flatten());
                let dir = Ownership { mode: *mode, uid: *uid, gid: *gid };
                if !is_private(dir) {
                    return None;
                }
                let reads = |uid, gids| may(Some(&User { uid, gids }), dir, acl.as_ref(), READ | SEARCH);
                let named = acl.iter().flat_map(|acl| acl.entries()).map(|(tag, _)| *tag);
                let is_reader = |tag: &Tag| match *tag {
                    Tag::User(uid) => reads(uid, Vec::new()),
                    Tag::Group(gid) => reads(u32::MAX, vec![gid]),
                    _ => false,
                };
                named.chain([Tag::User(*uid), Tag::Group(*gid)]).filter(is_reader).collect()
            }
        };
        let mut list = ReaderList::default();
        for tag in tags {
            match tag {
                Tag::User(uid @ 1..) => list.users.insert(uid),
                Tag::Group(gid @ 1..) => list.groups.insert(gid),
                _ => continue,
            };
        }
        Some(list)
    }

    pub fn admit(&self, user: &User) -> bool {
        user.uid == 0
            || match self {
                Self::Everybody => true,
                Self::Group(gid) => user.gids.contains(gid),
                Self::Gate(gate) => {
                    gate.admits(user.uid) || user.gids.iter().any(|gid| gate.admits_group(*gid))
                }
                Self::Upstream(users) => users.contains(&user.uid),
                Self::Custom { mode, uid, gid, acl } => {
                    let acl = acl.as_deref().and_then(|acl| Acl::parse(acl).ok().flatten());
                    may(
                        Some(user),
                        Ownership { mode: *mode, uid: *uid, gid: *gid },
                        acl.as_ref(),
                        READ | SEARCH,
                    )
                }
            }
    }

    /// Whether everybody who can get in under this rule could do so under the other one. Nobody knows the
    /// members of a group, so different groups never contain each other.
    pub fn is_within(&self, other: &Self) -> bool {
        match (self, other) {
            (_, Self::Everybody) | (Self::Upstream(_), Self::Upstream(_)) => true,
            (Self::Gate(this), Self::Gate(other)) => {
                let mut known = this.admitted().chain(other.requests.keys().copied());
                (other.admits_group(this.group) || this.group == 0)
                    && this.guests.groups.iter().all(|gid| other.admits_group(*gid))
                    && (other.is_open() || !this.is_open())
                    && known.all(|uid| !this.could_admit(uid) || other.could_admit(uid))
            }
            (Self::Group(gid), Self::Gate(other)) => other.admits_group(*gid),
            _ => self == other,
        }
    }
}

/// The users that an access control list names.
pub fn named_users(list: &Acl) -> impl Iterator<Item = u32> {
    list.entries().iter().filter_map(|(tag, _)| if let Tag::User(uid) = tag { Some(*uid) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReadersChange::{Create, Move, Settings};

    const PRIVATE: Wish = Wish::PRIVATE;
    const PUBLIC: Wish = Wish { private: Some(false), approval: None };

    fn alice(group: Option<u32>) -> Owners {
        Owners { users: BTreeSet::from([1]), group, is_member: group.is_some() }
    }

    fn only_alice() -> Readers {
        Readers::Gate(RepoGate::private([1].into()))
    }

    fn named(users: &[u32], groups: &[u32]) -> ReaderList {
        ReaderList { users: users.iter().copied().collect(), groups: groups.iter().copied().collect() }
    }

    fn gate(approval: Approval, requests: &[(u32, AccessStatus)]) -> RepoGate {
        let requests = requests.iter().map(|(uid, status)| (*uid, (*status, 0))).collect();
        RepoGate { requests, ..alice(None).gate(approval, false).unwrap() }
    }

    #[test]
    fn a_new_repository_gets_what_was_asked_for_or_else_the_old_rule() {
        let left = Readers::Gate(gate(Approval::Auto, &[(2, AccessStatus::Accepted)]));
        assert_eq!(left.after(Create(PRIVATE), &alice(None)), Ok(only_alice()));
        assert_eq!(left.after(Create(PRIVATE), &alice(Some(7))), Ok(Readers::Group(7)));
        assert_eq!(left.after(Create(PUBLIC), &alice(None)), Ok(left.clone()));
        assert_eq!(left.after(Create(PRIVATE), &Owners::default()), Err(ReadersRefusal::UnknownUser));
    }

    #[test]
    fn the_readers_follow_the_name() {
        assert_eq!(Readers::Group(100).after(Move, &alice(Some(7))), Ok(Readers::Group(7)));
        let old = gate(Approval::Manual, &[(2, AccessStatus::Accepted)]);
        let moved = Readers::Gate(old.clone()).after(Move, &alice(Some(7)));
        assert_eq!(moved, Ok(Readers::Gate(RepoGate { group: 7, ..old })));
    }

    #[test]
    fn settings_change_only_what_they_name() {
        let old = gate(Approval::Manual, &[(2, AccessStatus::Accepted)]);
        let closed = Readers::Gate(old.clone()).after(Settings(PRIVATE), &alice(None)).unwrap();
        assert_eq!(closed, Readers::Gate(RepoGate { private: true, ..old }));
        let no_gate = Settings(Wish { private: None, approval: Some(None) });
        assert_eq!(closed.after(no_gate, &alice(None)), Ok(only_alice()));
        assert_eq!(only_alice().after(Settings(PUBLIC), &alice(None)), Ok(Readers::Everybody));
        assert_eq!(Readers::Group(7).after(Settings(PRIVATE), &alice(None)), Ok(Readers::Group(7)));
    }

    #[test]
    fn sharing_can_be_taken_back_and_survives_a_move() {
        let guests = named(&[2], &[9]);
        for (private, owners) in [(only_alice(), alice(None)), (Readers::Group(7), alice(Some(7)))] {
            let shared = private.with(&guests).unwrap();
            assert!(
                shared.admit(&User { uid: 2, gids: vec![] }) && shared.admit(&User { uid: 3, gids: vec![9] })
            );
            assert!(private.is_within(&shared) && !shared.is_within(&private));
            assert_eq!(shared.after(Move, &alice(Some(8))).unwrap().list(), Some(named(&[2], &[8, 9])));
            assert_eq!(shared.without(&guests, &owners), Ok(private.clone()));
            assert_eq!(shared.without(&private.list().unwrap(), &owners), Err(ReadersRefusal::IsOwner));
        }
        assert_eq!(Readers::Group(100).without(&named(&[], &[100]), &alice(None)), Ok(only_alice()));
    }

    #[test]
    fn rules_are_compared_by_who_can_get_in() {
        let [none, one] =
            [&[][..], &[(2, AccessStatus::Accepted)]].map(|all| Readers::Gate(gate(Approval::Manual, all)));
        let [open, barred] =
            [&[][..], &[(2, AccessStatus::Rejected)]].map(|all| Readers::Gate(gate(Approval::Auto, all)));
        assert!(none.is_within(&one) && one.is_within(&open) && barred.is_within(&open));
        assert!(
            !one.is_within(&none)
                && !open.is_within(&one)
                && !open.is_within(&barred)
                && !one.is_within(&barred)
        );
        assert!(!Readers::Everybody.is_within(&open) && !Readers::Group(1).is_within(&Readers::Group(2)));
    }

    #[test]
    fn stored_gates_stay_readable() {
        let stored = br#"{"approval":"manual","private":false,"owners":[1],"group":0,"requests":{"2":["accepted",0]}}"#;
        let read = |gid| Readers::of(Ownership { mode: 0o750, uid: 0, gid }, None, Some(stored), false);
        assert_eq!(read(0), Readers::Gate(gate(Approval::Manual, &[(2, AccessStatus::Accepted)])));
        assert_eq!(read(5), Readers::Group(5));
    }
}
