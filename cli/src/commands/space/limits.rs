//! What `quota` and `rate` have in common: users, groups and numbers.

use anyhow::{Result, bail};
use hfcache_base::meta::Subject;
use hfcache_node::accounts::Database;
use hfcache_node::units::parse_size;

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

/// Names a user or group; shows the ID if it has no name.
pub fn owner_name(uid: Option<u32>, gid: Option<u32>) -> String {
    match uid {
        Some(uid) => format!("user {}", Database::Passwd.name(uid)),
        None => format!("group {}", Database::Group.name(gid.unwrap_or_default())),
    }
}
