//! Where a commit has come from.

use crate::in_place::InPlace;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};

/// Seconds since 1970, as the records of the cache have them.
pub fn unix_seconds(time: Timestamp) -> u64 {
    u64::try_from(time.0 / 1_000_000_000).unwrap_or(0)
}

/// The inverse of [`unix_seconds`].
pub fn from_unix_seconds(seconds: u64) -> Timestamp {
    Timestamp(i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1_000_000_000))
}

/// The first way in which a commit has entered the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    #[serde(flatten)]
    pub source: CommitSource,
    /// Who has brought it. A download only has one if the repository is private on the upstream Hub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// Seconds since 1970.
    pub time: u64,
    /// How many files came without a hash, so that damage from before the import cannot be found.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unchecked: u64,
    /// Whether the commit has come another way, and was then compared with the list of the upstream Hub.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub confirmed: bool,
    /// Where root has left its files, however it has come first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_place: Option<InPlace>,
    /// What `hfcache import` has last found out about its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportFacts>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportFacts {
    /// The user to whom the source belongs, unless that is root, or the content is the Hub's.
    pub owner: Option<u32>,
    /// A hash of the source's readers, by which the next import sees whether they have changed.
    pub readers: Option<String>,
    pub standing: NameStanding,
    /// The path that the source had at the last import, if it has moved since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_from: Option<String>,
}

/// Whose name an import has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameStanding {
    /// It keeps the name, whatever the Hub does.
    #[default]
    Own,
    /// It gets a generated name if the Hub turns out to have this one.
    Provisional,
    /// It is the Hub's repository, so its readers follow the Hub.
    Hub,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "source", rename_all = "lowercase")]
pub enum CommitSource {
    /// A gateway has downloaded it.
    Upstream {
        url: String,
    },
    Bundle {
        /// The sha256 of its manifest.
        manifest: String,
        /// The public key that has signed it, if that was checked.
        key: Option<String>,
    },
    /// Imported from another cache.
    Import {
        path: String,
    },
    Upload,
    /// The commit was in the directory before that was managed.
    Unmanaged,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Origin {
    pub fn new(source: CommitSource, uid: Option<u32>, now: Timestamp) -> Self {
        let time = unix_seconds(now);
        Self { source, uid, time, unchecked: 0, confirmed: false, in_place: None, import: None }
    }

    /// The directory from which it was imported.
    pub fn imported_dir(&self) -> Option<String> {
        match (&self.in_place, &self.source) {
            (Some(in_place), _) => Some(in_place.dir()),
            (None, CommitSource::Import { path }) => Some(path.clone()),
            _ => None,
        }
    }

    pub fn standing(&self) -> NameStanding {
        self.import.as_ref().map_or(NameStanding::Own, |facts| facts.standing)
    }

    /// Where its directory was at the last import, if root says that it has moved.
    pub fn moved_from(&self) -> Option<&String> {
        self.import.as_ref()?.moved_from.as_ref().filter(|_| self.uid == Some(0))
    }

    /// Takes in what a repeated import of its directory has found. A name that was settled stays so.
    pub fn repeated_as(mut self, new: &Self) -> Self {
        let Some(mut facts) = new.import.clone() else { return self };
        facts.moved_from = None;
        if new.moved_from().is_some_and(|old| self.imported_dir().as_ref() == Some(old)) {
            if matches!(self.source, CommitSource::Import { .. }) {
                self.source = new.source.clone();
            }
            self.in_place = self.in_place.map(|old| new.in_place.clone().unwrap_or(old));
        }
        if self.imported_dir() == new.imported_dir() {
            if facts.standing == NameStanding::Provisional {
                facts.standing = self.standing();
            }
            self.import = Some(facts);
        }
        self
    }

    pub const fn is_download(&self) -> bool {
        matches!(self.source, CommitSource::Upstream { .. })
    }

    pub const fn is_private_download(&self) -> bool {
        self.is_download() && self.uid.is_some()
    }

    /// Whether root has now copied the directory that was imported in place before, and so may delete it.
    pub fn moves_in(&self, first: &Self) -> bool {
        let is_same = |path: &String| first.in_place.as_ref().is_some_and(|source| source.dir() == *path);
        self.uid == Some(0) && matches!(&self.source, CommitSource::Import { path } if is_same(path))
    }

    pub fn timestamp(&self) -> Timestamp {
        from_unix_seconds(self.time)
    }

    pub fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    pub fn to_json(&self) -> Vec<u8> {
        // Text and numbers always have a JSON form.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_tells_that_the_source_of_a_commit_has_moved() {
        let from = |path: &str, uid, moved_from: Option<&str>| Origin {
            import: Some(ImportFacts { moved_from: moved_from.map(Into::into), ..ImportFacts::default() }),
            ..Origin::new(CommitSource::Import { path: path.into() }, Some(uid), Timestamp(0))
        };
        let first = || from("/old", 0, None);
        assert_eq!(first().repeated_as(&from("/new", 0, Some("/old"))), from("/new", 0, None));
        for other in [from("/new", 7, Some("/old")), from("/new", 0, Some("/else")), from("/new", 0, None)] {
            assert_eq!(first().repeated_as(&other), first());
        }
    }

    #[test]
    fn stored_origins_stay_readable() {
        for stored in [
            r#"{"source":"upstream","url":"https://huggingface.co/","time":5}"#,
            r#"{"source":"bundle","manifest":"ab","key":"RW1","uid":0,"time":5}"#,
            r#"{"source":"import","path":"/home/a/hub","uid":7,"time":5}"#,
            r#"{"source":"import","path":"/m/a","uid":0,"time":5,"in_place":{"tree":"/m","path":"a"}}"#,
            r#"{"source":"import","path":"/m","time":5,"import":{"owner":7,"readers":"ab","standing":"provisional"}}"#,
            r#"{"source":"upload","uid":7,"time":5}"#,
            r#"{"source":"unmanaged","uid":7,"time":5}"#,
        ] {
            assert_eq!(Origin::parse(stored.as_bytes()).unwrap().to_json(), stored.as_bytes());
        }
    }
}
