//! The requests of one user for one repository: `hub/.wanted/REPOSITORY/UID.json`.

use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{FileKind, SetAttr, Timestamp};
use hfcache_base::{Kind, Result};
use hfcache_layout::origin::unix_seconds;
use hfcache_layout::paths::WANTED;
use hfcache_layout::repo_id::{RepoId, RepoKind, is_commit, split_path};
use hfcache_layout::weights::Format;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const REQUESTS_MAX: usize = 1_000;
const PATH_MAX: usize = 1_024;
/// The largest size of a record: enough for the longest requests, if JSON escapes each character.
const BYTES_MAX: u64 = 8 << 20;
/// A repeated request only gets a new time after so many seconds.
const RENEW_AFTER: u64 = 600;
/// A download of a snapshot asks for about eight files at once before it gives up.
const BURST_FILES: usize = 6;
const BURST_SECONDS: u64 = 10;

/// What a user has asked for in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wanted {
    pub revision: String,
    /// `None` if the client has named no file.
    #[serde(default)]
    pub path: Option<String>,
    /// The client chooses from the list of files, so it may need any of them.
    #[serde(default)]
    pub all: bool,
    /// The client has asked for the list of branches and tags.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refs: bool,
}

impl Wanted {
    /// Whether git allows these names.
    pub(super) fn is_valid(&self) -> bool {
        let is_path = |path: &str, max| path.len() <= max && split_path(path).is_some();
        is_path(&self.revision, NAME_MAX)
            && !self.revision.contains(|c: char| c.is_control() || " ~^:?*[\\".contains(c))
            && self.path.as_ref().is_none_or(|path| is_path(path, PATH_MAX))
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    /// A copy of the newest request, without which 0.6.0 cannot read the record. Later releases do not need it.
    #[serde(flatten)]
    newest: Option<Wanted>,
    requests: Vec<(Wanted, u64)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The requests with their times, in seconds since 1970.
    pub(super) requests: BTreeMap<Wanted, u64>,
}

/// The lock that whoever changes or removes a record of this user holds.
pub fn lock_path(uid: u32) -> String {
    format!("{WANTED}/{uid}.lock")
}

/// Lets only root into the list, because it says who has asked for what, also for private repositories.
pub(super) async fn close_list(store: &Store) -> Result<()> {
    let dir = store.dir(WANTED).await?;
    if dir.mode & 0o077 != 0 {
        store.files.set_attr(dir.ino, SetAttr { mode: Some(0o700), ..SetAttr::default() }).await?;
    }
    Ok(())
}

impl Record {
    /// Reads a user's record. Empty if there is none, or if it is damaged.
    pub(super) async fn read(io: &dyn CacheIo, repo: &RepoId, uid: u32) -> Result<Self> {
        let path = repo.wanted_path(uid);
        if io.stat(&path).await?.is_none_or(|stat| stat.kind != FileKind::File) {
            return Ok(Self::default());
        }
        match io.read(&path, BYTES_MAX).await {
            Err(e) if e.kind() == Kind::TooLarge => Ok(Self::default()),
            json => Ok(Self::parse(repo.kind, &json?.unwrap_or_default())),
        }
    }

    fn parse(kind: RepoKind, json: &[u8]) -> Self {
        let Ok(Stored { requests, .. }) = serde_json::from_slice(json) else { return Self::default() };
        // Earlier releases have taken a listing for a request for all of a dataset.
        let narrow = |(wanted, time): (Wanted, u64)| {
            (Wanted { all: wanted.all && kind == RepoKind::Model, ..wanted }, time)
        };
        let mut requests: BTreeMap<_, _> = requests.into_iter().take(REQUESTS_MAX).map(narrow).collect();
        requests.retain(|wanted, _| wanted.is_valid());
        Self { requests }
    }

    /// Encodes the record; `None` if it is empty.
    pub(super) fn into_json(self) -> Option<Vec<u8>> {
        let newest = self.requests.iter().max_by_key(|(_, time)| **time)?.0.clone();
        serde_json::to_vec(&Stored { newest: Some(newest), requests: self.requests.into_iter().collect() })
            .ok()
    }

    pub(super) fn has_recent(&self, wanted: &Wanted, now: Timestamp) -> bool {
        self.requests.get(wanted).is_some_and(|time| unix_seconds(now).abs_diff(*time) < RENEW_AFTER)
    }

    pub(super) fn add(&mut self, kind: RepoKind, wanted: Wanted, now: Timestamp) {
        let revision = wanted.revision.clone();
        self.requests.insert(wanted, unix_seconds(now));
        if kind == RepoKind::Model && is_commit(&revision) && self.has_burst(&revision, now) {
            self.requests.insert(Wanted { revision, path: None, all: true, refs: false }, unix_seconds(now));
        }
        while self.requests.len() > REQUESTS_MAX {
            self.shrink(kind, now);
        }
    }

    /// Whether many weights have just been asked for that are not the shards of one model.
    fn has_burst(&self, commit: &str, now: Timestamp) -> bool {
        let mut files = 0;
        let mut models = BTreeSet::new();
        for (wanted, time) in &self.requests {
            if wanted.revision == commit
                && unix_seconds(now).abs_diff(*time) <= BURST_SECONDS
                && let Some(path) = wanted.path.as_deref()
                && let Some(format) = Format::of(path)
            {
                let numbered = path.split("-of-").next().unwrap_or(path);
                models.insert((format, numbered.trim_end_matches(|c: char| c.is_ascii_digit())));
                files += 1;
            }
        }
        files >= BURST_FILES && models.len() > 1
    }

    /// Asks for all of the model's revision with the most requests. If each has only one, the oldest goes. So it does
    /// for a dataset, of which the other requests bring the files nearby.
    fn shrink(&mut self, kind: RepoKind, now: Timestamp) {
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        for wanted in self.requests.keys() {
            *counts.entry(&wanted.revision).or_default() += 1;
        }
        if kind == RepoKind::Model
            && let Some((revision, 2..)) = counts.into_iter().max_by_key(|(_, count)| *count)
        {
            let revision = revision.clone();
            self.requests.retain(|wanted, _| wanted.revision != revision);
            self.requests.insert(Wanted { revision, path: None, all: true, refs: false }, unix_seconds(now));
        } else if let Some((oldest, _)) = self.requests.iter().min_by_key(|(_, time)| **time) {
            let oldest = oldest.clone();
            self.requests.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(revision: &str, path: &str) -> Wanted {
        Wanted { revision: revision.into(), path: Some(path.into()), all: false, refs: false }
    }

    fn at(seconds: usize) -> Timestamp {
        Timestamp(seconds as i64 * 1_000_000_000)
    }

    #[test]
    fn both_releases_read_what_the_other_writes() {
        let mut record = Record::default();
        record.add(RepoKind::Model, file("v1", "a"), at(5));
        record.add(RepoKind::Model, file("v2", "b"), at(7));
        let json = record.into_json().unwrap();
        assert_eq!(serde_json::from_slice::<Wanted>(&json).unwrap(), file("v2", "b"));
        assert_eq!(
            Record::parse(RepoKind::Model, &json).requests,
            [(file("v1", "a"), 5), (file("v2", "b"), 7)].into()
        );
        let without_copy = br#"{"requests":[[{"revision":"v1","path":"a"},5]]}"#;
        assert_eq!(Record::parse(RepoKind::Model, without_copy).requests, [(file("v1", "a"), 5)].into());
        let invalid =
            r#"{"revision":"a","requests":[[{"revision":"../x"},1],[{"revision":"a","path":"/x"},1]]}"#;
        for damaged in ["", "{}", invalid] {
            assert_eq!(Record::parse(RepoKind::Model, damaged.as_bytes()), Record::default(), "{damaged}");
        }
    }

    #[test]
    fn many_quantisations_at_once_stand_for_the_snapshot() {
        for (name, pause, is_all) in
            [("QN.gguf", 0, true), ("QN.gguf", 60, false), ("Q8-N-of-9.gguf", 0, false)]
        {
            let mut record = Record::default();
            for number in 1..9 {
                record.add(
                    RepoKind::Model,
                    file(&"0".repeat(40), &name.replace('N', &number.to_string())),
                    at(number * pause),
                );
            }
            assert_eq!(record.requests.keys().any(|wanted| wanted.all), is_all, "{name} {pause}");
        }
    }

    #[test]
    fn no_number_of_requests_asks_for_all_of_a_dataset() {
        let mut record = Record::default();
        for number in 0..=REQUESTS_MAX {
            record.add(RepoKind::Dataset, file(&"0".repeat(40), &format!("{number}-part.bin")), at(0));
        }
        assert_eq!(record.requests.keys().filter(|wanted| wanted.path.is_some()).count(), REQUESTS_MAX);
        let old = r#"{"revision":"a","requests":[[{"revision":"a","path":"x","all":true},1]]}"#;
        assert_eq!(Record::parse(RepoKind::Dataset, old.as_bytes()).requests, [(file("a", "x"), 1)].into());
    }

    #[test]
    fn a_full_record_asks_for_more_before_it_forgets() {
        let mut record = Record::default();
        record.add(RepoKind::Model, file("v1", "a"), at(0));
        (0..REQUESTS_MAX)
            .for_each(|number| record.add(RepoKind::Model, file("main", &number.to_string()), at(1)));
        let whole = Wanted { revision: "main".into(), path: None, all: true, refs: false };
        assert_eq!(Vec::from_iter(record.requests.keys()), [&whole, &file("v1", "a")]);
        (1..REQUESTS_MAX)
            .for_each(|step| record.add(RepoKind::Model, file(&format!("step{step}"), "a"), at(step)));
        assert_eq!(record.requests.len(), REQUESTS_MAX);
        assert!(!record.requests.contains_key(&file("v1", "a")));
    }
}
