//! Who may read what an import brings. Its source says who could read it before. That is believed as far as
//! it keeps people out, but only root's own files may give rights that the importer could not give.

use super::readers::{AccessStatus, Readers, RepoGate, named_users};
use crate::etag::git_oid;
use crate::origin::{CommitSource, Origin};
use crate::record::is_restricted;
use crate::repo_id::{RepoId, RepoKind};
use crate::tree::VISIBILITY;
use hfcache_base::access::{Ownership, READ, SEARCH, User, may};
use hfcache_base::acl::Acl;
use hfcache_base::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const HAS_GATE: &str = "the Hub has a gate for it";
/// The namespace of the generated names of root's imports.
const IMPORTED: &str = "imported";
const STEM_MAX: usize = 60;

/// A name that no Hub has, and that is the same in each import of a directory. `user` is `None` for root.
pub fn generated_name(kind: RepoKind, user: Option<&str>, dir: &str) -> Option<RepoId> {
    let last = dir.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let words: Vec<&str> =
        last.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let stem: String = words.join("-").chars().take(STEM_MAX).collect();
    let name = format!("{stem}_{}", &git_oid(dir.as_bytes())[..8]);
    user.into_iter().chain([IMPORTED]).find_map(|namespace| RepoId::new(kind, &format!("{namespace}/{name}")))
}

/// Who could have written a file of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Author {
    Root,
    /// This user, or root.
    User(u32),
    Anybody,
}

impl Author {
    /// Whether an origin is believed if this is who wrote it. Users may only name themselves.
    pub fn may_state(self, origin: &Origin) -> bool {
        match self {
            Self::Root => true,
            Self::User(uid) => {
                origin.uid == Some(uid) && origin.source == CommitSource::Upload && origin.in_place.is_none()
            }
            Self::Anybody => false,
        }
    }
}

/// What a source says about the readers of a repository that is not public.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restriction {
    pub readers: Readers,
    pub author: Author,
}

/// What the upstream Hub says to the site about a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HubVisibility {
    Open,
    Gated,
    /// The repository is private, or does not exist.
    Hidden,
    /// The Hub has not answered, for this reason.
    Unanswered(String),
}

/// What the Hub called a repository when its content was taken. Of two answers, the greater one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Visibility {
    Public,
    /// The Hub has no say, because it is an upload or a folder of somebody's own.
    Local,
    /// The content comes from a Hub whose answer nobody has recorded.
    Unknown,
    Gated,
    /// The Hub does not show it without a token. A deleted repository looks the same.
    Private,
}

impl Visibility {
    /// Reads it from the Hub's description of a repository.
    pub fn of(info: &Value) -> Self {
        if info["private"] == true {
            Self::Private
        } else if is_restricted(info) {
            Self::Gated
        } else {
            Self::Public
        }
    }

    /// Reads it from the `about` of a list of files. `None` if that does not say.
    pub fn stored_in(about: &Value) -> Option<Self> {
        let description =
            about.get("info").filter(|info| info.is_object()).or(about.get("gated").and(Some(about)));
        description.map(Self::of).max(Self::deserialize(&about[VISIBILITY]).ok())
    }

    /// Notes an answer of the Hub in the `about` of a list of files, so that the next bundle has it, too.
    pub fn store_in(self, about: &mut Value) {
        let is_news = !matches!(self, Self::Local | Self::Unknown) && Self::stored_in(about) < Some(self);
        if is_news && (about.is_null() || about.is_object()) {
            about[VISIBILITY] = json!(self);
        }
    }

    pub const fn is_restricted(self) -> bool {
        matches!(self, Self::Gated | Self::Private)
    }

    /// Says why not everybody may read such a repository. `None` if everybody may.
    pub const fn closed_because(self) -> Option<&'static str> {
        match self {
            Self::Public | Self::Local => None,
            Self::Unknown => Some("the bundle does not say whether it is public on the Hub"),
            Self::Gated => Some(HAS_GATE),
            Self::Private => Some("it is private on the Hub, or was deleted there"),
        }
    }
}

/// For whom somebody imports, whatever the source says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportFor {
    Everybody,
    User(u32),
    Group(u32),
}

/// What is known about the new commits of a bundle that does not restrict them.
pub struct Signs<'a> {
    /// `None` without a gateway.
    pub hub: Option<&'a HubVisibility>,
    /// What the source has recorded about the Hub's answer. A bundle always has one, if only `Unknown`.
    pub recorded: Option<Visibility>,
    /// Whether the commits have their names from a Hub, and are no plain folder.
    pub are_downloads: bool,
    /// The user who can read the repository in any case.
    pub owner: u32,
    /// The readers of the repository here.
    pub present: &'a Readers,
}

impl Signs<'_> {
    /// Chooses the readers of what a bundle or a restored directory brings, and gives the reason. `None`
    /// restricts nothing. Fails if only the Hub could tell, and it does not answer.
    pub fn readers(&self) -> Result<Option<(Readers, &'static str)>> {
        use HubVisibility::{Gated, Hidden, Open, Unanswered};
        let owner = BTreeSet::from([self.owner]);
        let admitted = Readers::Upstream(&owner - &BTreeSet::from([0]));
        let private = Readers::Gate(RepoGate::private(owner));
        let hidden = "the Hub does not show it to this site";
        let was = |visibility| self.are_downloads && self.recorded == Some(visibility);
        Ok(match (self.hub, self.present) {
            // Its readers have to show that the Hub offers them these commits, too.
            (Some(Hidden), Readers::Upstream(_)) if self.are_downloads => Some((admitted, hidden)),
            // Owners often squash a history before they publish it. The gateway opens it if the Hub has all commits.
            (Some(Open | Gated), Readers::Everybody) | (_, Readers::Upstream(_))
                if was(Visibility::Private) =>
            {
                Some((admitted, "it was private on the Hub when it was downloaded"))
            }
            (Some(Open), _) => None,
            (_, present) if *present != Readers::Everybody => None,
            (Some(Gated), _) if self.are_downloads => Some((admitted, HAS_GATE)),
            // The Hub does not know the commit of a folder, and so would admit nobody else to it.
            (Some(Gated), _) => Some((private, HAS_GATE)),
            (Some(Hidden), _) if self.are_downloads => Some((private, hidden)),
            (Some(Unanswered(_)), _) if was(Visibility::Gated) => Some((admitted, HAS_GATE)),
            (Some(Unanswered(reason)), _) if was(Visibility::Unknown) => {
                let advice = "repeat the import later, or choose its readers with --public";
                let what = format!("only the Hub knows whether it is private, but {reason}; {advice}");
                return Err(Error::new(Kind::Unavailable, what));
            }
            _ => self.recorded.and_then(Visibility::closed_because).map(|reason| (private, reason)),
        })
    }
}

impl ImportFor {
    /// The readers of the import; `None` is everybody. An importer other than root stays a reader.
    pub fn readers(self, importer: &User) -> Option<Readers> {
        let mut own = RepoGate::private(BTreeSet::from([importer.uid]));
        match self {
            Self::Everybody => return None,
            Self::User(uid) if importer.uid == 0 || importer.uid == uid => own.owners = BTreeSet::from([uid]),
            Self::User(uid) => own.guests.users = BTreeSet::from([uid]),
            Self::Group(gid) if importer.uid == 0 || importer.gids.contains(&gid) => {
                return Some(Readers::Group(gid));
            }
            Self::Group(gid) => own.guests.groups = BTreeSet::from([gid]),
        }
        Some(Readers::Gate(own))
    }
}

impl Restriction {
    /// The readers of a repository that this import creates. `namesake` is the user whose namespace it is in.
    pub fn readers_for(&self, importer: &User, namesake: Option<u32>) -> Readers {
        let owner = match self.author {
            Author::Root if importer.uid == 0 => return self.readers.clone(),
            Author::User(uid) if importer.uid == 0 => uid,
            _ => importer.uid,
        };
        let may_name = |group: u32| importer.uid == 0 || importer.gids.contains(&group);
        let mut gate = RepoGate { is_only_private: false, ..RepoGate::private(BTreeSet::from([owner])) };
        match &self.readers {
            Readers::Everybody => return Readers::Everybody,
            Readers::Group(group) if may_name(*group) => return Readers::Group(*group),
            Readers::Group(_) => gate.owners.extend(namesake),
            // The other Hub has admitted each of them personally.
            Readers::Upstream(_) => {}
            Readers::Gate(old) => {
                gate.owners.extend(namesake.filter(|uid| old.owners.contains(uid)));
                let group = if may_name(old.group) { old.group } else { 0 };
                gate = RepoGate { owners: gate.owners, group, ..old.clone() };
            }
            // A gate looks like this to those who cannot read its attribute.
            Readers::Custom { mode, uid, gid, acl } => {
                let acl = acl.as_deref().and_then(|acl| Acl::parse(acl).ok().flatten());
                let dir = Ownership { mode: *mode, uid: *uid, gid: *gid };
                let reads = |uid, gids| may(Some(&User { uid, gids }), dir, acl.as_ref(), READ | SEARCH);
                let named = acl.iter().flat_map(named_users);
                let (readers, denied): (Vec<u32>, Vec<u32>) = named.partition(|uid| reads(*uid, Vec::new()));
                gate.owners.extend(namesake.filter(|uid| readers.contains(uid)));
                gate.requests.extend(readers.into_iter().map(|uid| (uid, (AccessStatus::Accepted, 0))));
                gate.private = gate.requests.keys().all(|uid| gate.owners.contains(uid));
                // A copy gets the primary group of whoever may not give it the right one.
                let is_chosen = importer.gids.first() != Some(gid) && importer.gids.contains(gid);
                if is_chosen && denied.is_empty() && reads(u32::MAX, vec![*gid]) {
                    gate.group = *gid;
                }
            }
        }
        gate.requests.retain(|uid, _| !gate.owners.contains(uid));
        Readers::Gate(gate)
    }

    /// Fails unless the content may enter a repository that exists.
    /// `chosen` are those that a new one would get.
    pub fn require_within(&self, id: &RepoId, present: &Readers, chosen: &Readers) -> Result<()> {
        // A user's copy does not prove its group, but the repository that it was made of does.
        let is_same_group = matches!(
            (present, &self.readers),
            (Readers::Group(group), Readers::Custom { mode, gid, acl: None, .. }) if group == gid && mode & 0o050 == 0o050
        );
        if present.is_within(&self.readers) || present.is_within(chosen) || is_same_group {
            return Ok(());
        }
        let reason = format!(
            "{} may read {id} here, but only {} in the source; restrict or remove it here first, and repeat the import",
            describe(present),
            describe(&self.readers)
        );
        Err(Error::new(Kind::NotPermitted, reason))
    }
}

/// Completes the sentence "Only … may read it".
pub fn describe(readers: &Readers) -> String {
    match readers {
        Readers::Everybody => "everybody".into(),
        Readers::Group(0) => "root".into(),
        Readers::Group(group) => format!("group {group}"),
        Readers::Upstream(_) => "users whom the upstream Hub admits".into(),
        Readers::Gate(gate) => {
            let users = gate.owners.union(&gate.guests.users).filter(|uid| **uid != 0);
            let users = users.map(|uid| format!("user {uid}"));
            let groups = [&gate.group].into_iter().filter(|gid| **gid != 0).chain(&gate.guests.groups);
            let named = users.chain(groups.map(|gid| format!("group {gid}"))).collect::<Vec<_>>().join(", ");
            let named = if named.is_empty() { "root".into() } else { named };
            format!("{named}{}", if gate.private { "" } else { " and accepted users" })
        }
        Readers::Custom { mode, uid, gid, acl } => {
            let list = if acl.is_some() { " and an access control list" } else { "" };
            format!("users admitted by mode {:o} of {uid}:{gid}{list}", mode & 0o777)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALICE: u32 = 11;
    const BOB: u32 = 12;
    const CAROL: u32 = 13;
    const STAFF: u32 = 100;
    const LAB: u32 = 200;

    fn gate(owners: &[u32], group: u32, accepted: &[u32]) -> Readers {
        Readers::Gate(RepoGate {
            private: accepted.is_empty(),
            group,
            requests: accepted.iter().map(|uid| (*uid, (AccessStatus::Accepted, 0))).collect(),
            is_only_private: false,
            ..RepoGate::private(owners.iter().copied().collect())
        })
    }

    fn copied(gid: u32, named: &[u32]) -> Readers {
        let acl = named.iter().fold(Acl::of_mode(0o750), |acl, uid| acl.with_user(*uid, Some(5)));
        Readers::Custom { mode: 0o750, uid: ALICE, gid, acl: (!named.is_empty()).then(|| acl.to_bytes()) }
    }

    #[test]
    fn what_a_bundle_has_recorded_counts_with_and_without_a_gateway() {
        use Visibility::{Gated, Local, Private, Public, Unknown};
        let away = HubVisibility::Unanswered("it is away".into());
        let hubs = [
            None,
            Some(&away),
            Some(&HubVisibility::Open),
            Some(&HubVisibility::Gated),
            Some(&HubVisibility::Hidden),
        ];
        let outcome = |recorded, hub| {
            let present = &Readers::Everybody;
            let signs = Signs { hub, recorded, are_downloads: true, owner: ALICE, present };
            match signs.readers() {
                Ok(None) => "all",
                Ok(Some((Readers::Upstream(_), _))) => "admitted",
                Ok(Some((readers, _))) if readers == Readers::Gate(RepoGate::private([ALICE].into())) => {
                    "owner"
                }
                Ok(Some(_)) => "others",
                Err(_) => "fails",
            }
        };
        for (recorded, wanted) in [
            (Public, ["all", "all", "all", "admitted", "owner"]),
            (Local, ["all", "all", "all", "admitted", "owner"]),
            (Unknown, ["owner", "fails", "all", "admitted", "owner"]),
            (Gated, ["owner", "admitted", "all", "admitted", "owner"]),
            (Private, ["owner", "owner", "admitted", "admitted", "owner"]),
        ] {
            assert_eq!(hubs.map(|hub| outcome(Some(recorded), hub)), wanted, "{recorded:?}");
        }
    }

    #[test]
    fn a_restriction_outlasts_a_description_that_lacks_it() {
        let mut about = json!({ "info": { "id": "a/b", "private": false } });
        assert_eq!(Visibility::stored_in(&about), Some(Visibility::Public));
        Visibility::Private.store_in(&mut about);
        assert_eq!(Visibility::stored_in(&about), Some(Visibility::Private));
        Visibility::Public.store_in(&mut about);
        assert_eq!(Visibility::stored_in(&about), Some(Visibility::Private));
        assert_eq!(Visibility::stored_in(&Value::Null), None);
    }

    #[test]
    fn only_the_files_of_root_give_rights_that_the_importer_could_not() {
        let root = User::SUPERUSER;
        let alice = User { uid: ALICE, gids: vec![STAFF, LAB] };
        let upstream = Readers::Upstream([BOB].into());
        let bobs = gate(&[BOB], 7, &[CAROL]);
        for (importer, author, source, namesake, wanted) in [
            (&root, Author::Root, bobs.clone(), None, bobs.clone()),
            (&root, Author::Root, upstream.clone(), None, upstream.clone()),
            (&root, Author::User(ALICE), upstream.clone(), None, gate(&[ALICE], 0, &[])),
            (&root, Author::User(ALICE), bobs.clone(), None, gate(&[ALICE], 7, &[CAROL])),
            (&root, Author::Anybody, bobs.clone(), Some(BOB), gate(&[0, BOB], 7, &[CAROL])),
            (&alice, Author::Root, bobs.clone(), Some(ALICE), gate(&[ALICE], 0, &[CAROL])),
            (&alice, Author::User(BOB), upstream, Some(BOB), gate(&[ALICE], 0, &[])),
            (&alice, Author::Root, Readers::Group(LAB), None, Readers::Group(LAB)),
            (&alice, Author::Root, Readers::Group(7), Some(BOB), gate(&[ALICE, BOB], 0, &[])),
            (&alice, Author::User(ALICE), copied(STAFF, &[]), None, gate(&[ALICE], 0, &[])),
            (&alice, Author::User(ALICE), copied(STAFF, &[ALICE, BOB]), None, gate(&[ALICE], 0, &[BOB])),
            (&alice, Author::User(ALICE), copied(LAB, &[ALICE]), None, gate(&[ALICE], LAB, &[])),
        ] {
            let restriction = Restriction { readers: source, author };
            assert_eq!(restriction.readers_for(importer, namesake), wanted, "{importer:?} {restriction:?}");
        }
    }
}
