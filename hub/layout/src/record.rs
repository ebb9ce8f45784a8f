//! The record of a commit: what the cache remembers beside its files. The rules take their inputs from it.
//! docs/formats/cache.md describes how it is stored.

use super::card::{self, README};
use super::in_place::InPlace;
use super::origin::{CommitSource, Origin};
use super::tree::Tree;
use super::weights::WeightSet;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The attribute with the [`Intake`] on the origin of a commit, and with the [`ListFacts`] on its list of files.
pub const RECORD: &[u8] = b"trusted.hfcache.record";
/// The attribute with the [`HubAnswer`], on the file that records the last use. It is written without a lock.
pub const ANSWER: &[u8] = b"trusted.hfcache.answer";
/// Most characters of a task, licence or other word from a card or configuration.
const WORD_MAX: usize = 200;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CommitRecord {
    /// `None` if a client or root has written the commit.
    pub origin: Option<Origin>,
    pub intake: Intake,
    /// `None` if nobody has stored the list of its files.
    pub list: Option<ListFacts>,
    pub answer: Option<HubAnswer>,
    /// When it was last used, or else when it was stored.
    pub used: Timestamp,
}

/// What was true when the commit came, and cannot be found out later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Intake {
    pub audience: Audience,
    /// The time of the last use as long as nobody has used the commit.
    pub unused_at: Option<Timestamp>,
}

/// Who may see a commit if the upstream Hub chooses the readers of its repository. It only grows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Audience {
    Everybody,
    /// The users who could read the commit when it came, and those to whom the Hub has offered it since.
    Users(BTreeSet<u32>),
}

/// What the list of a commit's files says, for those who need not read all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListFacts {
    /// The size and modification time of the list. The facts are void if it has others.
    pub stamp: (u64, Timestamp),
    pub files: u64,
    /// The files and directories of a complete snapshot.
    pub names: u64,
    pub bytes: u64,
    /// The blob and the size of the largest file.
    pub largest: Option<(String, u64)>,
    /// Whether the commit was made in a cluster. Only then does it have a date and a parent.
    pub is_local: bool,
    pub date: Option<Timestamp>,
    pub parent: Option<String>,
    /// Whether the list has a description of the repository, and whether that calls it gated or private.
    pub is_described: bool,
    pub is_restricted: bool,
    /// Whether the snapshot was found to have no file that the list lacks.
    pub has_no_extras: bool,
    pub task: Option<String>,
    pub license: Option<String>,
    /// The blob of a card that may tell the task and the licence, and that nobody has read yet.
    pub unread_card: Option<String>,
    /// The formats of all its weights, and the number of files for each pattern of shards.
    pub formats: BTreeSet<String>,
    pub shards: BTreeMap<String, u64>,
}

/// To whom the upstream Hub offers everything that the cache has of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Offer {
    /// A gateway can download it without the token of a user.
    Site,
    /// The commit is behind a gate.
    Admitted,
    /// The commit is gone or private, or the rules of the site forbid it.
    Nobody,
}

/// What the upstream Hub has last said about a commit. A failure to ask is no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubAnswer {
    pub offer: Offer,
    pub time: Timestamp,
}

impl HubAnswer {
    /// An answer that is so old that eviction and backups ask again. Until then, a backup saves the commit.
    pub const IN_DOUBT: Self = Self { offer: Offer::Nobody, time: Timestamp(0) };
}

/// Whether the Hub's description calls a repository gated or private.
pub fn is_restricted(about: &Value) -> bool {
    about["private"] == true || !matches!(about["gated"], Value::Null | Value::Bool(false))
}

pub fn word(text: Option<&str>) -> Option<String> {
    text.map(|text| text.chars().take(WORD_MAX).collect())
}

impl CommitRecord {
    /// Whether a gateway has downloaded it.
    pub fn is_download(&self) -> bool {
        self.origin.as_ref().is_some_and(Origin::is_download)
    }

    /// The user whose token has fetched it from a private repository, and for whom it counts.
    pub fn private_owner(&self) -> Option<u32> {
        self.origin.as_ref().filter(|origin| origin.is_download())?.uid
    }

    /// The user whose directory was imported.
    pub fn source_owner(&self) -> Option<u32> {
        self.origin.as_ref()?.import.as_ref()?.owner
    }

    pub fn is_public_download(&self) -> bool {
        self.is_download() && self.private_owner().is_none()
    }

    /// Whether it was made in a cluster, so that no Hub has it.
    pub fn is_upload(&self) -> bool {
        let came_as_upload =
            || self.origin.as_ref().is_some_and(|origin| origin.source == CommitSource::Upload);
        // Its list may be lost.
        !self.is_download() && self.list.as_ref().map_or_else(came_as_upload, |list| list.is_local)
    }

    /// The directory of the site that can bring its files.
    pub fn in_place(&self) -> Option<&InPlace> {
        self.origin.as_ref()?.in_place.as_ref()
    }

    /// Whether nothing outside of the cluster has it.
    pub fn is_only_here(&self) -> bool {
        self.is_upload() && self.in_place().is_none()
    }

    /// Whether its list has come straight from the Hub.
    pub fn has_hub_list(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.confirmed || origin.is_download())
            && self.list.as_ref().is_some_and(|list| list.is_described)
    }

    /// Whether it was stored, but nobody has asked for it since. An import sets the time to zero.
    pub fn is_unread(&self) -> bool {
        self.origin.is_some() && (self.intake.unused_at == Some(self.used) || self.used == Timestamp(0))
    }

    /// Whether pruning and squashes take it however new it is. A download has come because somebody wants it.
    pub fn is_unclaimed(&self) -> bool {
        self.is_unread() && !self.is_download()
    }

    /// When it was made in a cluster, or else when it came into the cache.
    pub fn time(&self) -> Option<Timestamp> {
        self.list.as_ref().and_then(|list| list.date).or(self.origin.as_ref().map(Origin::timestamp))
    }

    /// A public download is itself an answer of the Hub, and so is its list for a public import.
    pub fn last_answer(&self) -> Option<HubAnswer> {
        let is_open = if self.is_download() {
            self.is_public_download() && self.intake.audience == Audience::Everybody
        } else {
            self.has_hub_list() && self.list.as_ref().is_some_and(|list| !list.is_restricted)
        };
        let arrival = if is_open { self.origin.as_ref() } else { None };
        self.answer.or(arrival.map(|origin| HubAnswer { offer: Offer::Site, time: origin.timestamp() }))
    }
}

impl Default for Audience {
    fn default() -> Self {
        Self::Users(BTreeSet::new())
    }
}

impl Audience {
    /// Whether a user may see the commit. `None` asks whether everybody may.
    pub fn includes(&self, user: Option<u32>) -> bool {
        match self {
            Self::Everybody => true,
            Self::Users(users) => user.is_some_and(|uid| users.contains(&uid)),
        }
    }

    pub fn add(&mut self, user: Option<u32>) {
        match (self, user) {
            (Self::Users(users), Some(uid)) => drop(users.insert(uid)),
            (audience, _) => *audience = Self::Everybody,
        }
    }
}

impl ListFacts {
    pub fn of(tree: &Tree, stamp: (u64, Timestamp)) -> Self {
        let (info, made) = (&tree.about["info"], &tree.about["commit"]);
        let sets = WeightSet::all(tree.files.iter().map(|file| (file.path.as_str(), file.size, true)));
        let largest = tree.files.iter().max_by_key(|file| file.size);
        let date = made["date"].as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
        let mut facts = Self {
            stamp,
            files: tree.files.len() as u64,
            names: tree.names(),
            bytes: tree.files.iter().map(|file| file.size).fold(0, u64::saturating_add),
            largest: largest.map(|file| (file.etag().to_owned(), file.size)),
            is_local: tree.is_local(),
            date: date.and_then(|date| date.as_nanosecond().try_into().ok()).map(Timestamp),
            parent: word(made["parent"].as_str()),
            is_described: tree.is_described(),
            is_restricted: is_restricted(info),
            formats: WeightSet::cached_formats(&sets),
            shards: sets
                .into_iter()
                .filter(|set| set.files > 1)
                .map(|set| (set.pattern, set.files))
                .collect(),
            ..Self::default()
        };
        facts.describe(info);
        if facts.task.is_none() && facts.license.is_none() {
            facts.unread_card = tree.file(README).map(|card| card.etag().to_owned());
        }
        facts
    }

    /// Takes the task and the licence from a description or card.
    pub fn describe(&mut self, info: &Value) {
        self.task = word(card::task(info));
        self.license = word(card::license(info));
        self.unread_card = None;
    }

    /// The formats of which a snapshot with these files has all shards.
    pub fn formats_among<'a>(&self, paths: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
        let mut sets = WeightSet::all(paths.map(|path| (path, 0, true)));
        for set in &mut sets {
            set.files = self.shards.get(&set.pattern).copied().unwrap_or(set.files);
        }
        WeightSet::cached_formats(&sets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::RepoFile;

    #[test]
    fn a_format_needs_all_shards_of_the_list() {
        let paths = ["m-0-of-1.safetensors", "m-1-of-1.safetensors", "m.onnx"];
        let files = paths.map(|path| RepoFile::of_blob(path.into(), "0".repeat(40), 1));
        let facts = ListFacts::of(&Tree::of(files.into()), Default::default());
        assert_eq!(Vec::from_iter(&facts.formats), ["ONNX", "safetensors"]);
        assert_eq!(Vec::from_iter(facts.formats_among(paths[1..].iter().copied())), ["ONNX"]);
    }

    #[test]
    fn an_audience_only_grows() {
        let mut audience = Audience::default();
        audience.add(Some(7));
        assert!(audience.includes(Some(7)) && !audience.includes(Some(8)) && !audience.includes(None));
        audience.add(None);
        audience.add(Some(9));
        assert_eq!(audience, Audience::Everybody);
    }

    #[test]
    fn stored_records_stay_readable() {
        let intake: Intake = serde_json::from_str(r#"{"audience":{"users":[7]},"unused_at":5}"#).unwrap();
        assert_eq!(intake, Intake { audience: Audience::Users([7].into()), unused_at: Some(Timestamp(5)) });
        let answer: HubAnswer = serde_json::from_str(r#"{"offer":"admitted","time":5}"#).unwrap();
        assert_eq!(answer, HubAnswer { offer: Offer::Admitted, time: Timestamp(5) });
    }
}
