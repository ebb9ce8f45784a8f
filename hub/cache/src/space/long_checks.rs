//! Checks that look at many files of a tree. Each runs in a task of its own, and its outcome is kept for a moment. So a
//! caller who cannot wait asks again later, and the check does not begin anew.

use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{Kind, Result};
use hfcache_files::Files;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A check of so few files, or one that is so quick, is simply repeated for each caller.
const FEW_FILES: u64 = 32;
const QUICK: Duration = Duration::from_secs(1);
/// The outcome of any other check counts for as long as that has taken, but at least for this time.
const OUTCOME_LIFE_MIN: Duration = Duration::from_secs(60);
/// How often a check that is well under way tries a file again, and after which pause.
const RETRIES: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The files that a check has finished.
#[derive(Clone)]
pub struct CheckProgress {
    done: Arc<AtomicU64>,
    clock: Arc<dyn Clock>,
}

impl CheckProgress {
    /// Looks at one file. A short fault of the file system does not cost all the work so far.
    pub async fn step<T, E, F>(&self, look: impl Fn() -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let mut retries = 0;
        loop {
            match look().await {
                Ok(found) => {
                    self.done.fetch_add(1, Ordering::Relaxed);
                    return Ok(found);
                }
                Err(error) if retries == RETRIES || self.done() <= FEW_FILES => return Err(error),
                Err(_) => retries += 1,
            }
            self.clock.sleep(RETRY_PAUSE).await;
        }
    }

    fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }
}

pub enum CheckState<T> {
    /// So many files are done.
    Running(u64),
    Ended(T),
}

/// What a check is about, as counters tell. A kept outcome only counts while these stay the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CheckedContent {
    pub files: u64,
    pub bytes: u64,
}

#[derive(Clone)]
struct Check<T> {
    content: CheckedContent,
    progress: CheckProgress,
    /// With the time until which it counts.
    outcome: watch::Receiver<Option<(T, MonotonicTime)>>,
}

impl<T> Check<T> {
    fn is_running(&self) -> bool {
        self.outcome.borrow().is_none() && self.outcome.has_changed().is_ok()
    }

    fn is_kept(&self, now: MonotonicTime) -> bool {
        self.outcome.borrow().as_ref().is_some_and(|(_, until)| now < *until)
    }
}

/// The checks of one node, each with an outcome of type `T`.
pub struct LongChecks<K, T> {
    files: Arc<Files>,
    checks: Mutex<HashMap<K, Check<T>>>,
}

impl<K: Eq + Hash, T: Clone + Send + Sync + 'static> LongChecks<K, T> {
    pub fn new(files: &Arc<Files>) -> Self {
        Self { files: Arc::clone(files), checks: Mutex::default() }
    }

    /// Starts a check or joins it, and waits a while for its end.
    pub async fn ask<F: Future<Output = T> + Send + 'static>(
        &self,
        key: K,
        content: CheckedContent,
        wait: Duration,
        work: impl FnOnce(CheckProgress) -> F,
    ) -> Result<CheckState<T>> {
        let clock = self.files.clock();
        let Check { progress, mut outcome, .. } = {
            let (mut checks, now) = (self.checks.lock(), clock.now());
            checks.retain(|_, check| check.is_running() || check.is_kept(now));
            let known = checks.remove(&key).filter(|check| check.content == content || check.is_running());
            checks.entry(key).or_insert(known.unwrap_or_else(|| self.start(content, work))).clone()
        };
        let end = async { outcome.wait_for(Option::is_some).await.ok()?.clone() };
        match clock.within(wait, end).await {
            Some(end) => Ok(CheckState::Ended(end.ok_or(Kind::Canceled)?.0)),
            None => Ok(CheckState::Running(progress.done())),
        }
    }

    fn start<F: Future<Output = T> + Send + 'static>(
        &self,
        content: CheckedContent,
        work: impl FnOnce(CheckProgress) -> F,
    ) -> Check<T> {
        let clock = Arc::clone(self.files.clock());
        let progress = CheckProgress { done: Arc::default(), clock: Arc::clone(&clock) };
        let (work, pending) = (work(progress.clone()), self.files.pending().begin());
        let (report, outcome) = watch::channel(None);
        tokio::spawn(async move {
            let (_pending, began) = (pending, clock.now());
            let found = work.await;
            let now = clock.now();
            let took = now.since(began);
            let is_long = content.files > FEW_FILES && took > QUICK;
            report.send_replace(Some((
                found,
                if is_long { now.after(took.max(OUTCOME_LIFE_MIN)) } else { now },
            )));
        });
        Check { content, progress, outcome }
    }
}
