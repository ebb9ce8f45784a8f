//! What a serving replica does for a member that has had delegated directories. Pure.
//!
//! Such a member needs the *rules*: the rows that decisions read apart from inodes. They come with the answer
//! to [`Query::Common`](crate::member::query::Query::Common). Other members never get them, so a change of a
//! quota does not concern those.

use super::calls::StateRow;
use crate::kv::overlay::Rows;
use crate::kv::{Read, Table};
use crate::state::{key, record};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::{Result, SessionId};
use std::collections::BTreeSet;

/// The rows that a member needs to decide. Nobody is told when the counters or the number of recorded
/// decisions change: no result depends on them.
pub(super) fn rules(state: &dyn Read, session: SessionId) -> Result<Vec<StateRow>> {
    let session = key::session(session);
    let prefixes: [(Table, &[u8]); 5] = [
        (Table::Single, key::COUNTERS),
        (Table::Single, key::SHARES),
        (Table::Limit, &[]),
        (Table::Session, &session),
        (Table::Journal, &session),
    ];
    let mut rows = Vec::new();
    for (table, prefix) in prefixes {
        record::scan_prefix(state, table, prefix, &mut |key, value| {
            rows.push(StateRow::new(table, key, Some(value)));
            true
        })?;
    }
    Ok(rows)
}

/// The session that has to hear of a change, whatever its node has cached.
pub(super) const fn addressee(change: &Change) -> Option<SessionId> {
    match change {
        Change::DirectoryDelegated { session, .. }
        | Change::DirectoryRecalled { session, .. }
        | Change::Journaled { session, .. } => Some(*session),
        _ => None,
    }
}

/// What a transaction means for the members that decide.
pub(super) struct DeciderNews {
    changes_rules: bool,
    addressees: BTreeSet<SessionId>,
    /// The sessions whose commands have changed names or attributes.
    authors: BTreeSet<SessionId>,
}

impl DeciderNews {
    pub fn new(before: &dyn Read, rows: &Rows, applied: &[Applied]) -> Result<Self> {
        let mut changes_rules = false;
        for (table, key, value) in rows.iter() {
            if table == Table::Limit || table == Table::Single && key == key::SHARES {
                changes_rules |= before.get(table, key)?.as_ref() != value;
            }
        }
        let writes = applied.iter().filter(|one| one.changes.iter().any(Change::is_of_namespace));
        Ok(Self {
            changes_rules,
            addressees: applied.iter().flat_map(|one| &one.changes).filter_map(addressee).collect(),
            authors: writes.map(|one| one.session).collect(),
        })
    }

    /// Whether a member has to get the rules, for the first time or again.
    pub fn needs_rules(&self, session: SessionId, has_rules: bool) -> bool {
        if has_rules { self.changes_rules } else { self.addressees.contains(&session) }
    }

    /// Whether a member with the rules has to apply the transaction. Its decisions must build on its own
    /// commands, also if it moves to a serving replica that is behind.
    pub fn concerns(&self, session: SessionId) -> bool {
        self.changes_rules || self.addressees.contains(&session) || self.authors.contains(&session)
    }
}
