//! What quotas and rate limits have in common.

use anyhow::Result;
use hfcache_base::meta::Subject;
use serde::{Deserialize, Serialize};

/// A change to a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LimitChange {
    #[default]
    Keep,
    Remove,
    Set(u64),
}

impl LimitChange {
    pub fn apply(self, old: Option<u64>) -> Option<u64> {
        match self {
            Self::Keep => old,
            Self::Remove => None,
            Self::Set(limit) => Some(limit),
        }
    }

    /// Parses `none`, or a limit.
    pub fn parse(text: &str, limit: impl FnOnce(&str) -> Result<u64, String>) -> Result<Self, String> {
        if ["none", "unlimited"].contains(&text.trim().to_lowercase().as_str()) {
            Ok(Self::Remove)
        } else {
            limit(text).map(Self::Set)
        }
    }
}

/// The IDs of a user or group; both are `None` for a directory.
pub fn ids(subject: Subject) -> (Option<u32>, Option<u32>) {
    match subject {
        Subject::User(uid) => (Some(uid), None),
        Subject::Group(gid) => (None, Some(gid)),
        Subject::Tree(_) => (None, None),
    }
}

/// Names a user or group in logs, without asking for its name.
pub fn owner_id(owner: Subject) -> String {
    match owner {
        Subject::DEFAULT_USER => "each user".into(),
        Subject::User(uid) => format!("user {uid}"),
        Subject::Group(gid) => format!("group {gid}"),
        Subject::Tree(dir) => format!("directory {dir}"),
    }
}
