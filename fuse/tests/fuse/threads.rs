//! A thread of a mount that is busy does not block the requests of others.

use crate::memory::{World, eventually};
use std::fs;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

/// A client sends requests one after the other, which a single thread can serve, and its last request blocks
/// that thread. Others must be served, whichever thread it was.
#[test]
fn a_stream_that_gets_stuck_keeps_nobody_waiting() {
    let world = World::with(|options| options.threads = 4);
    fs::write(world.path("f"), b"x").unwrap();
    let stream = || (0..1_000).for_each(|_| assert_eq!(fs::metadata(world.path("f")).unwrap().len(), 1));
    let served = AtomicU64::new(0);
    thread::scope(|scope| {
        // Released if the test fails, so that it ends.
        let guard = world.fs.hold.lock();
        // The kernel looks up a name once for all waiters, so each one is in its own directory.
        for number in 1..4 {
            let dir = world.path(&number.to_string());
            let held = &world.fs.held;
            fs::create_dir(&dir).unwrap();
            scope.spawn(move || {
                stream();
                let missing = fs::metadata(dir.join("held")).unwrap_err();
                assert_eq!(missing.kind(), ErrorKind::NotFound);
            });
            eventually("the client is blocked", || held.load(Ordering::SeqCst) == number);
            scope.spawn(|| {
                stream();
                served.fetch_add(1, Ordering::SeqCst);
            });
            eventually("others are served", || served.load(Ordering::SeqCst) == number);
        }
        drop(guard);
    });
    stream();
}
