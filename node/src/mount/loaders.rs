//! Finds the job and the lock file of a program on this machine, from the environment with which it was started.

use super::environment::{DEPTH_MAX, Environment, Stat};
use super::jobs::slurm_job;
use super::sockets::process_with_socket;
use async_trait::async_trait;
use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::views::{CacheView, LockId};
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{Error, Kind, Result, blocking};
use hfcache_cache::{ClientProcess, Loader, Loaders, job_with_id};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_layout::{LockFile, git_oid};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Names a job, whatever its batch system calls it.
pub const JOB_VARIABLE: &str = "HFCACHE_JOB";
/// The descriptors that all shells can name.
pub const SHELL_DESCRIPTORS: RangeInclusive<u8> = 3..=9;
/// Launchers give each rank a process group of its own, and one of these.
const RANK_VARIABLES: [&str; 3] = ["TORCHELASTIC_RUN_ID", "OMPI_COMM_WORLD_RANK", "PMI_RANK"];
/// Most characters of the name of a job.
const JOB_MAX: usize = 100;
const AGE_MAX: Duration = Duration::from_secs(1);
/// The kernel shows no environment while its process waits for certain locks.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Most process groups and jobs to remember, and most connections of one user.
const REMEMBERED_MAX: usize = 4_096;

/// What the batch system shows for the job.
fn batch_name(environment: &Environment) -> Option<String> {
    let number = |name| environment.get(name)?.parse::<u64>().ok();
    if let Some(id) = environment.get("SLURM_JOB_ID") {
        let of_array =
            || Some(format!("{}_{}", number("SLURM_ARRAY_JOB_ID")?, number("SLURM_ARRAY_TASK_ID")?));
        let of_component = || {
            let first = number("SLURM_JOB_ID_HET_GROUP_0")?;
            Some(format!("{first}+{}", number("SLURM_JOB_ID")?.checked_sub(first)?))
        };
        return Some(
            of_array().or_else(of_component).map_or_else(|| id.clone(), |shown| job_with_id(&shown, &id)),
        );
    }
    environment.get("PBS_JOBID").or_else(|| {
        let id = environment.get("LSB_JOBID")?;
        Some(if let Some(index @ 1..) = number("LSB_JOBINDEX") { format!("{id}[{index}]") } else { id })
    })
}

/// The lock file of a view that a process holds open. The kernel does not show what a shell has exported, so
/// `hfcache env --lock` lets it open its view. Its forks inherit that.
fn held_lock(pid: u32) -> Option<LockId> {
    let view = |number| CacheView::at(&std::fs::read_link(format!("/proc/{pid}/fd/{number}")).ok()?);
    SHELL_DESCRIPTORS.rev().find_map(|number| view(number)?.lock)
}

/// What changes if a thread gets another lock file. Reading it costs much less than its environment, and never waits.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ThreadStamp(Option<Stat>, Option<LockId>);

impl ThreadStamp {
    fn of(thread: u32) -> Self {
        Self(Stat::of(thread), held_lock(thread))
    }

    /// Only the first thread of a process runs a shell's commands. Any other that starts a program gets its number.
    fn still_fits(self, thread: u32) -> bool {
        self.0.is_some_and(|stat| stat.is_later_thread) || self == Self::of(thread)
    }
}

/// Where a program has come from that does not tell the name of its job.
#[derive(PartialEq, Eq, Hash)]
enum Source {
    /// A process, with the time of its start.
    Parent(u32, u64),
    /// The control group of a job in Slurm.
    Slurm(u64),
}

impl Source {
    fn parent(pid: u32) -> Option<Self> {
        Some(Self::Parent(pid, Stat::of(pid)?.start))
    }
}

/// Reads `/proc`. All calls block.
#[derive(Default)]
struct Machine {
    name: String,
    boot: String,
    /// When the leader of each process group has started. It may end before the others.
    groups: Mutex<BoundedMap<u32, u64, REMEMBERED_MAX>>,
    /// The job that the last program from each source has named.
    jobs: Mutex<BoundedMap<Source, String, REMEMBERED_MAX>>,
}

impl Machine {
    fn loader(&self, pid: u32) -> Loader {
        let Some(environment) = Environment::of(pid) else { return Loader::default() };
        let lock_file = environment.get(LockFile::VARIABLE).map(|value| LockFile::from_variable(&value));
        let lock_file = lock_file.map(|lock| (lock.id(), Arc::new(lock)));
        let of_cache = || CacheView::at(environment.get("HF_HUB_CACHE")?.as_ref())?.lock;
        let lock = held_lock(pid).or(lock_file.as_ref().map(|(id, _)| *id)).or_else(of_cache);
        let job = self.chosen_name(pid, &environment).or_else(|| self.batch_job(pid, &environment));
        let job = job.map(|name| name.chars().take(JOB_MAX).collect());
        Loader { job: job.or_else(|| self.process_group(pid, environment)), lock, lock_file }
    }

    /// The name that the user has given the job. The other children of a shell show what that has exported.
    fn chosen_name(&self, pid: u32, environment: &Environment) -> Option<String> {
        let name = environment.get(JOB_VARIABLE);
        if name.is_none() && self.jobs.lock().is_empty() {
            return None;
        }
        let parent = environment.of_parent.or_else(|| Some(Stat::of(pid)?.parent));
        let Some(source) = parent.and_then(Source::parent) else { return name };
        let mut jobs = self.jobs.lock();
        match &name {
            _ if environment.of_parent.is_some() => return jobs.get(&source).cloned().or(name),
            Some(name) => drop(jobs.insert(source, name.clone())),
            None => drop(jobs.remove(&source)),
        }
        name
    }

    /// A container may get none of the variables, but it stays in the control group of its job.
    fn batch_job(&self, pid: u32, environment: &Environment) -> Option<String> {
        let name = batch_name(environment);
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let Some(id) = slurm_job(&groups) else { return name };
        let mut jobs = self.jobs.lock();
        if let Some(name) = name {
            jobs.insert(Source::Slurm(id), name);
        }
        Some(jobs.get(&Source::Slurm(id)).cloned().unwrap_or_else(|| id.to_string()))
    }

    /// Names the job of a process without a batch system: what a shell calls a job. Its number comes again,
    /// so a hash follows it.
    fn process_group(&self, pid: u32, mut environment: Environment) -> Option<String> {
        let mut stat = Stat::of(pid)?;
        for _ in 0..DEPTH_MAX {
            let is_rank = RANK_VARIABLES.iter().any(|name| environment.get(name).is_some());
            if !is_rank || stat.parent <= 1 {
                break;
            }
            let parent = || Some((Environment::of(stat.parent)?, Stat::of(stat.parent)?));
            let Some(parent) = parent() else { break };
            (environment, stat) = parent;
        }
        let leader = Stat::of(stat.group).map(|leader| leader.start);
        let mut groups = self.groups.lock();
        let start = leader.or_else(|| groups.get(&stat.group).copied()).unwrap_or(stat.start);
        groups.insert(stat.group, start);
        let hash = git_oid(format!("{} {start}", self.boot).as_bytes());
        Some(format!("{}:{}-{}", self.name, stat.group, &hash[..6]))
    }
}

/// See [`hfcache_cache::Programs::can_wait_at_lock`]. The process behind a Unix socket may only pass on the requests of
/// a pod, and root has no view.
pub(crate) fn can_wait_at_lock(process: ClientProcess) -> bool {
    let ClientProcess::Socket { owner: owner @ 1.., inode } = process else { return false };
    let Some(pid) = process_with_socket(owner, inode) else { return false };
    let (Some(environment), Ok(mounts)) = (Environment::of(pid), mountinfo::mounts_of(&pid.to_string()))
    else {
        return false;
    };
    let cache = PathBuf::from(environment.get("HF_HUB_CACHE").unwrap_or_default());
    let is_view = CacheView::at(&cache).is_some();
    let mut ours = mounts.iter().filter(|mount| mount.kind == mount_point::TYPE);
    ours.all(|mount| !mount.is_read_only && (is_view || !cache.starts_with(&mount.point)))
}

/// The Hub token of a client that is git or git-lfs. Any other program may be a proxy, whose token is not for those
/// who send requests through it. Blocks.
pub(crate) fn token_of_git(process: ClientProcess) -> Option<String> {
    let ClientProcess::Socket { owner, inode } = process else { return None };
    let pid = process_with_socket(owner, inode)?;
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    if ["git-remote-http", "git-lfs"].contains(&name.trim_end()) { super::token::token_of(pid) } else { None }
}

/// The loaders behind the connections of one user, by their sockets.
type Connections = BoundedMap<u64, Loader, REMEMBERED_MAX>;

pub struct MachineLoaders {
    machine: Arc<Machine>,
    clock: Arc<dyn Clock>,
    threads: Mutex<HashMap<u32, (MonotonicTime, ThreadStamp, Loader)>>,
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
        if let Some((seen, stamp, loader)) = known
            && now.since(seen) < AGE_MAX
            && (!fresh || stamp.still_fits(thread))
        {
            return Ok(loader);
        }
        let machine = Arc::clone(&self.machine);
        let (stamp, loader) = self.look(move || (ThreadStamp::of(thread), machine.loader(thread))).await?;
        let mut threads = self.threads.lock();
        if threads.len().is_power_of_two() {
            threads.retain(|_, (seen, ..)| now.since(*seen) < AGE_MAX);
        }
        threads.insert(thread, (now, stamp, loader.clone()));
        Ok(loader)
    }

    async fn of_client(&self, process: ClientProcess) -> Result<Loader> {
        let (owner, inode) = match process {
            ClientProcess::Id(pid) => return self.of_thread(pid, false).await,
            ClientProcess::Socket { owner, inode } => (owner, inode),
        };
        let of_user = Arc::clone(self.users.lock().entry(owner).or_default());
        let mut known = of_user.lock().await;
        if let Some(loader) = known.get(&inode) {
            return Ok(loader.clone());
        }
        let loader = match self.look(move || process_with_socket(owner, inode)).await? {
            Some(pid) => self.of_thread(pid, true).await?,
            None => Loader::default(),
        };
        known.insert(inode, loader.clone());
        Ok(loader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command, Stdio};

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
    fn the_stamp_of_a_thread_only_changes_with_its_program() {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "echo; read line; LOCK=1 exec /bin/sh -c 'echo; read line'"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut stamps = || {
            output.read_exact(&mut [0]).unwrap();
            let stamps = [ThreadStamp::of(child.id()), ThreadStamp::of(child.id())];
            input.write_all(b"\n").unwrap();
            stamps
        };
        let (before, after) = (stamps(), stamps());
        child.wait().unwrap();
        assert!(before[0] == before[1] && before[1] != after[0] && after[0] == after[1]);
        assert!(!after[0].still_fits(child.id()));
        let own = || Stat::of(rustix::thread::gettid().as_raw_pid().unsigned_abs()).unwrap();
        assert!(std::thread::spawn(own).join().unwrap().is_later_thread);
        assert!(!Stat::of(std::process::id()).unwrap().is_later_thread);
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
        assert_eq!((batch.job.as_deref(), batch.lock), (Some("77"), Some(LockFile::default().id())));
        assert_eq!(machine.loader(0).job, None);
        for (variables, name) in [
            ("SLURM_JOB_ID=37 SLURM_ARRAY_JOB_ID=36 SLURM_ARRAY_TASK_ID=1", "36_1=37"),
            ("SLURM_JOB_ID=37 SLURM_JOB_ID_HET_GROUP_0=36", "36+1=37"),
            ("LSB_JOBID=36 LSB_JOBINDEX=2", "36[2]"),
            ("LSB_JOBID=36 LSB_JOBINDEX=0", "36"),
        ] {
            assert_eq!(batch_name(&Environment::with(variables)).as_deref(), Some(name));
        }
    }
}
