//! Frees deleted files and empties the trash, as fast as they become due. Only works on the leader.
//!
//! A node that has a deleted file open says so when it applies the deletion. `Reap` frees what nobody has
//! claimed after a while, so it is only proposed if all sessions have had their chance for all files that it
//! would take.

use super::Leader;
use super::expiry::ExpiryDelay;
use crate::consensus::machine::Raft;
use crate::consensus::machine::store::Store;
use crate::kv::on_disk::Reader;
use crate::state::{self, StateView};
use hfcache_base::meta::{Op, Session, Timestamp};
use hfcache_base::seam::{Clock, MetaView};
use hfcache_base::{InodeId, Result, blocking};
use openraft::async_runtime::WatchReceiver;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
/// For how many rounds a session may keep the space of deleted files from everybody: five minutes.
const MARKS_MAX: usize = 600;

pub struct Reaper {
    raft: Raft,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    leader: Arc<Leader>,
    /// A log index for each round since there are orphans, and the time before which all deletions are
    /// included in it.
    marks: VecDeque<(u64, Timestamp)>,
    /// The last inode of the last `Reap`. Files whose locks have waiters stay due, and must not cause an
    /// endless loop.
    reached: Option<InodeId>,
    expiry: ExpiryDelay,
}

impl Reaper {
    pub fn new(raft: Raft, store: Arc<Store>, clock: Arc<dyn Clock>, leader: Arc<Leader>) -> Self {
        Self {
            raft,
            store,
            clock,
            leader,
            marks: VecDeque::new(),
            reached: None,
            expiry: ExpiryDelay::default(),
        }
    }

    /// Runs forever.
    pub async fn run(mut self) {
        let mut next_mark = self.clock.now();
        loop {
            if !self.leader.on_duty() {
                self.marks.clear();
                self.leader.elected().await;
                self.clock.sleep(INTERVAL).await;
                continue;
            }
            let began = self.clock.now();
            if began >= next_mark {
                next_mark = began.after(INTERVAL);
                self.mark();
            }
            let is_busy = self.step().await.unwrap_or_else(|e| {
                if e.kind().is_transient() {
                    tracing::debug!(error = %e, "cannot free deleted files");
                } else {
                    tracing::warn!(error = %e, "cannot free deleted files");
                }
                false
            });
            // Leaves half of the time to other commands.
            let took = self.clock.now().since(began).max(Duration::from_millis(1));
            self.clock.sleep(if is_busy { took.min(INTERVAL) } else { INTERVAL }).await;
        }
    }

    fn view(&self) -> StateView<Reader> {
        StateView::new(self.store.reader())
    }

    fn mark(&mut self) {
        if self.marks.len() == MARKS_MAX {
            self.marks.pop_front();
        }
        let time = self.leader.time();
        // The cluster time may have been set back.
        self.marks.iter_mut().for_each(|(_, earlier)| *earlier = time.min(*earlier));
        self.marks.push_back((self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0), time));
    }

    /// Frees some files. Returns whether more may be due.
    async fn step(&mut self) -> Result<bool> {
        let is_due = self.is_trash_due()?;
        if is_due {
            self.leader.decide(Op::ExpireTrash).await?;
        }
        Ok(self.reap().await? || is_due)
    }

    fn is_trash_due(&mut self) -> Result<bool> {
        let view = self.view();
        let time = self.leader.time();
        let was_due_at = |time| view.trash_is_due(time);
        let may_expire = self.expiry.allows(view.trash_retention()?, time, self.clock.now(), was_due_at)?;
        // Nothing is due by its age at the earliest time, but there may be too many entries.
        view.trash_is_due(if may_expire { time } else { Timestamp(i64::MIN) })
    }

    async fn reap(&mut self) -> Result<bool> {
        if !self.view().has_orphans()? {
            self.marks.clear();
            return Ok(false);
        }
        // A new leader may not have applied everything yet.
        self.store.wait_applied(self.leader.read_index().await?).await;
        let reader = self.store.reader();
        let now = self.leader.time();
        let Some(next) = blocking::run(move || state::next_reap(&reader, now)).await? else {
            return Ok(false);
        };
        let mut behind = self.view().sessions()?;
        behind.retain(|session| self.claimed_before(session) <= next.newest);
        if !behind.is_empty() {
            self.end_stuck(&behind);
            return Ok(false);
        }
        // The scan above only looks a moment ahead.
        if self.leader.time() > next.valid_until {
            return Ok(false);
        }
        self.leader.decide(Op::Reap).await?;
        Ok(self.reached.replace(next.last) != Some(next.last) && next.is_full)
    }

    /// The time such that a session has claimed all its open files that were deleted before it.
    fn claimed_before(&self, session: &Session) -> Timestamp {
        let reacted = self.leader.reacted(session.id);
        let known = self.marks.partition_point(|(index, _)| Some(*index) <= reacted);
        known.checked_sub(1).map_or(session.opened, |newest| self.marks[newest].1.max(session.opened))
    }

    /// Ends sessions that stay alive without catching up, as on a full disk or a failing link. Their open
    /// files end with them.
    fn end_stuck(&self, behind: &[Session]) {
        let Some((_, oldest)) = self.marks.front().filter(|_| self.marks.len() == MARKS_MAX) else { return };
        for session in behind.iter().filter(|session| self.claimed_before(session) < *oldest) {
            if self.leader.dismiss(session.id) {
                tracing::warn!(node = %session.node, "ending the session of a node that has not kept up for minutes");
            }
        }
    }
}
