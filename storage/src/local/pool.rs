//! Threads for blocking disk calls. Submitting a job takes a few microseconds, a fraction of what the
//! runtime's blocking pool needs, and the queue is bounded. A runtime with a single thread runs jobs at once,
//! like [`hfcache_base::blocking`].

use hfcache_base::{Error, Kind, Result, blocking};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use tokio::sync::{Semaphore, oneshot};

type Job = Box<dyn FnOnce() + Send>;

/// Accepted jobs run even if their caller is gone.
pub struct IoPool {
    slots: Arc<Semaphore>,
    queue: Arc<Queue>,
    name: String,
    size: usize,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    is_closed: bool,
}

/// Threads that share the receiver of a channel would need two wake-ups for each job.
#[derive(Default)]
struct Queue {
    jobs: Mutex<Jobs>,
    changed: Condvar,
    /// Threads of earlier generations end after their next job.
    generation: AtomicU64,
}

impl IoPool {
    /// Starts `threads` threads with a queue of up to `queue` jobs.
    pub fn new(what: &str, threads: usize, queue: usize) -> Result<Self> {
        let has_threads = !blocking::is_single_threaded();
        let pool = Self {
            slots: Arc::new(Semaphore::new(if has_threads { queue.max(1) } else { 1 })),
            queue: Arc::default(),
            name: what.into(),
            size: if has_threads { threads.max(1) } else { 0 },
            threads: Mutex::default(),
        };
        pool.renew()?;
        Ok(pool)
    }

    /// Replaces all threads, because they may be stuck on a disk that hangs. Nobody waits for the old ones.
    pub fn renew(&self) -> Result<()> {
        let mut threads = self.threads.lock();
        let generation = self.queue.generation.load(Ordering::Relaxed) + 1;
        let start = |n| {
            let queue = self.queue.clone();
            let slots = self.slots.clone();
            std::thread::Builder::new().name(format!("{}-{n}", self.name)).spawn(move || {
                // Each thread has a slot for its job, so stuck ones take nothing from the queue.
                slots.add_permits(1);
                work(&queue, generation);
                slots.forget_permits(1);
            })
        };
        let started: std::io::Result<_> = (0..self.size).map(start).collect();
        *threads = started.map_err(|e| Error::io(e).context("start disk thread"))?;
        self.queue.generation.store(generation, Ordering::Relaxed);
        Ok(())
    }

    /// Runs a job and waits for its result. [`Kind::Internal`] if it panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let slot = self.slots.clone().acquire_owned().await.map_err(|_| Error::from(Kind::Canceled))?;
        let (send, receive) = oneshot::channel();
        let job: Job = Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(job));
            drop(slot);
            if let Ok(result) = result {
                // The caller may be gone.
                let _ = send.send(result);
            }
        });
        if self.size == 0 {
            job();
        } else {
            self.queue.jobs.lock().waiting.push_back(job);
            self.queue.changed.notify_one();
        }
        receive.await.map_err(|_| Error::new(Kind::Internal, "disk job panicked"))?
    }
}

impl Drop for IoPool {
    fn drop(&mut self) {
        // Ends the threads after the last job.
        self.queue.jobs.lock().is_closed = true;
        self.queue.changed.notify_all();
        let me = std::thread::current().id();
        for thread in self.threads.get_mut().drain(..) {
            // The last owner may be a job on one of these threads.
            if thread.thread().id() != me {
                // Never fails, because panics of jobs are caught.
                let _ = thread.join();
            }
        }
    }
}

fn work(queue: &Queue, generation: u64) {
    while queue.generation.load(Ordering::Relaxed) <= generation {
        let mut jobs = queue.jobs.lock();
        queue.changed.wait_while(&mut jobs, |jobs| jobs.waiting.is_empty() && !jobs.is_closed);
        let Some(job) = jobs.waiting.pop_front() else { return };
        drop(jobs);
        job();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_thread_is_enough() {
        let pool = IoPool::new("test", 2, 4).unwrap();
        let me = std::thread::current().id();
        assert_eq!(pool.run(|| Ok(std::thread::current().id())).await.unwrap(), me);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn jobs_run_and_a_panic_is_an_error() {
        let pool = IoPool::new("test", 2, 4).unwrap();
        assert_eq!(pool.run(|| Ok(7)).await.unwrap(), 7);
        let bad = pool.run(|| -> Result<()> { panic!("on purpose") }).await;
        assert_eq!(bad.unwrap_err().kind(), Kind::Internal);
        let many = futures::future::join_all((0..100).map(|i| pool.run(move || Ok(i)))).await;
        assert!(many.into_iter().enumerate().all(|(i, r)| r.unwrap() == i));
    }
}
