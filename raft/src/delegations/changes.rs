//! Notices which directories are delegated to this node, and which it must return.

use super::Delegations;
use super::own::Held;
use hfcache_base::meta::{Applied, Change};
use hfcache_base::seam::ChangeSink;
use std::sync::Arc;

pub(crate) struct DelegationChanges(pub Arc<Delegations>);

impl ChangeSink for DelegationChanges {
    fn applied(&self, batch: &[Applied]) {
        let Delegations { route, clock, own, changed, .. } = &*self.0;
        for one in batch {
            let is_journal = one.changes.iter().any(|c| matches!(c, Change::Journaled { .. }));
            for change in &one.changes {
                match change {
                    // What this node created by itself is known already, and may have been returned since.
                    Change::DirectoryDelegated { session, dir, is_new, time } if !is_journal => {
                        let mut own = own.lock();
                        if own.session == Some(*session) {
                            let now = clock.now();
                            own.time = (*time, now);
                            let since = route.unsettled().unwrap_or(0);
                            if own.recording.returned.contains(dir) || own.open.returned.contains(dir) {
                                // The answer to an earlier recall may end this delegation, too.
                                own.give_back(*dir);
                            } else {
                                own.held.insert(*dir, Held::new(since, now, *is_new));
                            }
                            drop(own);
                            changed.notify_one();
                        }
                    }
                    Change::DirectoryRecalled { session, dir } => {
                        let mut own = own.lock();
                        if own.session == Some(*session) {
                            own.recalled(*dir, clock.now());
                            drop(own);
                            changed.notify_one();
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    fn replaced(&self) {
        // A quota may have been lowered unnoticed.
        self.0.own.lock().allowances.end(|_| true);
    }
}
