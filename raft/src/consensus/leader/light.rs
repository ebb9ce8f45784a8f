//! What the leader does for light members. It only talks to their serving replicas.

use super::super::lease::CONFIRMED_WITHIN;
use super::super::rpc::calls::SubscriberSession;
use super::super::types::Batch;
use super::Leader;
use crate::kv::{Read, Table};
use crate::serving::calls::ReplicaCall;
use crate::state::{StateView, key, record};
use futures::future::join_all;
use hfcache_base::limits::{LEASE_RENEW, READ_LEASE};
use hfcache_base::meta::{FillTarget, JournalEntry, Op};
use hfcache_base::seam::{Call, ServiceId};
use hfcache_base::{InodeId, NodeId, Result, wire};
use std::collections::BTreeSet;

impl Leader {
    /// Keeps the sessions of a replica's light members alive. Returns the ids of those that have ended.
    pub async fn renew_subscribers(
        &self,
        serving_replica: NodeId,
        sessions: &[SubscriberSession],
        readers: Vec<NodeId>,
    ) -> Result<Vec<u64>> {
        let (index, term) = self.confirm(CONFIRMED_WITHIN).await?;
        self.store.wait_applied(index).await;
        let view = StateView::new(self.store.reader());
        let is_open = |subscriber: &SubscriberSession| {
            view.node_of(subscriber.session).is_ok_and(|node| node == subscriber.node)
        };
        let (open, mut ended): (Vec<_>, Vec<_>) = sessions.iter().copied().partition(is_open);
        self.in_term(term, |t, now| {
            t.confirmed(now);
            t.serving_replicas.insert(serving_replica, (now, readers));
            for subscriber in open {
                // The timer of a session that is new to this leader starts when it notices it.
                match t.sessions.renew(subscriber.session, now) {
                    Some(false) => ended.push(subscriber),
                    Some(true) | None => t.sessions.applied(subscriber.session, subscriber.applied, now),
                }
            }
            ended.iter().map(|subscriber| subscriber.session.0).collect()
        })
    }

    /// Waits until the light members that these commands concern have responded, or have lost their leases.
    ///
    /// A serving replica applies entries in order, and waits for its members at each one. So an entry that
    /// has to wait for a frozen member would delay all after it. Here it waits alone. Correctness does not
    /// depend on this.
    pub(super) async fn wait_for_light_members(&self, from: NodeId, batch: &Batch) {
        let now = self.clock.now();
        let serving_replicas: Vec<NodeId> = {
            let term = self.term.lock();
            let has_readers = |(at, readers): &(_, Vec<NodeId>)| {
                now.since(*at) < READ_LEASE && readers.iter().any(|reader| *reader != from)
            };
            term.iter()
                .flat_map(|t| &t.serving_replicas)
                .filter(|(_, said)| has_readers(said))
                .map(|(serving_replica, _)| *serving_replica)
                .collect()
        };
        let mut inodes = BTreeSet::new();
        if !serving_replicas.is_empty() {
            let state = self.store.reader();
            batch.commands.iter().for_each(|command| changed_by(&state, &command.op, &mut inodes));
        }
        if inodes.is_empty() {
            return;
        }
        let probe = Call::new(ServiceId::Home, wire::encode(&ReplicaCall::Probe { inodes, except: from }));
        join_all(
            serving_replicas.into_iter().map(|serving_replica| {
                self.net.call(serving_replica, probe.clone(), READ_LEASE + LEASE_RENEW)
            }),
        )
        .await;
    }
}

/// Adds the existing inodes that an operation of a program will probably change.
fn changed_by(state: &dyn Read, op: &Op, inodes: &mut BTreeSet<InodeId>) {
    let mut entry = |dir: &InodeId, name: &[u8]| {
        inodes.insert(*dir);
        inodes.extend(
            record::get::<_, InodeId>(state, Table::Dentry, &key::dentry(*dir, name)).unwrap_or_default(),
        );
    };
    match op {
        Op::Unlink { parent, name, .. } | Op::Rmdir { parent, name } => entry(parent, name),
        Op::Rename { parent, name, new_parent, new_name, .. } => {
            entry(parent, name);
            entry(new_parent, new_name);
        }
        Op::Link { ino, parent, .. } => inodes.extend([ino, parent]),
        Op::Create { parent: ino, .. }
        | Op::CreateDelegated { parent: ino, .. }
        | Op::Restore { parent: ino, .. }
        | Op::SetShare { dir: ino, .. }
        | Op::SetAttr { ino, .. }
        | Op::Commit { ino, .. }
        | Op::CommitWithAttr { ino, .. }
        | Op::Append { ino, .. }
        | Op::Clone { to: ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Lock { ino, .. }
        | Op::Unlock { ino, .. }
        | Op::ReturnDelegation { ino, .. } => inodes.extend([ino]),
        Op::Touch(reads) => inodes.extend(reads.iter().map(|(ino, _)| ino)),
        Op::Recode { extents, .. } => inodes.extend(extents.iter().map(|(ino, _)| ino)),
        Op::MoveContent { from, to } => inodes.extend([from, to]),
        Op::DropUnchanged(files) => inodes.extend(files.iter().map(|(ino, _)| ino)),
        Op::Fill { files, .. } => inodes.extend(
            files.iter().map(|(FillTarget::Dropped(ino) | FillTarget::New { parent: ino, .. }, _)| ino),
        ),
        Op::MakeLinks(links) => inodes.extend(links.iter().map(|link| link.parent)),
        Op::DelegateDirectories(all) | Op::RecallDirectories(all) | Op::SetPresence { inodes: all, .. } => {
            inodes.extend(all)
        }
        Op::Journal(journal) => {
            inodes.extend(&journal.returned);
            let decisions =
                journal.decisions.iter().filter_map(|bytes| wire::decode::<JournalEntry>(bytes).ok());
            for JournalEntry { op, .. } in decisions.filter(|decision| !matches!(decision.op, Op::Journal(_)))
            {
                changed_by(state, &op, inodes);
            }
        }
        _ => {}
    }
}
