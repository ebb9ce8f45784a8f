//! Looks up users and groups. Runs `getent`, because a static binary can only read `/etc/passwd` and
//! `/etc/group`, but not ask LDAP or SSSD.

use crate::units::escape;
use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Most keys for one run of `getent`, so that a directory service can answer them in time.
const KEYS_MAX: usize = 50;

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

    fn ask(self, key: &str) -> Result<Option<String>> {
        Getent::default().ask(self.file(), key)
    }

    /// Parses a name or a numeric ID.
    pub fn id(self, said: &str) -> Result<u32> {
        let id = match said.parse::<u32>() {
            Ok(id) => id,
            Err(_) if said.is_empty() || said.contains(':') => {
                bail!("{said:?} is not a valid {}", self.word())
            }
            Err(_) => {
                let line = self.ask(said)?.with_context(|| {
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
        let named =
            self.ask(&id.to_string()).ok().flatten().and_then(|line| line.split(':').next().map(escape));
        named.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_string())
    }

    /// The names of those IDs that have one, safe to print. Asks for many at a time.
    pub fn names(self, ids: &[u32]) -> HashMap<u32, String> {
        let mut names = HashMap::new();
        for some in ids.chunks(KEYS_MAX) {
            let keys = Vec::from_iter(some.iter().map(u32::to_string));
            // After a failure, each further question would wait just as long.
            let Ok(entries) = Getent::default().ask_all(self.file(), &keys) else { break };
            names.extend(entries.lines().filter_map(|entry| {
                let mut fields = entry.split(':');
                let name = fields.next().filter(|name| !name.is_empty())?;
                Some((fields.nth(1)?.parse::<u32>().ok()?, escape(name)))
            }));
        }
        names
    }
}

struct Getent {
    program: PathBuf,
    timeout: Duration,
}

impl Default for Getent {
    fn default() -> Self {
        Self { program: "getent".into(), timeout: Duration::from_secs(5) }
    }
}

impl Getent {
    /// The entry for a key, or `None` if there is none. Fails if the directory service gives no answer.
    fn ask(&self, database: &str, key: &str) -> Result<Option<String>> {
        Ok(self.ask_all(database, &[key.to_owned()])?.lines().next().map(str::to_owned))
    }

    /// One line for each key that has an entry.
    fn ask_all(&self, database: &str, keys: &[String]) -> Result<String> {
        const NOT_FOUND: i32 = 2;
        let mut command = Command::new(&self.program);
        // `--`, because a name may look like an option.
        command
            .args(["--", database])
            .args(keys)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = command.spawn().context("run getent; use the numeric ID instead")?;
        let mut output = child.stdout.take().context("read from getent")?;
        let (send, said) = mpsc::channel();
        let reading = std::thread::Builder::new().spawn(move || {
            let mut text = Vec::new();
            let _too_late = send.send(output.read_to_end(&mut text).map(|_| text));
        });
        let text = reading.ok().and_then(|_| said.recv_timeout(self.timeout).ok()?.ok());
        if text.is_none() {
            let _ended = child.kill();
        }
        match (child.wait()?.code(), text) {
            (Some(0 | NOT_FOUND), Some(text)) => Ok(String::from_utf8_lossy(&text).into_owned()),
            _ => bail!(
                "the directory service does not answer; check `getent {database} {}`",
                escape(&keys.join(" "))
            ),
        }
    }

    /// The primary one first. `None` for a user that this machine does not know.
    fn groups(&self, uid: u32) -> Result<Option<Vec<u32>>> {
        let Some(user) = self.ask("passwd", &uid.to_string())? else { return Ok(None) };
        let mut fields = user.split(':');
        let name = fields.next().unwrap_or_default();
        let primary = fields.nth(2).and_then(|gid| gid.parse().ok());
        let primary: u32 = primary.context("getent returned an invalid entry")?;
        let line = self.ask("initgroups", name)?.context("getent returned no groups")?;
        // The name may have spaces.
        let others =
            line.strip_prefix(name).unwrap_or_default().split_whitespace().filter_map(|gid| gid.parse().ok());
        Ok(Some(std::iter::once(primary).chain(others.filter(|gid| *gid != primary)).collect()))
    }
}

/// How long the groups of a user are remembered.
const GROUPS_AGE_MAX: Duration = Duration::from_secs(60);
/// After a failure, the directory service is not asked about that user for this long, so that not every
/// connection waits.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The groups of users, so that not every connection has to run `getent`.
#[derive(Default)]
pub struct Accounts {
    getent: Getent,
    known: Mutex<HashMap<u32, Known>>,
}

#[derive(Clone)]
struct Known {
    until: Instant,
    /// `None` after a failure.
    groups: Option<Vec<u32>>,
}

impl Accounts {
    /// The groups of a user, the primary one first. If this machine does not know the user, as is common with
    /// containers, or cannot find out now, those of their processes.
    pub fn groups(&self, uid: u32) -> Vec<u32> {
        let known = self.known.lock().get(&uid).filter(|known| Instant::now() < known.until).cloned();
        known
            .map_or_else(|| self.look_up(uid), |known| known.groups)
            .unwrap_or_else(|| groups_of_processes(uid))
    }

    fn look_up(&self, uid: u32) -> Option<Vec<u32>> {
        let (groups, age) = match self.getent.groups(uid) {
            Ok(groups) => (Some(groups?), GROUPS_AGE_MAX),
            Err(e) => {
                tracing::warn!(uid, error = format!("{e:#}"), "using the groups of the user's processes");
                (None, RETRY_AFTER)
            }
        };
        self.known.lock().insert(uid, Known { until: Instant::now() + age, groups: groups.clone() });
        groups
    }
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

    /// The groups of this user, if `getent initgroups` runs these commands.
    fn groups_with(initgroups: &str) -> Vec<u32> {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("getent");
        let user = "alice 2@example.org:*:7:4711::/:/bin/sh";
        let script = format!("#!/bin/sh\nif [ $2 = passwd ]; then echo '{user}'; else {initgroups}; fi");
        // Written by another process: a child of another test could inherit the descriptor, which would make
        // the file busy.
        let write = ["-c", "printf %s \"$1\" >$0; chmod +x $0", program.to_str().unwrap(), &script];
        assert!(Command::new("sh").args(write).status().unwrap().success());
        let getent = Getent { program, timeout: Duration::from_secs(2) };
        Accounts { getent, ..Accounts::default() }.groups(rustix::process::getuid().as_raw())
    }

    #[test]
    fn a_failure_of_the_directory_service_does_not_count_as_no_groups() {
        assert_eq!(groups_with("echo \"$3   8 4711 9\""), [4711, 8, 9]);
        for failure in ["exit 1", "exit 2", "exec sleep 600"] {
            let groups = groups_with(failure);
            assert!(
                groups.contains(&rustix::process::getgid().as_raw()) && !groups.contains(&4711),
                "{failure}"
            );
        }
    }

    #[test]
    fn names_and_numbers() {
        assert_eq!(Database::Group.id("77").unwrap(), 77);
        assert_eq!(Database::Group.id("root").unwrap(), 0);
        assert_eq!(Database::Passwd.id("root").unwrap(), 0);
        assert_eq!((Database::Passwd.name(0), Database::Group.name(0)), ("root".into(), "root".into()));
        assert_eq!(Database::Group.name(3_999_999_999), "3999999999");
        assert_eq!(Database::Passwd.names(&[3_999_999_999, 0]), [(0, "root".to_owned())].into());
        let accounts = Accounts::default();
        assert_eq!((accounts.groups(0)[0], accounts.groups(3_999_999_999)), (0, Vec::new()));
        for bad in ["", "4294967295", "no-such-group-here", "--help", "a:b"] {
            let error = Database::Group.id(bad).unwrap_err().to_string();
            assert!(error.contains("group"), "{bad}: {error}");
        }
    }
}
