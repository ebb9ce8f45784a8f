//! Finds the job and the lock file of a program on this machine, from the environment with which it was started.

use super::jobs::slurm_job;
use super::programs::{descriptors, processes};
use super::shell_mark::{ShellMark, number_of};
use async_trait::async_trait;
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{Error, Kind, Result, blocking};
use hfcache_hub::{ClientProcess, Loader, Loaders, LockFile, git_oid};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

/// The first of these that is set names the job.
const JOB_VARIABLES: [&str; 4] = ["HFCACHE_JOB", "SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID"];
/// Launchers give each rank a process group of its own, and one of these.
const RANK_VARIABLES: [&str; 3] = ["TORCHELASTIC_RUN_ID", "OMPI_COMM_WORLD_RANK", "PMI_RANK"];
/// Most characters of the name of a job.
const JOB_MAX: usize = 100;
/// Most parents to look at.
const DEPTH_MAX: usize = 8;
const AGE_MAX: Duration = Duration::from_secs(1);
/// The kernel shows no environment while its process waits for certain locks.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Most process groups and lock files to remember, and most connections of one user.
const REMEMBERED_MAX: usize = 4_096;

fn remember<K: Eq + Hash, V>(map: &mut HashMap<K, V>, key: K, value: V) {
    if map.len() >= REMEMBERED_MAX {
        map.clear();
    }
    map.insert(key, value);
}

pub(super) fn variable(environment: &[u8], name: &str) -> Option<String> {
    let mut entries = environment.split(|byte| *byte == 0);
    let value = entries.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    (!value.is_empty()).then(|| String::from_utf8_lossy(value).into_owned())
}

struct Stat {
    parent: u32,
    group: u32,
    /// In ticks since the machine has started.
    start: u64,
}

impl Stat {
    fn of(pid: u32) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    /// The name of the program may contain anything.
    fn parse(text: &str) -> Option<Self> {
        let fields = Vec::from_iter(text.rsplit_once(')')?.1.split_whitespace());
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            start: fields.get(19)?.parse().ok()?,
        })
    }
}

/// A program that sets its title fills its environment with zeros or spaces.
fn is_overwritten(environment: &[u8]) -> bool {
    environment.windows(2).any(|pair| pair == [0, 0])
        || !environment.is_empty() && !environment.contains(&b'=')
}

/// If it is overwritten, this is that of a parent, which is usually the same. The flag tells that.
pub(super) fn environment_of(mut pid: u32) -> Option<(Vec<u8>, bool)> {
    for depth in 0..DEPTH_MAX {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
        let is_lost = is_overwritten(&environment);
        match is_lost.then(|| Stat::of(pid)).flatten() {
            Some(stat) if stat.parent > 1 => pid = stat.parent,
            _ => return Some((environment, is_lost || depth > 0)),
        }
    }
    None
}

/// Reads `/proc`. All calls block.
#[derive(Default)]
struct Machine {
    name: String,
    boot: String,
    /// When the leader of each process group has started. It may end before the others.
    groups: Mutex<HashMap<u32, u64>>,
    /// The lock files that programs have had, by their user and their number in a [`ShellMark`].
    locks: Mutex<HashMap<(u32, u64), Arc<LockFile>>>,
}

impl Machine {
    fn loader(&self, pid: u32) -> Loader {
        let Some((environment, is_guess)) = environment_of(pid) else { return Loader::default() };
        let named = JOB_VARIABLES.iter().find_map(|name| variable(&environment, name));
        let of_slurm = || slurm_job(&std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?);
        let job =
            named.map(|name| name.chars().take(JOB_MAX).collect()).or_else(|| Some(of_slurm()?.to_string()));
        let lock = self.lock_of(pid, &environment, is_guess);
        Loader { job: job.or_else(|| self.process_group(pid, environment)), lock }
    }

    fn lock_of(&self, pid: u32, environment: &[u8], is_guess: bool) -> Option<Arc<LockFile>> {
        let owner = || std::fs::metadata(format!("/proc/{pid}")).map_or(0, |about| about.uid());
        let value = variable(environment, LockFile::VARIABLE);
        let holds = |mark: &ShellMark| is_guess && value.is_none() || mark.is_for(environment);
        if let Some(mark) = ShellMark::of_process(pid).filter(holds) {
            let key = (owner(), mark.lock()?);
            // One that this node has forgotten refuses everything.
            return Some(self.locks.lock().get(&key).cloned().unwrap_or_default());
        }
        let lock = Arc::new(LockFile::from_variable(&value?));
        let key = (owner(), number_of(&lock));
        let mut locks = self.locks.lock();
        if !locks.contains_key(&key) {
            remember(&mut locks, key, Arc::clone(&lock));
        }
        Some(lock)
    }

    /// Without a batch system, a job is what a shell calls one. Its number comes again, so a hash follows it.
    fn process_group(&self, pid: u32, mut environment: Vec<u8>) -> Option<String> {
        let mut stat = Stat::of(pid)?;
        for _ in 0..DEPTH_MAX {
            let is_rank = RANK_VARIABLES.iter().any(|name| variable(&environment, name).is_some());
            let parent = || Some((environment_of(stat.parent)?.0, Stat::of(stat.parent)?));
            let Some(parent) = (is_rank && stat.parent > 1).then(parent).flatten() else { break };
            (environment, stat) = parent;
        }
        let leader = Stat::of(stat.group).map(|leader| leader.start);
        let mut groups = self.groups.lock();
        let start = leader.or_else(|| groups.get(&stat.group).copied()).unwrap_or(stat.start);
        remember(&mut groups, stat.group, start);
        let hash = git_oid(format!("{} {start}", self.boot).as_bytes());
        Some(format!("{}:{}-{}", self.name, stat.group, &hash[..6]))
    }
}

/// By the inode of each socket: the process that has it.
type Sockets = HashMap<u64, u32>;

/// Looks at the processes of a user, the newest first, until one has this socket.
fn find_socket(owner: u32, wanted: u64) -> Sockets {
    let mut all = Vec::from_iter(processes());
    all.sort_by_key(|(pid, _)| std::cmp::Reverse(*pid));
    let mut sockets = Sockets::new();
    for (pid, dir) in
        all.into_iter().filter(|(_, dir)| dir.metadata().is_ok_and(|about| about.uid() == owner))
    {
        for target in descriptors(&dir).filter_map(|fd| fd.read_link().ok()) {
            let inode = || target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
            sockets.extend(inode().map(|inode: u64| (inode, pid)));
        }
        if sockets.contains_key(&wanted) {
            break;
        }
    }
    sockets
}

/// What is known about the connections of one user.
#[derive(Default)]
struct Connections {
    last_search: Sockets,
    loaders: HashMap<u64, Loader>,
}

pub struct MachineLoaders {
    machine: Arc<Machine>,
    clock: Arc<dyn Clock>,
    threads: Mutex<HashMap<u32, (MonotonicTime, Loader)>>,
    /// A user's ranks take turns, so that one search finds several of them.
    users: Mutex<HashMap<u32, Arc<tokio::sync::Mutex<Connections>>>>,
}

impl MachineLoaders {
    pub fn new(name: &str, clock: Arc<dyn Clock>) -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let machine = Arc::new(Machine { name: name.to_owned(), boot, ..Machine::default() });
        Self { machine, clock, threads: Mutex::default(), users: Mutex::default() }
    }

    async fn look<T: Send + 'static>(&self, look: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let found = self.clock.within(TIMEOUT, blocking::run(|| Ok(look()))).await;
        found.unwrap_or_else(|| Err(Error::new(Kind::TimedOut, "look at a process")))
    }
}

#[async_trait]
impl Loaders for MachineLoaders {
    async fn of_thread(&self, thread: u32, fresh: bool) -> Result<Loader> {
        let now = self.clock.now();
        let known = self.threads.lock().get(&thread).cloned();
        if let Some((_, loader)) = known.filter(|(seen, _)| !fresh && now.since(*seen) < AGE_MAX) {
            return Ok(loader);
        }
        let machine = Arc::clone(&self.machine);
        let loader = self.look(move || machine.loader(thread)).await?;
        let mut threads = self.threads.lock();
        if threads.len().is_power_of_two() {
            threads.retain(|_, (seen, _)| now.since(*seen) < AGE_MAX);
        }
        threads.insert(thread, (now, loader.clone()));
        Ok(loader)
    }

    async fn of_client(&self, process: ClientProcess) -> Result<Loader> {
        let (owner, inode) = match process {
            ClientProcess::Id(pid) => return self.of_thread(pid, false).await,
            ClientProcess::Socket { owner, inode } => (owner, inode),
        };
        let of_user = Arc::clone(self.users.lock().entry(owner).or_default());
        let mut known = of_user.lock().await;
        if let Some(loader) = known.loaders.get(&inode) {
            return Ok(loader.clone());
        }
        if !known.last_search.contains_key(&inode) {
            known.last_search = self.look(move || find_socket(owner, inode)).await?;
        }
        let loader = match known.last_search.get(&inode) {
            Some(pid) => self.of_thread(*pid, true).await?,
            None => Loader::default(),
        };
        remember(&mut known.loaders, inode, loader.clone());
        Ok(loader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    fn start(variables: &[(&str, &str)]) -> Child {
        let child = Command::new("/bin/sleep")
            .arg("60")
            .env_clear()
            .envs(variables.iter().copied())
            .process_group(0)
            .spawn()
            .unwrap();
        // The kernel shows the new environment a moment after the program has started.
        while std::fs::read(format!("/proc/{}/cmdline", child.id())).unwrap() != b"/bin/sleep\x0060\0" {
            std::thread::yield_now();
        }
        child
    }

    #[test]
    fn a_job_has_the_name_that_its_user_or_its_batch_system_gives_it() {
        let machine = Machine { name: "gpu1".into(), ..Machine::default() };
        let mut children = [
            start(&[("SLURM_JOB_ID", "77"), ("HFCACHE_JOB", "paper")]),
            start(&[("SLURM_JOB_ID", "77"), ("HFCACHE_JOB", ""), (LockFile::VARIABLE, "nonsense")]),
        ];
        let [named, batch] = [0, 1].map(|at| machine.loader(children[at].id()));
        children.iter_mut().for_each(|child| child.kill().and_then(|()| child.wait()).map(drop).unwrap());
        assert_eq!((named.job.as_deref(), named.lock), (Some("paper"), None));
        assert_eq!((batch.job.as_deref(), batch.lock), (Some("77"), Some(Arc::default())));
        assert_eq!(machine.loader(0).job, None);
    }

    #[test]
    fn the_name_of_a_program_cannot_forge_its_numbers() {
        let stat =
            Stat::parse("9 (a) R 1 1 (b) S 7 8 8 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 4242 1 1").unwrap();
        assert_eq!((stat.parent, stat.group, stat.start), (7, 8, 4242));
    }
}
