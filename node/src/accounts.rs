//! Looks up users and groups. Runs `getent`, because a static binary can only read `/etc/passwd` and `/etc/group`, but
//! not ask LDAP or SSSD.

use crate::units::escape;
use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    Passwd,
    Group,
}

impl Database {
    fn file(self) -> &'static str {
        match self {
            Self::Passwd => "passwd",
            Self::Group => "group",
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Passwd => "user",
            Self::Group => "group",
        }
    }

    fn ask(self, key: &str) -> Option<String> {
        // `--`, because a name may look like an option.
        let asked = Command::new("getent").args(["--", self.file(), key]).output().ok()?;
        let text = String::from_utf8(asked.stdout).ok()?;
        text.lines().next().map(str::to_owned)
    }

    /// Parses a name or a numeric ID.
    pub fn id(self, said: &str) -> Result<u32> {
        let id = match said.parse::<u32>() {
            Ok(id) => id,
            Err(_) if said.is_empty() || said.contains(':') => {
                bail!("{said:?} is not a valid {}", self.word())
            }
            Err(_) => {
                let line = self.ask(said).with_context(|| {
                    format!("{} {said:?} does not exist on this machine; use the numeric ID", self.word())
                })?;
                let number = line.split(':').nth(2).and_then(|n| n.parse().ok());
                number.with_context(|| {
                    format!("getent returned an invalid entry for {} {said:?}", self.word())
                })?
            }
        };
        if id == u32::MAX {
            bail!("{id} is not a valid {}", self.word());
        }
        Ok(id)
    }

    /// The name of an ID, safe to print, or the ID if it has none.
    pub fn name(self, id: u32) -> String {
        let named = self.ask(&id.to_string()).and_then(|line| line.split(':').next().map(escape));
        named.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }
}

/// How long the groups of a user are remembered.
const GROUPS_AGE_MAX: Duration = Duration::from_secs(60);

/// The groups of users, so that not every connection has to run `getent`.
#[derive(Default)]
pub struct Accounts(Mutex<HashMap<u32, (Instant, Vec<u32>)>>);

impl Accounts {
    /// The groups of a user, the primary one first. If this machine does not know the user, as is common with
    /// containers, those of their processes.
    pub fn groups(&self, uid: u32) -> Vec<u32> {
        let known = self.0.lock().get(&uid).cloned();
        if let Some((_, groups)) = known.filter(|(asked, _)| asked.elapsed() < GROUPS_AGE_MAX) {
            return groups;
        }
        let groups = groups(uid);
        if let Some(groups) = &groups {
            self.0.lock().insert(uid, (Instant::now(), groups.clone()));
        }
        groups.unwrap_or_else(|| groups_of_processes(uid))
    }
}

fn groups(uid: u32) -> Option<Vec<u32>> {
    let user = Database::Passwd.ask(&uid.to_string())?;
    let mut fields = user.split(':');
    let (name, primary) = (fields.next()?, fields.nth(2)?.parse().ok()?);
    let asked = Command::new("getent").args(["--", "initgroups", name]).output().ok()?;
    let others = String::from_utf8(asked.stdout).ok()?;
    let others = others.split_whitespace().skip(1).filter_map(|gid| gid.parse().ok());
    Some(std::iter::once(primary).chain(others.filter(|gid| *gid != primary)).collect())
}

fn groups_of_processes(uid: u32) -> Vec<u32> {
    let mut found = Vec::new();
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for process in processes.filter(|process| process.metadata().is_ok_and(|about| about.uid() == uid)) {
        let status = std::fs::read_to_string(process.path().join("status")).unwrap_or_default();
        let ids = |name: &str| -> Vec<u32> {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
            line.split_whitespace().filter_map(|id| id.parse().ok()).collect()
        };
        // The first is the real one, which set-id programs do not change.
        if ids("Uid:").iter().all(|id| *id == uid) {
            for gid in ids("Gid:").into_iter().take(1).chain(ids("Groups:")) {
                found.extend((!found.contains(&gid)).then_some(gid));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers() {
        assert_eq!(Database::Group.id("77").unwrap(), 77);
        assert_eq!(Database::Group.id("root").unwrap(), 0);
        assert_eq!(Database::Passwd.id("root").unwrap(), 0);
        assert_eq!((Database::Passwd.name(0), Database::Group.name(0)), ("root".into(), "root".into()));
        assert_eq!(Database::Group.name(3_999_999_999), "3999999999");
        let accounts = Accounts::default();
        assert_eq!((accounts.groups(0)[0], accounts.groups(3_999_999_999)), (0, Vec::new()));
        for bad in ["", "4294967295", "no-such-group-here", "--help", "a:b"] {
            let error = Database::Group.id(bad).unwrap_err().to_string();
            assert!(error.contains("group"), "{bad}: {error}");
        }
    }
}
