//! Looks up users and groups. Runs `getent`, because a static binary can only read `/etc/passwd` and
//! `/etc/group`, but not ask LDAP or SSSD.

use crate::process_ids::ProcessIds;
use crate::units::escape;
use anyhow::{Context, Result, bail};
use hfcache_base::limits::BoundedMap;
use hfcache_cache::AccountCertainty;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::{Duration, Instant, SystemTime};

/// Most keys for one run of `getent`, so that a directory service can answer them in time.
const KEYS_MAX: usize = 50;

/// The accounts that the endpoint, the mount and commands share.
pub static ACCOUNTS: LazyLock<Accounts> = LazyLock::new(Accounts::default);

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
            let keys: Vec<_> = some.iter().map(u32::to_string).collect();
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
}

/// How long an answer is used before the directory service is asked again.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(60);
/// How long a question is not asked again after a failure, so that not every connection waits.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How long an ID stays without an account, so that a container's job does not start `getent` for each file.
const UNLISTED_AGE_MAX: Duration = Duration::from_secs(1);
/// How many days an answer stands in for a service that no longer gives it. A user who was deleted looks the
/// same as a service that is away.
const REMEMBERED_DAYS: u64 = 7;
const ENTRIES_MAX: usize = 100_000;

/// The last answers of the directory service: by database and key, the line and the day on which it came.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastAnswers(BTreeMap<String, (String, u64)>);

/// The users and groups of this machine. While the directory service is away, they stay as they were.
#[derive(Default)]
pub struct Accounts {
    getent: Getent,
    last: Mutex<Arc<LastAnswers>>,
    /// How each question has ended, and until when that holds.
    asked: Mutex<BoundedMap<String, (AccountCertainty, Instant), ENTRIES_MAX>>,
}

fn today() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400
}

fn field(line: &str, number: usize) -> Option<&str> {
    line.split(':').nth(number).filter(|field| !field.is_empty())
}

impl Accounts {
    /// The last answers of the directory service. They stay the same allocation while nothing changes.
    pub fn last_answers(&self) -> Arc<LastAnswers> {
        Arc::clone(&self.last.lock())
    }

    /// Continues with the answers that the last process has had.
    pub fn resume(&self, answers: LastAnswers) {
        *self.last.lock() = Arc::new(answers);
    }

    fn remembered(&self, question: &str) -> Option<String> {
        let (line, day) = self.last.lock().0.get(question)?.clone();
        (today().abs_diff(day) <= REMEMBERED_DAYS).then_some(line)
    }

    fn remember(&self, question: &str, line: String) {
        let (mut last, entry) = (self.last.lock(), (line, today()));
        if last.0.get(question) != Some(&entry) {
            let all = &mut Arc::make_mut(&mut last).0;
            all.retain(|_, (_, day)| entry.1.abs_diff(*day) <= REMEMBERED_DAYS);
            if all.len() < ENTRIES_MAX || all.contains_key(question) {
                all.insert(question.to_owned(), entry);
            }
        }
    }

    fn ask(&self, database: &str, key: &str) -> (Option<String>, AccountCertainty) {
        let question = format!("{database} {key}");
        let recent = self.asked.lock().get(&question).copied();
        if let Some((certainty, _)) = recent.filter(|(_, until)| Instant::now() < *until) {
            return (self.remembered(&question), certainty);
        }
        let (certainty, age) = match (self.getent.ask(database, key), self.remembered(&question)) {
            (Ok(Some(line)), _) => {
                // Whoever has asked for an ID may later need the name, and the other way round.
                if database != "initgroups" {
                    for other in [0, 2].into_iter().filter_map(|number| field(&line, number)) {
                        self.remember(&format!("{database} {other}"), line.clone());
                    }
                }
                self.remember(&question, line);
                (AccountCertainty::Current, ANSWER_AGE_MAX)
            }
            (Ok(None), None) if key.parse::<u32>().is_ok() => (AccountCertainty::Unlisted, UNLISTED_AGE_MAX),
            (Ok(None), None) => return (None, AccountCertainty::Unlisted),
            (Err(_), None) => (AccountCertainty::Unknown, RETRY_AFTER),
            (_, Some(_)) => (AccountCertainty::Remembered, RETRY_AFTER),
        };
        if matches!(certainty, AccountCertainty::Unknown | AccountCertainty::Remembered) {
            tracing::warn!(
                question = escape(&question),
                "the directory service has no answer; check `getent`"
            );
        }
        self.asked.lock().insert(question.clone(), (certainty, Instant::now() + age));
        (self.remembered(&question), certainty)
    }

    pub fn user_name(&self, uid: u32) -> Option<String> {
        field(&self.ask("passwd", &uid.to_string()).0?, 0).map(escape)
    }

    /// The ID of a name, or a number itself.
    pub fn id(&self, database: Database, name: &str) -> Option<u32> {
        let of_name = || field(&self.ask(database.file(), name).0?, 2)?.parse().ok();
        let id = if name.is_empty() { None } else { name.parse().ok().or_else(of_name) };
        id.filter(|id| *id != u32::MAX)
    }

    /// The groups of a user, the primary one first. If this machine has never known them, as is common with
    /// containers, these are the groups of their processes.
    pub fn groups(&self, uid: u32) -> Vec<u32> {
        self.groups_in(uid, 0)
    }

    /// Like [`Self::groups`], but only looks at all processes if it cannot see this thread of the user.
    pub fn groups_in(&self, uid: u32, thread: u32) -> Vec<u32> {
        let of_thread = || ProcessIds::of(thread)?.groups_as(uid);
        self.listed_groups(uid).0.or_else(of_thread).unwrap_or_else(|| groups_of_processes(uid))
    }

    pub fn certainty(&self, uid: u32) -> AccountCertainty {
        self.listed_groups(uid).1
    }

    pub fn is_group_unknown(&self, name: &str) -> bool {
        self.ask("group", name).1 == AccountCertainty::Unknown
    }

    fn listed_groups(&self, uid: u32) -> (Option<Vec<u32>>, AccountCertainty) {
        let (user, certainty) = self.ask("passwd", &uid.to_string());
        let user = user.unwrap_or_default();
        let Some((name, primary)) =
            field(&user, 0).zip(field(&user, 3).and_then(|gid| gid.parse::<u32>().ok()))
        else {
            return (None, certainty);
        };
        let (line, certainty) = match certainty {
            AccountCertainty::Current => self.ask("initgroups", name),
            // Without the service, `getent` would succeed with the local groups alone.
            _ => (self.remembered(&format!("initgroups {name}")), certainty),
        };
        let Some(line) = line else { return (None, AccountCertainty::Unknown) };
        // The name may have spaces.
        let others = line.strip_prefix(name).unwrap_or_default().split_whitespace();
        let others = others.filter_map(|gid| gid.parse().ok()).filter(|gid| *gid != primary);
        (Some(std::iter::once(primary).chain(others).collect()), certainty)
    }
}

fn groups_of_processes(uid: u32) -> Vec<u32> {
    let mut found = Vec::new();
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let own = processes.filter(|process| process.metadata().is_ok_and(|about| about.uid() == uid));
    let pids = own.filter_map(|process| process.file_name().to_str()?.parse().ok());
    for gid in pids.filter_map(|pid| ProcessIds::of(pid)?.groups_as(uid)).flatten() {
        found.extend((!found.contains(&gid)).then_some(gid));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "echo 'alice 2@example.org:*:7:4711::/:/bin/sh'";
    const GROUPS: &str = "echo \"$3   8 4711 9\"";

    /// The groups of this user, if `getent` runs these commands. The node has had the answers in `last`.
    fn groups_with(passwd: &str, initgroups: &str, last: &mut LastAnswers) -> (Vec<u32>, AccountCertainty) {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("getent");
        let script = format!("#!/bin/sh\nif [ $2 = passwd ]; then {passwd}; else {initgroups}; fi");
        // Written by another process: a child of another test could inherit the descriptor, which would make
        // the file busy.
        let write = ["-c", "printf %s \"$1\" >$0; chmod +x $0", program.to_str().unwrap(), &script];
        assert!(Command::new("sh").args(write).status().unwrap().success());
        let timeout = Duration::from_secs(if script.contains("sleep") { 1 } else { 300 });
        let accounts = Accounts { getent: Getent { program, timeout }, ..Accounts::default() };
        accounts.resume(last.clone());
        let uid = rustix::process::getuid().as_raw();
        let found = (accounts.groups(uid), accounts.certainty(uid));
        *last = accounts.last_answers().as_ref().clone();
        found
    }

    #[test]
    fn a_failure_of_the_directory_service_does_not_count_as_no_groups() {
        for failure in ["exit 1", "exit 2", "exec sleep 600"] {
            let (groups, certainty) = groups_with(USER, failure, &mut LastAnswers::default());
            assert!(
                groups.contains(&rustix::process::getgid().as_raw()) && !groups.contains(&4711),
                "{failure}"
            );
            assert_eq!(certainty, AccountCertainty::Unknown);
        }
    }

    #[test]
    fn users_keep_their_last_known_groups() {
        let last = &mut LastAnswers::default();
        assert_eq!(groups_with(USER, GROUPS, last), (vec![4711, 8, 9], AccountCertainty::Current));
        for failure in ["exit 1", "exit 2", "exec sleep 600"] {
            assert_eq!(
                groups_with(failure, "echo $3", last),
                (vec![4711, 8, 9], AccountCertainty::Remembered)
            );
        }
        last.0.values_mut().for_each(|(_, day)| *day -= REMEMBERED_DAYS + 1);
        assert_eq!(groups_with("exit 2", GROUPS, last).1, AccountCertainty::Unlisted);
    }

    #[test]
    fn a_user_without_an_account_gets_no_groups_from_another_users_thread() {
        assert!(Accounts::default().groups_in(3_999_999_999, std::process::id()).is_empty());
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
