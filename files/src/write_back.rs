//! Background saves. Bytes of open files are saved a few seconds after they were written, so that other nodes
//! see a log while it grows, and a node that dies only loses its last seconds.
//!
//! Writers never wait for this. What can't be saved stays dirty and is retried after the same time. If there
//! is no space, the next write gets an error, or the next flush, unless its own attempt succeeds.

use crate::Files;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Files being saved at a time.
const CONCURRENCY_MAX: usize = 32;

/// Saves bytes `limit` after they were written.
pub(crate) fn start(files: &Arc<Files>, limit: Option<Duration>) {
    let Some(limit) = limit else { return };
    let places = Arc::new(Semaphore::new(CONCURRENCY_MAX));
    // Saving takes time, too: a file missed by one round is started before four fifths of `limit` are over.
    files.every(limit / 5, move |files| {
        let places = Arc::clone(&places);
        async move {
            if !files.env.is_fenced() {
                write_back(&files, &places, limit * 3 / 5);
            }
        }
    });
}

/// Starts to save everything written at least `age` ago.
fn write_back(files: &Files, places: &Arc<Semaphore>, age: Duration) {
    for file in files.table.files() {
        if !file.wants_saving(age) || file.link.is_unlinked() {
            continue;
        }
        let Some(save) = file.plan_late_save() else { continue };
        let places = Arc::clone(places);
        files.env.runtime.spawn(async move {
            let _place = places.acquire().await;
            save.run().await;
        });
    }
}
