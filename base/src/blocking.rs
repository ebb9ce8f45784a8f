//! Work that blocks: on disks, on the kernel, or because it computes for long.
//!
//! It needs threads of its own. A runtime with a single thread does it at once instead, in order: then a
//! simulation, which has only one thread, takes the same course each time, and its clock never runs ahead of
//! unfinished work.

use crate::{Error, Kind, Result};
use std::future::Future;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Whether everything happens on this thread.
pub fn is_single_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| has_one_thread(&runtime))
}

fn has_one_thread(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `work` and waits for it. It also finishes if the caller gives up. [`Kind::Internal`] if it panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    run_in(&Handle::current(), work).await
}

/// Like [`run`], for callers outside of the runtime.
pub async fn run_in<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if has_one_thread(runtime) {
        return work();
    }
    let done = runtime.spawn_blocking(work).await;
    done.map_err(|e| Error::new(Kind::Internal, "blocking work failed").with_source(e))?
}

/// Starts a thread, or a task in a runtime with a single thread. `work` blocks between its `await`s.
pub fn start(name: &str, work: impl Future<Output = ()> + Send + 'static) -> Result<()> {
    if is_single_threaded() {
        tokio::spawn(work);
        return Ok(());
    }
    let thread = std::thread::Builder::new().name(name.to_owned());
    let started = thread.spawn(move || futures::executor::block_on(work));
    started.map(drop).map_err(|e| Error::io(e).context(format!("start thread {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::{self, ThreadId};

    async fn threads() -> (ThreadId, ThreadId) {
        let ran = run(|| Ok(thread::current().id())).await.expect("run");
        let (told, started) = tokio::sync::oneshot::channel();
        let tell = async move {
            let _gone = told.send(thread::current().id());
        };
        start("test", tell).expect("start");
        (ran, started.await.expect("start"))
    }

    #[tokio::test]
    async fn a_single_thread_does_everything() {
        let me = thread::current().id();
        assert_eq!(threads().await, (me, me));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn otherwise_callers_are_not_blocked() {
        let (ran, started) = threads().await;
        let me = thread::current().id();
        assert!(ran != me && started != me && ran != started);
        let failed = run(|| -> Result<()> { panic!("on purpose") }).await;
        assert_eq!(failed.expect_err("it panicked").kind(), Kind::Internal);
    }
}
