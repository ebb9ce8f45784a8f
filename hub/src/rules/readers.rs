//! Who may read a repository. The answer is stored as the permissions of its directory, which the kernel and
//! the endpoint of every node enforce. Pure.

use super::planted::RepoBug;
use hfcache_base::access::{Ownership, READ, SEARCH, User, is_private, may};
use hfcache_base::acl::{Acl, Tag};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The attribute of a directory that has its [`RepoGate`] as JSON.
pub(crate) const GATE: &[u8] = b"trusted.hfcache.gate";
/// The attribute of a directory whose readers the upstream Hub chooses.
pub(crate) const GATED_UPSTREAM: &[u8] = b"trusted.hfcache.gated";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Readers {
    Everybody,
    Group(u32),
    /// Its owners, and those whom they accept.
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
    /// Then only the owners may read, and nobody can ask.
    pub private: bool,
    pub owners: BTreeSet<u32>,
    /// Its members are owners, too.
    pub group: u32,
    /// By user, with the time of the last change in nanoseconds.
    pub requests: BTreeMap<u32, (AccessStatus, i64)>,
}

/// The attribute [`GATE`]. It only counts while the directory is closed and has one of these groups, so
/// permissions that somebody sets by hand replace it.
#[derive(Serialize)]
pub(crate) struct GateRecord {
    #[serde(flatten)]
    pub(crate) gate: RepoGate,
    /// Set while the directory changes its group, so that an interrupted change does not lose the gate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) other_group: Option<u32>,
}

impl GateRecord {
    /// In two steps, because serde cannot read the numeric keys of the requests into a flattened field.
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
pub(crate) struct Wish {
    pub(crate) private: Option<bool>,
    /// `Some(None)` removes the gate.
    pub(crate) approval: Option<Option<Approval>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadersChange {
    /// The repository is new. A removal or an administrator may have left a rule for its name.
    Create(Wish),
    Settings(Wish),
    /// It moves to another namespace.
    Move,
}

/// To whom a restricted repository would belong, by its name and by the user who changes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners {
    /// That user, and the user of the namespace. Empty if the former is unknown.
    pub(crate) users: BTreeSet<u32>,
    /// The group of the namespace, and whether that user is in it.
    pub(crate) group: Option<u32>,
    pub(crate) is_member: bool,
    pub(crate) primary_group: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadersRefusal {
    UnknownUser,
    UpstreamDecides,
}

impl RepoGate {
    /// Whether it lets this user in, whatever their groups are.
    pub(crate) fn admits(&self, uid: u32) -> bool {
        let is_accepted = matches!(self.requests.get(&uid), Some((AccessStatus::Accepted, _)));
        self.owners.contains(&uid) || is_accepted && !self.private
    }

    pub(crate) fn admitted(&self) -> impl Iterator<Item = u32> {
        self.owners.iter().chain(self.requests.keys()).copied().filter(|uid| self.admits(*uid))
    }

    /// Whether this user is in, or gets in by asking.
    fn could_admit(&self, uid: u32) -> bool {
        self.admits(uid) || self.is_open() && !self.requests.contains_key(&uid)
    }

    fn is_open(&self) -> bool {
        self.approval == Approval::Auto && !self.private
    }
}

impl Owners {
    fn private(&self) -> Result<Readers, ReadersRefusal> {
        let group = self.group.filter(|_| self.is_member).or(self.primary_group);
        group.map(Readers::Group).ok_or(ReadersRefusal::UnknownUser)
    }

    /// The primary group is no owner of a gate, because it may contain everybody.
    fn gate(&self, approval: Approval, private: bool) -> Result<RepoGate, ReadersRefusal> {
        if self.users.is_empty() {
            return Err(ReadersRefusal::UnknownUser);
        }
        let group = self.group.unwrap_or(0);
        Ok(RepoGate { approval, private, owners: self.users.clone(), group, requests: BTreeMap::new() })
    }
}

impl Readers {
    /// Reads the rule from a directory, its access control list, and its attributes [`GATE`] and
    /// [`GATED_UPSTREAM`].
    pub(crate) fn of(dir: Ownership, acl: Option<&[u8]>, gate: Option<&[u8]>, is_upstream: bool) -> Self {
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
    pub(crate) fn after(&self, change: ReadersChange, owners: &Owners) -> Result<Self, ReadersRefusal> {
        match (change, self) {
            (ReadersChange::Create(wish), _) => match Self::Everybody.granted(wish, owners)? {
                // Clients also say "public" when their user has said nothing.
                Self::Everybody => Ok(self.clone()),
                restricted => Ok(restricted),
            },
            (ReadersChange::Settings(wish), _) => self.granted(wish, owners),
            (ReadersChange::Move, Self::Group(_)) if !RepoBug::KeptReaders.is_planted() => owners.private(),
            (ReadersChange::Move, Self::Gate(old)) => {
                let mut new =
                    RepoGate { requests: old.requests.clone(), ..owners.gate(old.approval, old.private)? };
                new.requests.retain(|uid, _| !owners.users.contains(uid));
                Ok(Self::Gate(new))
            }
            (ReadersChange::Move, _) => Ok(self.clone()),
        }
    }

    fn granted(&self, wish: Wish, owners: &Owners) -> Result<Self, ReadersRefusal> {
        let (was_private, old_approval) = match self {
            Self::Everybody => (false, None),
            Self::Gate(gate) => (gate.private, Some(gate.approval)),
            Self::Group(_) | Self::Upstream(_) => (true, None),
            Self::Custom { mode, uid, gid, .. } => {
                (is_private(Ownership { mode: *mode, uid: *uid, gid: *gid }), None)
            }
        };
        let private = wish.private.unwrap_or(was_private);
        match (wish.approval.unwrap_or(old_approval), self) {
            (Some(_), Self::Upstream(_)) => Err(ReadersRefusal::UpstreamDecides),
            (Some(approval), Self::Gate(old)) => {
                Ok(Self::Gate(RepoGate { approval, private, ..old.clone() }))
            }
            (Some(approval), _) => owners.gate(approval, private).map(Self::Gate),
            (None, _) if private == was_private && old_approval.is_none() => Ok(self.clone()),
            (None, _) if private => owners.private(),
            (None, _) => Ok(Self::Everybody),
        }
    }

    pub(crate) fn admit(&self, user: &User) -> bool {
        user.uid == 0
            || match self {
                Self::Everybody => true,
                Self::Group(gid) => user.gids.contains(gid),
                Self::Gate(gate) => gate.admits(user.uid) || user.gids.contains(&gate.group),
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
                (this.group == other.group || this.group == 0)
                    && (other.is_open() || !this.is_open())
                    && known.all(|uid| !this.could_admit(uid) || other.could_admit(uid))
            }
            (Self::Group(gid), Self::Gate(other)) => *gid == other.group,
            _ => self == other,
        }
    }
}

/// The users that an access control list names.
pub(crate) fn named_users(list: &Acl) -> impl Iterator<Item = u32> {
    list.entries().iter().filter_map(|(tag, _)| if let Tag::User(uid) = tag { Some(*uid) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReadersChange::{Create, Move, Settings};

    const PRIVATE: Wish = Wish { private: Some(true), approval: None };
    const PUBLIC: Wish = Wish { private: Some(false), approval: None };

    fn alice(group: Option<u32>) -> Owners {
        Owners { users: BTreeSet::from([1]), group, is_member: group.is_some(), primary_group: Some(100) }
    }

    fn gate(approval: Approval, requests: &[(u32, AccessStatus)]) -> RepoGate {
        let requests = requests.iter().map(|(uid, status)| (*uid, (*status, 0))).collect();
        RepoGate { requests, ..alice(None).gate(approval, false).unwrap() }
    }

    #[test]
    fn a_new_repository_gets_what_was_asked_for_or_else_the_old_rule() {
        let left = Readers::Gate(gate(Approval::Auto, &[(2, AccessStatus::Accepted)]));
        assert_eq!(left.after(Create(PRIVATE), &alice(None)), Ok(Readers::Group(100)));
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
        assert_eq!(closed.after(no_gate, &alice(None)), Ok(Readers::Group(100)));
        assert_eq!(Readers::Group(7).after(Settings(PRIVATE), &alice(None)), Ok(Readers::Group(7)));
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
