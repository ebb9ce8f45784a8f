//! Lets a write to full disks wait while the cache gives way.

use crate::Files;
use crate::env::WaitForRoom;
use hfcache_base::{Kind, Result};
use std::time::Duration;

/// No signal ends a write, so it must not wait for long.
const WAIT_MAX: Duration = Duration::from_secs(120);

impl Files {
    pub fn wait_for_room_with(&self, wait: WaitForRoom) {
        self.env.wait_for_room.get_or_init(|| wait);
    }

    /// Repeats a write or a save that finds the disks full. What was written before stays with the file meanwhile.
    pub async fn while_room_comes<F>(&self, attempt: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let mut deadline = None;
        let mut is_coming = true;
        loop {
            let result = attempt().await;
            let is_full = result.as_ref().is_err_and(|e| e.kind() == Kind::NoSpace);
            if !is_full || !is_coming {
                return result;
            }
            let Some(wait) = self.env.wait_for_room.get() else { return result };
            let now = self.env.clock.now();
            is_coming = now < *deadline.get_or_insert(now.after(WAIT_MAX)) && wait().await;
        }
    }
}
