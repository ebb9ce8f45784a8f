//! Proposals of this node: numbered, batched, sent to the leader, and retried until there is a reply.
//!
//! A retry has the same (session, sequence), and the state machine remembers the reply, so a command takes
//! effect only once. If a command times out, its caller is told that it failed, but a copy may still be in
//! flight. The next batch therefore starts with [`Op::Refuse`], so that a late copy cannot undo anything this
//! node does later.

use super::request_log::RequestLog;
use super::route::Route;
use super::session::session_ended;
use crate::consensus::leader::cluster_version;
use crate::consensus::types::Batch;
use hfcache_base::limits::{OPERATION_TIMEOUT, PROPOSAL_BATCH_MAX, PROPOSALS_IN_FLIGHT_MAX};
use hfcache_base::meta::{Command, Op, Piece, Reply};
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{Error, Kind, Result, SessionId};
use metrics::{counter, histogram};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tracing::{Instrument as _, debug_span};

/// Most batches in flight. If there are more proposals, they wait and form a larger batch.
const BATCHES_IN_FLIGHT: usize = 8;
/// Approximate bytes of commands per batch.
const BATCH_BYTES: usize = 1 << 20;
/// Each process that continues a session has so many bits for its sequence numbers.
const SEQUENCES_BITS: u32 = 40;
/// A time that is longer than any node runs.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

struct Proposal {
    command: Command,
    /// See [`hfcache_base::seam::Meta::commit_for`].
    request: u64,
    until: MonotonicTime,
    reply: oneshot::Sender<Result<Reply>>,
    /// Limits the number of proposals.
    _permit: OwnedSemaphorePermit,
}

/// A command that was sent.
struct Waiting {
    sequence: u64,
    request: u64,
    reply: oneshot::Sender<Result<Reply>>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Default)]
struct Sequences {
    last: u64,
    outstanding: BTreeSet<u64>,
    /// Commands whose callers were told that they failed. The cluster may not know that yet.
    failed: BTreeSet<u64>,
}

impl Sequences {
    fn next(&mut self) -> u64 {
        self.last += 1;
        self.outstanding.insert(self.last);
        self.last
    }

    /// A sequence number for the command that refuses all failed ones, and their numbers; `None` if there are
    /// none.
    fn refusal(&mut self) -> Option<(u64, Vec<u64>)> {
        let failed: Vec<u64> = self.failed.iter().copied().collect();
        (!failed.is_empty()).then(|| (self.next(), failed))
    }

    /// The oldest command that may still take effect.
    fn first_open(&self) -> Option<u64> {
        self.outstanding.first().into_iter().chain(self.failed.first()).min().copied()
    }

    /// All replies below this number have arrived.
    fn acknowledged(&self) -> u64 {
        self.outstanding.first().copied().unwrap_or(self.last + 1)
    }
}

pub struct Proposer {
    pub(crate) route: Arc<dyn Route>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) requests: Arc<RequestLog>,
    sequences: Mutex<Sequences>,
    permits: Arc<Semaphore>,
    queue: mpsc::Sender<Proposal>,
}

impl Proposer {
    /// Creates the proposer, and the queue for [`Proposer::run`].
    pub fn new(
        route: Arc<dyn Route>,
        clock: Arc<dyn Clock>,
        requests: Arc<RequestLog>,
    ) -> (Arc<Self>, ProposalQueue) {
        let (queue, proposals) = mpsc::channel(PROPOSALS_IN_FLIGHT_MAX);
        let permits = Arc::new(Semaphore::new(PROPOSALS_IN_FLIGHT_MAX));
        let sequences = Mutex::default();
        let proposer = Self { route, clock, requests, sequences, permits, queue };
        (Arc::new(proposer), ProposalQueue(proposals))
    }

    /// Continues the session of the last process, which may have been restarted several times. These commands
    /// of it have an unknown outcome. Returns once nothing that it proposed can take effect any more.
    pub async fn resume(self: &Arc<Self>, restarts: u32, unknown: BTreeSet<u64>) -> Result<()> {
        {
            let mut sequences = self.sequences.lock();
            sequences.last = u64::from(restarts) << SEQUENCES_BITS;
            // Until they are refused, the state keeps all replies from them on.
            sequences.outstanding.clone_from(&unknown);
            sequences.failed.clone_from(&unknown);
        }
        self.commit_until_known(Op::Refuse(Vec::new())).await?;
        Ok(())
    }

    /// The outcomes of commands of the last process are known.
    pub async fn forget_last_process(self: &Arc<Self>) -> Result<()> {
        {
            let mut sequences = self.sequences.lock();
            let first = sequences.last >> SEQUENCES_BITS << SEQUENCES_BITS;
            sequences.outstanding.retain(|sequence| *sequence > first);
        }
        // From now on, the state refuses all earlier ones.
        self.commit_until_known(Op::Refuse(Vec::new())).await.map(drop)
    }

    /// Proposes an operation of this node's session and waits until it is applied here.
    pub async fn commit(self: &Arc<Self>, op: Op) -> Result<Reply> {
        self.commit_for(0, op).await
    }

    /// Commits an operation on behalf of a request, see [`hfcache_base::seam::Meta::commit_for`].
    pub async fn commit_for(self: &Arc<Self>, request: u64, op: Op) -> Result<Reply> {
        self.commit_until(request, op, self.clock.now().after(OPERATION_TIMEOUT)).await
    }

    /// Like [`Proposer::commit`], but retries until there is a reply or the session is lost: for operations
    /// whose outcome must be known.
    pub async fn commit_until_known(self: &Arc<Self>, op: Op) -> Result<Reply> {
        let mut tries = 0;
        loop {
            let done = self.commit_until(0, op.clone(), self.clock.now().after(FOREVER)).await;
            if done.as_ref().is_err_and(|e| e.kind() == Kind::Fenced) && !self.route.session().state().lost {
                // Nothing was sent: this node has been cut off for so long that its session may have ended.
                // It may also go on.
                self.route.pause(tries).await;
                tries += 1;
                continue;
            }
            return done;
        }
    }

    async fn commit_until(self: &Arc<Self>, request: u64, op: Op, until: MonotonicTime) -> Result<Reply> {
        cluster_version::check(&self.route.map(), &op)?;
        self.route.admit(&op)?;
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| Error::from(Kind::Canceled))?;
        let session = self.route.session().live()?;
        let asked = self.clock.now();
        let name = op.describe().name;
        let (reply, answer) = oneshot::channel();
        let sequence = {
            // Number and queue in one step, so that a dropped call cannot leave a number without a proposal.
            let mut sequences = self.sequences.lock();
            let sequence = sequences.next();
            let command = Command { session, sequence, acknowledged: 0, op };
            self.requests.proposing(request, sequence);
            let proposal = Proposal { command, request, until, reply, _permit: permit };
            if self.queue.try_send(proposal).is_err() {
                sequences.outstanding.remove(&sequence);
                return Err(Error::new(Kind::Canceled, "this node is shutting down"));
            }
            sequence
        };
        // Its batch may be retried for longer, because of other commands.
        let left = until.since(self.clock.now());
        let outcome = async {
            tokio::select! {
                answer = answer => answer.map_err(|_| Error::new(Kind::Canceled, "this node is shutting down"))?,
                () = self.clock.sleep(left.min(FOREVER)) => {
                    self.sequences.lock().failed.insert(sequence);
                    self.refuse_soon();
                    Err(Error::new(Kind::TimedOut, "no quorum"))
                }
            }
        };
        let outcome = outcome.instrument(debug_span!("propose", op = name, %session, sequence)).await;
        histogram!("hfcache_proposal_seconds").record(self.clock.now().since(asked));
        outcome
    }

    /// Waits until every command that was proposed so far is applied here, or never will be.
    pub async fn drain(&self) -> Result<()> {
        let last = self.sequences.lock().last;
        let mut tries = 0;
        while self.sequences.lock().first_open().is_some_and(|first| first <= last) {
            self.route.session().live()?;
            self.route.pause(tries).await;
            tries += 1;
        }
        Ok(())
    }

    /// Tells the cluster which commands failed here as soon as possible, even if this node proposes nothing
    /// else.
    fn refuse_soon(self: &Arc<Self>) {
        let this = self.clone();
        tokio::spawn(async move {
            let mut tries = 0;
            let is_lost = || this.route.session().state().lost;
            while !is_lost() && !this.sequences.lock().failed.is_empty() {
                // Every batch includes all refusals, so an empty one is enough.
                if let Err(e) = this.commit_until_known(Op::Refuse(Vec::new())).await {
                    // This node was removed, or is shutting down.
                    tracing::debug!(error = %e, tries, "cannot refuse failed commands");
                    this.route.pause(tries).await;
                    tries += 1;
                }
            }
        });
    }

    /// Proposes an idempotent operation of the cluster itself.
    pub async fn commit_for_cluster(&self, op: Op) -> Result<Reply> {
        cluster_version::check(&self.route.map(), &op)?;
        let until = self.clock.now().after(OPERATION_TIMEOUT);
        let command = Command { session: SessionId(0), sequence: 0, acknowledged: 0, op };
        let replies = self.send(&Batch::new(vec![command]), until).await?;
        match replies.into_iter().next() {
            Some(reply) => reply.map_err(Error::from),
            None => Err(Error::new(Kind::Internal, "no reply to the proposal")),
        }
    }

    /// Retries until there is a reply, and waits until it is applied here.
    async fn send(&self, batch: &Batch, until: MonotonicTime) -> Result<Vec<Result<Reply, Kind>>> {
        let mut tries = 0;
        let mut session = self.route.session().watch();
        // Operations of the cluster itself continue when this node's session ends, until the node shuts down.
        let own = batch.commands.first().is_some_and(|c| c.session != SessionId(0));
        loop {
            let left = until.since(self.clock.now());
            if left.is_zero() {
                return Err(Error::new(Kind::TimedOut, "no quorum"));
            }
            let once = async {
                let proposed = self.route.propose_once(batch).await?;
                if proposed.replies.0.len() != batch.commands.len() {
                    return Err(Error::new(Kind::Protocol, "reply count does not match proposal count"));
                }
                self.route.wait_applied(proposed.index).await;
                Ok(proposed.replies.0)
            };
            let done = tokio::select! {
                done = once => done,
                () = self.clock.sleep(left.min(OPERATION_TIMEOUT)) => Err(Kind::TimedOut.into()),
                _ = session.wait_for(|s| s.lost && (own || s.closing)) => {
                    return Err(session_ended());
                }
            };
            match done {
                Ok(replies) => return Ok(replies),
                // Rejected before anything was appended. A retry would fail in the same way.
                Err(e) if matches!(e.kind(), Kind::Unauthorized | Kind::Protocol | Kind::Version) => {
                    return Err(e);
                }
                Err(e) => {
                    counter!("hfcache_proposal_retries_total").increment(1);
                    tracing::debug!(error = %e, tries, "cannot propose");
                }
            }
            self.route.pause(tries).await;
            tries += 1;
        }
    }

    /// Sends proposals, forever.
    pub async fn run(self: Arc<Self>, queue: ProposalQueue) {
        let mut queue = queue.0;
        let slots = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT));
        let mut left_over: Option<Proposal> = None;
        loop {
            let first = match left_over.take() {
                Some(proposal) => proposal,
                None => match queue.recv().await {
                    Some(proposal) => proposal,
                    None => return,
                },
            };
            let Ok(slot) = slots.clone().acquire_owned().await else { return };
            let mut bytes = weight(&first.command.op);
            let mut proposals = vec![first];
            // Leaves space for a refusal.
            while proposals.len() < PROPOSAL_BATCH_MAX - 1
                && let Ok(more) = queue.try_recv()
            {
                bytes += weight(&more.command.op);
                if bytes > BATCH_BYTES {
                    left_over = Some(more);
                    break;
                }
                proposals.push(more);
            }
            let this = self.clone();
            tokio::spawn(async move {
                this.send_all(proposals).await;
                drop(slot);
            });
        }
    }

    async fn send_all(self: &Arc<Self>, mut proposals: Vec<Proposal>) {
        {
            // Commands that were never sent and have no caller any more can be dropped without a refusal.
            let mut sequences = self.sequences.lock();
            proposals.retain(|proposal| {
                if proposal.reply.is_closed() {
                    sequences.outstanding.remove(&proposal.command.sequence);
                    sequences.failed.remove(&proposal.command.sequence);
                }
                !proposal.reply.is_closed()
            });
        }
        let Some(session) = proposals.first().map(|p| p.command.session) else { return };
        let until = proposals.iter().map(|p| p.until).max().unwrap_or_default();
        let (refusal, acknowledged) = {
            let mut sequences = self.sequences.lock();
            (sequences.refusal(), sequences.acknowledged())
        };
        let mut commands = Vec::with_capacity(proposals.len() + 1);
        if let Some((sequence, failed)) = &refusal {
            let op = Op::Refuse(failed.clone());
            commands.push(Command { session, sequence: *sequence, acknowledged, op });
        }
        let mut waiting = Vec::with_capacity(proposals.len());
        for mut proposal in proposals {
            proposal.command.acknowledged = acknowledged;
            let Proposal { request, reply, _permit, .. } = proposal;
            waiting.push(Waiting { sequence: proposal.command.sequence, request, reply, _permit });
            commands.push(proposal.command);
        }
        let mut outcome = self.send(&Batch::new(commands), until).await;
        if let (Some(_), Ok(replies)) = (&refusal, &mut outcome) {
            let _refused = replies.remove(0);
        }
        for (one, _) in waiting.iter().zip(outcome.iter().flatten()).filter(|(_, reply)| reply.is_ok()) {
            self.requests.done(one.request);
        }
        {
            let mut sequences = self.sequences.lock();
            for one in &waiting {
                sequences.outstanding.remove(&one.sequence);
            }
            if outcome.as_ref().is_err_and(|e| e.kind().is_transient()) {
                sequences.failed.extend(waiting.iter().map(|one| one.sequence));
            }
            if let Some((sequence, failed)) = refusal {
                sequences.outstanding.remove(&sequence);
                if outcome.is_ok() {
                    sequences.failed.retain(|sequence| !failed.contains(sequence));
                }
            }
        }
        match outcome {
            Ok(replies) => {
                for (one, reply) in waiting.into_iter().zip(replies) {
                    if reply == Err(Kind::Fenced) {
                        self.route.session().lost();
                    }
                    let _gone = one.reply.send(reply.map_err(Error::from));
                }
            }
            Err(e) => {
                if e.kind().is_transient() {
                    self.refuse_soon();
                }
                for one in waiting {
                    let _gone = one.reply.send(Err(Error::new(e.kind(), e.to_string())));
                }
            }
        }
    }
}

pub struct ProposalQueue(mpsc::Receiver<Proposal>);

/// Approximate size of an operation in the log.
fn weight(op: &Op) -> usize {
    let of_piece = |piece: &Piece| match piece {
        Piece::Inline(bytes) => bytes.len(),
        Piece::Chunk(_) | Piece::Hole { .. } => 40,
    };
    let inside = match op {
        Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } | Op::Append { pieces, .. } => {
            pieces.iter().map(of_piece).sum()
        }
        Op::Fill { files, .. } => files.iter().map(|(_, piece)| 80 + of_piece(piece)).sum(),
        Op::MakeLinks(links) => links.iter().map(|link| 16 + link.name.len() + link.target.len()).sum(),
        Op::RaiseParity { chunks, .. } => chunks.len() * 9,
        Op::Recode { extents, .. } => extents.len() * 18,
        Op::Journal(journal) => journal.decisions.iter().map(|decision| decision.len()).sum(),
        Op::Touch(reads) => reads.len() * 18,
        Op::SetPresence { inodes, .. } => inodes.len() * 9,
        Op::DropUnchanged(files) => files.len() * 18,
        Op::CloseSessions(sessions) => sessions.len() * 9,
        Op::Refuse(sequences) => sequences.len() * 9,
        Op::ReturnDelegation { held, .. } => held.len() * 40,
        Op::SetXattr { name, value, .. } => name.len() + value.len(),
        _ => 600,
    };
    64 + inside
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_below_every_outstanding_one_are_acknowledged() {
        let mut sequences = Sequences::default();
        assert_eq!(sequences.acknowledged(), 1);
        let one = sequences.next();
        let two = sequences.next();
        let three = sequences.next();
        assert_eq!((one, two, three), (1, 2, 3));
        sequences.outstanding.remove(&two);
        assert_eq!(sequences.acknowledged(), 1);
        sequences.outstanding.remove(&one);
        assert_eq!(sequences.acknowledged(), 3);
        sequences.outstanding.remove(&three);
        assert_eq!(sequences.acknowledged(), 4);
    }
}
