//! What a member may do. The cluster decides this and enforces it, whatever the member's own configuration
//! says.

use crate::{Error, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

versioned!(7: Rights, GossipKey);

/// Owner of what nobody in particular stores or reads.
pub const NOBODY: u32 = 65_534;

/// Each of these includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Allowed {
    /// Mount, without changing anything.
    Read,
    /// Mount.
    Mount,
    /// Store data for others.
    Store,
    /// Vote, and change settings, members and tokens. Such a member can become the leader, so the others have
    /// to trust it.
    #[default]
    All,
}

impl Allowed {
    pub const WORDS: [&str; 4] = ["all", "store", "mount", "read"];
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Mount => "mount",
            Self::Store => "store",
            Self::All => "all",
        })
    }
}

impl FromStr for Allowed {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let all = [Self::Read, Self::Mount, Self::Store, Self::All];
        let found = all.into_iter().find(|allowed| allowed.to_string() == text);
        found.ok_or_else(|| Error::new(Kind::Invalid, format!("not one of {}", Self::WORDS.join(", "))))
    }
}

/// The users with these IDs, and the anonymous user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRange {
    pub first: u32,
    pub last: u32,
}

impl UserRange {
    pub fn contains(&self, uid: u32) -> bool {
        (self.first..=self.last).contains(&uid) || uid == NOBODY
    }
}

impl fmt::Display for UserRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

impl FromStr for UserRange {
    type Err = Error;

    /// One ID, or two with a hyphen.
    fn from_str(text: &str) -> Result<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| Self { first, last });
        let range = range.filter(|range| range.first <= range.last && range.last < u32::MAX);
        range.ok_or_else(|| Error::new(Kind::Invalid, "not a user ID, or a range such as 1000-59999"))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub allowed: Allowed,
    /// As which users it may change files; `None`: all, root included. Only for members that store nothing,
    /// because others see and write everybody's data anyway.
    pub users: Option<UserRange>,
}

impl Rights {
    /// Whether these rights can be enforced.
    pub fn are_consistent(&self) -> bool {
        self.users.is_none() || self.allowed <= Allowed::Mount
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.allowed)?;
        self.users.map_or(Ok(()), |users| write!(f, " as {users}"))
    }
}

/// 256 random bits that never appear in messages.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The key with which members encrypt gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKey {
    /// `None`: the one that the cluster was created with.
    pub key: Option<Secret>,
    /// Somebody who is not a member any more may know it, so the leader replaces it.
    pub is_outdated: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_written_as_they_are_read() {
        for word in Allowed::WORDS {
            assert_eq!(word.parse::<Allowed>().unwrap().to_string(), word);
        }
        assert!("root".parse::<Allowed>().is_err());
        for text in ["0", "1000-59999"] {
            assert_eq!(text.parse::<UserRange>().unwrap().to_string(), text);
        }
        for bad in ["", "-", "5-4", "a", "1-4294967295", "-5"] {
            assert!(bad.parse::<UserRange>().is_err(), "{bad}");
        }
        let rights = Rights { allowed: Allowed::Mount, users: "7-9".parse().ok() };
        assert_eq!(rights.to_string(), "mount as 7-9");
    }
}
