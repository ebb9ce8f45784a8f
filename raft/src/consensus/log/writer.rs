//! The thread that writes the log.

use super::records::LogIdRecord;
use super::{LOG, META, Memory, decoded};
use crate::consensus::machine::database::commit_for_restart;
use crate::consensus::types::{LogId, Types};
use crate::kv::on_disk::failed;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{Result, wire};
use openraft::LogIdOptionExt;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use redb::{Database, Durability, ReadableTable};
use std::io;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};

/// Most writes per sync.
const GROUP: usize = 512;
/// Most purged rows deleted per sync.
const PURGE_STEP: usize = 2_048;
/// Most bytes of purged rows deleted per sync.
const PURGE_BYTES: u64 = 16 << 20;

pub(super) enum Job {
    Append { rows: Vec<(u64, Vec<u8>)>, done: IOFlushed<Types> },
    Vote { vote: Vec<u8>, done: oneshot::Sender<io::Result<()>> },
    Truncate { from: u64, done: oneshot::Sender<io::Result<()>> },
    Purge { purged: LogId, done: oneshot::Sender<io::Result<()>> },
    Checkpoint { done: oneshot::Sender<io::Result<()>> },
}

fn encoded(id: LogId) -> Vec<u8> {
    wire::encode(&LogIdRecord::from(id))
}

pub(super) struct Writer {
    pub db: Arc<Database>,
    pub memory: Arc<Mutex<Memory>>,
    /// Signalled after each commit that is no checkpoint.
    pub changed: watch::Sender<()>,
    /// Whether some purged rows may not be deleted yet.
    pub purging: bool,
    /// Total size of all rows.
    pub bytes: u64,
}

impl Writer {
    pub async fn run(&mut self, mut queue: mpsc::Receiver<Job>) {
        loop {
            let first = if self.purging {
                match queue.try_recv() {
                    Ok(job) => Some(job),
                    Err(mpsc::error::TryRecvError::Empty) => None,
                    Err(mpsc::error::TryRecvError::Disconnected) => return,
                }
            } else {
                match queue.recv().await {
                    Some(job) => Some(job),
                    None => break,
                }
            };
            let mut jobs: Vec<Job> = first.into_iter().collect();
            while jobs.len() < GROUP
                && let Ok(job) = queue.try_recv()
            {
                jobs.push(job);
            }
            if let Err(e) = self.commit(jobs) {
                // openraft is notified through the callbacks and stops this node.
                tracing::error!(error = %e, "cannot write Raft log");
                return;
            }
        }
        // Saving the commit position on shutdown saves some work at the next start.
        if let Err(e) = self.commit(Vec::new()) {
            tracing::warn!(error = %e, "cannot write Raft log");
        }
    }

    fn commit(&mut self, jobs: Vec<Job>) -> Result<()> {
        let outcome = self.write(&jobs);
        let report = || match &outcome {
            Ok(_) => Ok(()),
            Err(e) => Err(io::Error::other(e.to_string())),
        };
        if let Ok(Some(last)) = &outcome {
            let mut memory = self.memory.lock();
            memory.durable = *last;
            memory.trim();
        }
        for job in jobs {
            match job {
                Job::Append { done, .. } => done.io_completed(report()),
                Job::Vote { done, .. }
                | Job::Truncate { done, .. }
                | Job::Purge { done, .. }
                | Job::Checkpoint { done } => {
                    let _gone = done.send(report());
                }
            }
        }
        outcome.map(|_| ())
    }

    /// Writes all jobs in one transaction; returns the last index on disk if it changed.
    fn write(&mut self, jobs: &[Job]) -> Result<Option<u64>> {
        let promises = jobs.iter().any(|job| !matches!(job, Job::Purge { .. } | Job::Checkpoint { .. }));
        let (committed, rollback_record, commits) = {
            let mut memory = self.memory.lock();
            let committed = memory.committed.filter(|_| memory.committed_changed);
            let rollback_record =
                memory.rollback_record_changed.then(|| wire::encode(&memory.rollback_record));
            memory.committed_changed = false;
            memory.rollback_record_changed = false;
            (committed, rollback_record, memory.commits + u64::from(promises))
        };
        if jobs.is_empty() && committed.is_none() && rollback_record.is_none() && !self.purging {
            return Ok(None);
        }
        let mut txn = self.db.begin_write().map_err(failed)?;
        let sync = if planted(Bug::UnsyncedLog) { Durability::None } else { Durability::Immediate };
        txn.set_durability(sync).map_err(failed)?;
        let mut last = None;
        let mut bytes = self.bytes;
        {
            let mut log = txn.open_table(LOG).map_err(failed)?;
            let mut meta = txn.open_table(META).map_err(failed)?;
            for job in jobs {
                match job {
                    Job::Append { rows, .. } => {
                        for (index, entry) in rows {
                            let old = log.insert(index, entry.as_slice()).map_err(failed)?;
                            bytes += entry.len() as u64;
                            bytes -= old.map_or(0, |old| old.value().len() as u64);
                            last = Some(*index);
                        }
                    }
                    Job::Vote { vote, .. } => {
                        meta.insert("vote", vote.as_slice()).map_err(failed)?;
                    }
                    Job::Truncate { from, .. } => {
                        let drop_row = |_, row: &[u8]| {
                            bytes = bytes.saturating_sub(row.len() as u64);
                            false
                        };
                        log.retain_in(*from.., drop_row).map_err(failed)?;
                        let kept = last.unwrap_or_else(|| self.memory.lock().durable);
                        last = Some(kept.min(from.saturating_sub(1)));
                    }
                    Job::Purge { purged, .. } => {
                        meta.insert("purged", encoded(*purged).as_slice()).map_err(failed)?;
                        self.purging = true;
                    }
                    Job::Checkpoint { .. } => {}
                }
            }
            if let Some(committed) = committed {
                meta.insert("committed", encoded(committed).as_slice()).map_err(failed)?;
            }
            if let Some(rollback_record) = rollback_record {
                meta.insert("witness", rollback_record.as_slice()).map_err(failed)?;
            }
            if promises {
                meta.insert("commits", wire::encode(&commits).as_slice()).map_err(failed)?;
            }
            if self.purging {
                let purged: Option<LogId> = decoded::<LogIdRecord>(&meta, "purged")?.map(Into::into);
                let (deleted, more) = delete_some(&mut log, purged.next_index())?;
                bytes = bytes.saturating_sub(deleted);
                self.purging = more;
            }
            if bytes != self.bytes {
                meta.insert("bytes", wire::encode(&bytes).as_slice()).map_err(failed)?;
            }
        }
        if jobs.iter().any(|job| matches!(job, Job::Checkpoint { .. })) {
            commit_for_restart(txn)?;
        } else {
            txn.commit().map_err(failed)?;
            self.changed.send_replace(());
        }
        self.bytes = bytes;
        self.memory.lock().commits = commits;
        Ok(last)
    }
}

/// Deletes some rows below `end`. Returns their size, and whether there may be more.
fn delete_some(log: &mut redb::Table<'_, u64, &'static [u8]>, end: u64) -> Result<(u64, bool)> {
    let mut bytes = 0;
    for _ in 0..PURGE_STEP {
        let first = log.first().map_err(failed)?.map(|(index, _)| index.value());
        let Some(index) = first.filter(|index| *index < end) else { return Ok((bytes, false)) };
        bytes += log.remove(index).map_err(failed)?.map_or(0, |row| row.value().len() as u64);
        if bytes >= PURGE_BYTES {
            break;
        }
    }
    Ok((bytes, true))
}
