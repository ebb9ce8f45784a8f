//! Which inodes are concerned by decisions that are not in the log yet. If these decisions are lost, programs
//! must not go on as if nothing had happened. This is kept in the handover log, because the journal itself
//! may be what is lost.

use hfcache_base::handover::{Changes, Loss, Topic};
use hfcache_base::meta::{JournalEntry, Op};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, HandoverLog, InodeId, Kind, Result, SessionId};
use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::sync::Arc;

pub(super) struct AtRisk(pub Arc<HandoverLog>);

fn key(session: SessionId, number: u64) -> Vec<u8> {
    [session.0.to_be_bytes(), number.to_be_bytes()].concat()
}

/// The inodes that a decision changes, apart from the directories that it needs. `before` does not show it
/// yet.
pub(super) fn changed_by(before: &dyn MetaView, decision: &JournalEntry) -> Vec<InodeId> {
    let named = |dir: &InodeId, name: &[u8]| before.lookup(*dir, name).ok().map(|attr| attr.ino);
    match &decision.op {
        Op::Create { .. } => vec![decision.ino],
        Op::Unlink { parent, name, .. } | Op::Rmdir { parent, name } => Vec::from_iter(named(parent, name)),
        Op::Rename { parent, name, new_parent, new_name, .. } => {
            named(parent, name).into_iter().chain(named(new_parent, new_name)).collect()
        }
        Op::Link { ino, .. }
        | Op::SetAttr { ino, .. }
        | Op::Commit { ino, .. }
        | Op::CommitWithAttr { ino, .. }
        | Op::Append { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. } => vec![*ino],
        // Only the log decides the others.
        _ => Vec::new(),
    }
}

impl AtRisk {
    /// Records a decision as at risk. Call this before anybody is told of it.
    pub fn add(&self, session: SessionId, number: u64, inodes: impl Iterator<Item = InodeId>) {
        let inodes: Vec<u64> = inodes.map(|ino| ino.0).collect();
        self.0.put(Topic::Decision, &key(session, number), &inodes);
    }

    /// Whether the handover log knows nothing about a decision: neither what it concerns, nor that it is in
    /// the log.
    pub fn is_unknown(&self, session: SessionId, number: u64) -> Result<bool> {
        let recorded: Option<u64> = self.0.get(Topic::Recorded, &session.0.to_be_bytes())?;
        let noted: Option<Vec<u64>> = self.0.get(Topic::Decision, &key(session, number))?;
        Ok(noted.is_none() && recorded.is_none_or(|recorded| number >= recorded))
    }

    /// All recorded decisions: session, number and inodes.
    fn all(&self) -> Result<Vec<(SessionId, u64, Vec<u64>)>> {
        let read = |(key, inodes): (Vec<u8>, _)| {
            let key = key.try_into().map_err(|_| Error::new(Kind::Corrupt, "malformed notes"))?;
            let key = u128::from_be_bytes(key);
            Ok((SessionId((key >> 64) as u64), key as u64, inodes))
        };
        self.0.all(Topic::Decision)?.into_iter().map(read).collect()
    }

    pub fn sessions(&self) -> Result<BTreeSet<SessionId>> {
        Ok(self.all()?.into_iter().map(|(session, ..)| session).collect())
    }

    /// The decisions before `next` are in the log.
    pub fn recorded(&self, session: SessionId, next: u64) -> Result<()> {
        let mut changes = Changes::default();
        for (_, number, _) in self.all()?.into_iter().filter(|(of, n, _)| *of == session && *n < next) {
            changes.remove(Topic::Decision, &key(session, number));
        }
        changes.remove(Topic::Recorded, &[]);
        changes.put(Topic::Recorded, &session.0.to_be_bytes(), &next);
        self.0.change(&changes);
        Ok(())
    }

    /// Records that decisions may never take effect. Returns how many of them were still at risk.
    pub fn lost(&self, session: SessionId, numbers: impl RangeBounds<u64>) -> Result<usize> {
        let mut lost = self.all()?;
        lost.retain(|(of, number, _)| *of == session && numbers.contains(number));
        let mut changes = Changes::default();
        for (_, number, inodes) in &lost {
            changes.remove(Topic::Decision, &key(session, *number));
            inodes.iter().for_each(|ino| changes.put(Topic::Lost, &ino.to_be_bytes(), &Loss::New));
        }
        self.0.change(&changes);
        Ok(lost.len())
    }
}
