//! What `quota` and `rate` have in common: users and groups with limits, and changes to a limit.

use crate::accounts::Database;
use crate::units::parse_size;
use anyhow::{Result, bail};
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

/// Parses a limit that is a number: `5000`, `10k` or `1M`.
pub fn parse_number(text: &str) -> Result<u64, String> {
    let is_scaled = text.trim().ends_with(['k', 'K', 'M', 'G']);
    let number =
        if is_scaled { parse_size(&format!("{}B", text.trim())).ok() } else { text.trim().parse().ok() };
    number.ok_or_else(|| format!("{text:?} is neither a number, such as 5000 or 1M, nor \"none\""))
}

/// The user or group of `--uid` or `--gid`.
pub fn owner(uid: Option<&str>, gid: Option<&str>) -> Result<Subject> {
    match (uid, gid) {
        (Some(user), _) => Ok(Subject::User(Database::Passwd.id(user)?)),
        (_, Some(group)) => Ok(Subject::Group(Database::Group.id(group)?)),
        _ => bail!("specify a user or group"),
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
        Subject::User(uid) => format!("user {uid}"),
        Subject::Group(gid) => format!("group {gid}"),
        Subject::Tree(dir) => format!("directory {dir}"),
    }
}

/// Names a user or group; shows the ID if it has no name.
pub fn owner_name(uid: Option<u32>, gid: Option<u32>) -> String {
    match uid {
        Some(uid) => format!("user {}", Database::Passwd.name(uid)),
        None => format!("group {}", Database::Group.name(gid.unwrap_or_default())),
    }
}
