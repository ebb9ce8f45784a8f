//! Keeps each job on the commit with which it has begun to load a repository by its path. Pure.

use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::MonotonicTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// A job that has not used a path for this long gets the newest commit.
const HOLD: Duration = Duration::from_mins(15);
/// Most pairs of job and repository for one user.
const USER_MAX: usize = 16_384;
/// How long the job of a thread is remembered. The kernel does not give its number to another one so soon.
const THREAD_AGE_MAX: Duration = Duration::from_secs(1);
const THREADS_MAX: usize = 4_096;

/// Processes that must see the same commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    Slurm(u64),
    /// A process with all its threads.
    Process(u32),
}

/// The commit that each job has of each repository, and when it was last used.
type OfUser = BTreeMap<(Job, String), (String, MonotonicTime)>;

#[derive(Default)]
pub(super) struct HeldCommits {
    users: BTreeMap<u32, OfUser>,
    threads: BoundedMap<u32, (Job, MonotonicTime), THREADS_MAX>,
}

impl HeldCommits {
    pub(super) fn job_of(&self, thread: u32, now: MonotonicTime) -> Option<Job> {
        let (job, seen) = self.threads.get(&thread)?;
        (now.since(*seen) < THREAD_AGE_MAX).then_some(*job)
    }

    pub(super) fn note_thread(&mut self, thread: u32, job: Job, now: MonotonicTime) {
        self.threads.insert(thread, (job, now));
    }

    pub(super) fn get(&self, uid: u32, job: Job, repo: &str, now: MonotonicTime) -> Option<String> {
        let (commit, used) = self.users.get(&uid)?.get(&(job, repo.to_owned()))?;
        (now.since(*used) < HOLD).then(|| commit.clone())
    }

    pub(super) fn hold(&mut self, uid: u32, job: Job, repo: &str, commit: String, now: MonotonicTime) {
        let held = self.users.entry(uid).or_default();
        if held.len() >= USER_MAX {
            let mut times = Vec::from_iter(held.values().map(|(_, used)| *used));
            let median = *times.select_nth_unstable(USER_MAX / 2).1;
            held.retain(|_, (_, used)| *used > median);
        }
        held.insert((job, repo.to_owned()), (commit, now));
    }
}
