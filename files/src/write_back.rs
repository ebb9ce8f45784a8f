//! Background saves. Bytes of open files are saved a few seconds after they were written, so that other nodes
//! see a log while it grows, and a node that dies only loses its last seconds.
//!
//! Writers never wait for this. What can't be saved stays dirty and is retried after the same time. If there
//! is no space, the next write gets an error, or the next flush, unless its own attempt succeeds.

use crate::Files;
use std::sync::Arc;
use std::time::Duration;

/// Files being saved at a time.
pub(crate) const CONCURRENCY_MAX: usize = 32;

/// Saves bytes `limit` after they were written.
pub(crate) fn start(files: &Arc<Files>, limit: Option<Duration>) {
    let Some(limit) = limit else { return };
    // Saving takes time, too: a file missed by one round is started before four fifths of `limit` are over.
    files.every(limit / 5, move |files| async move {
        if !files.env.is_fenced() {
            files.write_back(limit * 3 / 5);
        }
    });
}

impl Files {
    /// Starts to save everything written at least `age` ago.
    fn write_back(self: &Arc<Self>, age: Duration) {
        for file in self.table.files() {
            if !file.wants_saving(age) || file.is_unlinked() {
                continue;
            }
            let Some(save) = file.plan_late_save() else { continue };
            let files = Arc::clone(self);
            self.env.runtime.spawn(async move {
                let _place = files.write_backs.acquire().await;
                save.run().await;
            });
        }
    }
}
