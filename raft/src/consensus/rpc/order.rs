//! Checks that what a leader sends could be part of one log. openraft takes that for granted in a release
//! build, and would store a gap or a term that goes back.

use crate::consensus::types::{LogId, SnapshotMeta, Types, Vote};
use hfcache_base::{Error, Kind, Result};
use openraft::raft::AppendEntriesRequest;

fn refuse(reason: String) -> Result<()> {
    Err(Error::new(Kind::Protocol, reason))
}

/// Fails unless `vote` is that of an elected leader, whose log can have these entries.
fn check_leader(vote: Vote, entries: impl IntoIterator<Item = Option<LogId>>) -> Result<()> {
    if !vote.committed {
        return refuse(format!("the sender of entries is only a candidate: {vote}"));
    }
    // The last index would have no successor.
    let is_impossible = |id: &LogId| id.leader_id > vote.leader_id || id.index == u64::MAX;
    match entries.into_iter().flatten().find(is_impossible) {
        Some(id) => refuse(format!("the leader {vote} cannot have entry {id}")),
        None => Ok(()),
    }
}

/// Fails unless each entry follows the one before it.
pub(crate) fn check_entries(call: &AppendEntriesRequest<Types>) -> Result<()> {
    let mut previous = call.prev_log_id;
    for id in call.entries.iter().map(|entry| entry.log_id) {
        match previous {
            None if id.index != 0 => return refuse(format!("a log cannot begin with entry {id}")),
            Some(before)
                if before.index.checked_add(1) != Some(id.index) || id.leader_id < before.leader_id =>
            {
                return refuse(format!("entry {id} does not follow {before}"));
            }
            _ => previous = Some(id),
        }
    }
    check_leader(call.vote, [previous, call.leader_commit])
}

/// Fails unless a snapshot is from its sender's past, and includes the entry with its membership.
pub(crate) fn check_snapshot(vote: Vote, meta: &SnapshotMeta) -> Result<()> {
    if let Some(members) = meta.last_membership.log_id()
        && meta
            .last_log_id
            .is_none_or(|last| last.index < members.index || last.leader_id < members.leader_id)
    {
        return refuse(format!("the snapshot ends before its membership in entry {members}"));
    }
    check_leader(vote, [meta.last_log_id])
}
