//! Checks what members propose that may not do everything. The state machine checks what they do in a
//! session. So this is about whose session it is, and about commands without one.

use crate::kv::Read;
use crate::state::StateView;
use hfcache_base::meta::{Command, Op};
use hfcache_base::{Error, Kind, NodeId, Result, SessionId};

/// Whether the sessions of these commands belong to the node. `false` if one of them is unknown: it has
/// ended, or this state is too old. Fails with [`Kind::Unauthorized`] if the node may not propose this.
pub(crate) fn check<R: Read + Send>(view: &StateView<R>, from: NodeId, commands: &[Command]) -> Result<bool> {
    let mut are_known = true;
    for command in commands {
        for session in sessions_of(from, command)? {
            match view.owner_of(session)? {
                Some(owner) if owner != from => return Err(refused(from, &command.op)),
                Some(_) => {}
                None => are_known = false,
            }
        }
    }
    Ok(are_known)
}

/// The sessions that must belong to the node.
fn sessions_of(from: NodeId, command: &Command) -> Result<Vec<SessionId>> {
    if command.session != SessionId(0) {
        return Ok(vec![command.session]);
    }
    match &command.op {
        Op::OpenSession { node, .. } if *node == from => Ok(Vec::new()),
        // New members bring a token.
        Op::RecallDirectories(_) | Op::AddNode { .. } | Op::AddLight { .. } => Ok(Vec::new()),
        Op::CloseSessions(sessions) => Ok(sessions.clone()),
        Op::Journal(journal) => Ok(vec![journal.session]),
        op => Err(refused(from, op)),
    }
}

fn refused(from: NodeId, op: &Op) -> Error {
    Error::new(Kind::Unauthorized, format!("{from} may not do this: {}", op.describe().name))
}
