//! Limits what other members can make this node hold.
//!
//! A call gets its memory before its head is read, and keeps it until it is answered. Memory comes from
//! separate pools, and a member can only take its share of each. So one that stalls leaves room for the
//! others, and data never delays consensus. Small calls, such as heartbeats, votes and lease renewals, use a
//! reserve that each member has for itself.

use crate::bounds::{self, SMALL_CALL_MAX, STREAM_WINDOW};
use crate::frame::{Frame, Type};
use hfcache_base::limits::{CALL_BODY_MAX, CALL_HEAD_MAX, CALLS_PER_PEER_MAX, Tuning};
use hfcache_base::seam::{Answer, ServiceId};
use hfcache_base::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The size of a pool, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    /// The limit for all members together.
    pub(crate) total: usize,
    /// The limit for one member.
    pub(crate) share: usize,
}

/// Heads of Raft's calls, and again of other calls about metadata.
pub(crate) const HEADS: Size = Size { total: 64 << 20, share: CALL_HEAD_MAX };
/// Calls of other services, and all calls with a body. A share has room for the chunks that a node writes at
/// once. This is the least: see [`data_size`].
const DATA: Size = Size { total: 128 << 20, share: 100 << 20 };
/// What QUIC buffers for calls that wait for another pool. A share must not fill the window of a connection,
/// or the calls that have memory could not arrive.
const WAITING: Size = Size { total: 64 << 20, share: 12 << 20 };
/// First records on the bulk transport, which have to be read to learn what a call needs.
const RECORDS: Size = Size { total: 16 << 20, share: 2 << 20 };
/// The budget for larger replies that wait to be sent.
const REPLIES: Size = Size { total: 1 << 30, share: 256 << 20 };
/// The budget for reads of shards, from their start until their reply is sent. It counts reads, not bytes;
/// most are for one cell.
const READS: Size = Size { total: 256, share: Tuning::UPPER_BOUND.connections };

const _: () = {
    assert!(DATA.share >= CALL_HEAD_MAX + CALL_BODY_MAX && DATA.total > DATA.share + CALL_HEAD_MAX);
    assert!(STREAM_WINDOW as usize <= WAITING.share && WAITING.share < bounds::CONNECTION_WINDOW as usize);
};

/// Grows with the windows of the writers, who are assumed to be tuned like this node.
fn data_size() -> Size {
    let total = DATA.total.max((2 * Tuning::get().in_flight) << 20);
    Size { total, share: DATA.share + (total - DATA.total) / 4 * 3 }
}

/// The pools of a node.
pub(crate) struct Budget {
    raft: Arc<Semaphore>,
    meta: Arc<Semaphore>,
    data: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    records: Arc<Semaphore>,
    replies: Arc<Semaphore>,
    reads: Arc<Semaphore>,
}

impl Default for Budget {
    fn default() -> Self {
        let pool = |size: Size| Arc::new(Semaphore::new(size.total));
        Self {
            raft: pool(HEADS),
            meta: pool(HEADS),
            data: pool(data_size()),
            waiting: pool(WAITING),
            records: pool(RECORDS),
            replies: pool(REPLIES),
            reads: pool(READS),
        }
    }
}

impl Budget {
    pub(crate) fn account(&self) -> Account {
        let share =
            |all: &Arc<Semaphore>, size: Size| Share { own: Semaphore::new(size.share), all: all.clone() };
        Account {
            raft: share(&self.raft, HEADS),
            meta: share(&self.meta, HEADS),
            data: share(&self.data, data_size()),
            waiting: share(&self.waiting, WAITING),
            records: share(&self.records, RECORDS),
            reserve: Semaphore::new(bounds::SMALL_CALLS_PER_PEER),
            replies: share(&self.replies, REPLIES),
            reads: share(&self.reads, READS),
            calls: Semaphore::new(CALLS_PER_PEER_MAX),
            connections: Semaphore::new(bounds::BULK_SERVED_PER_PEER_MAX),
        }
    }
}

/// The part of a pool that one member may use.
struct Share {
    own: Semaphore,
    all: Arc<Semaphore>,
}

/// Memory that is given back when this is dropped.
pub(crate) struct MemoryPermit<'a> {
    _own: SemaphorePermit<'a>,
    _all: Option<SemaphorePermit<'a>>,
}

async fn acquire(from: &Semaphore, count: usize) -> Result<SemaphorePermit<'_>> {
    from.acquire_many(count as u32).await.map_err(|_| Error::from(Kind::Unavailable))
}

impl Share {
    /// Waits for memory. Takes the member's own part first, so that it never has more than its share in the
    /// queue of all.
    async fn take(&self, bytes: usize) -> Result<MemoryPermit<'_>> {
        Ok(MemoryPermit {
            _own: acquire(&self.own, bytes).await?,
            _all: Some(acquire(&self.all, bytes).await?),
        })
    }

    fn try_take(&self, bytes: usize) -> Option<MemoryPermit<'_>> {
        let own = self.own.try_acquire_many(bytes as u32).ok()?;
        Some(MemoryPermit { _own: own, _all: Some(self.all.try_acquire_many(bytes as u32).ok()?) })
    }
}

/// What one member may use, over all its connections.
pub(crate) struct Account {
    raft: Share,
    meta: Share,
    data: Share,
    waiting: Share,
    records: Share,
    reserve: Semaphore,
    replies: Share,
    reads: Share,
    calls: Semaphore,
    connections: Semaphore,
}

impl Account {
    fn pool(&self, frame: &Frame) -> &Share {
        match frame.kind {
            _ if frame.body > 0 => &self.data,
            Type::Call(ServiceId::Raft) => &self.raft,
            Type::Call(ServiceId::Meta | ServiceId::Locks | ServiceId::Recall | ServiceId::Home) => {
                &self.meta
            }
            _ => &self.data,
        }
    }

    fn small(&self, bytes: usize) -> Option<MemoryPermit<'_>> {
        let own = (bytes <= SMALL_CALL_MAX).then(|| self.reserve.try_acquire_many(bytes as u32).ok())??;
        Some(MemoryPermit { _own: own, _all: None })
    }

    /// Waits until there is memory for a call.
    pub(crate) async fn reserve(&self, frame: &Frame) -> Result<MemoryPermit<'_>> {
        let bytes = frame.head + frame.body;
        match self.small(bytes) {
            Some(permit) => Ok(permit),
            None => self.pool(frame).take(bytes).await,
        }
    }

    /// Like [`Self::reserve`], for a call that goes on arriving while it waits. `None` if there is no memory
    /// for that, either.
    pub(crate) async fn reserve_for_stream(&self, frame: &Frame) -> Result<Option<MemoryPermit<'_>>> {
        let bytes = frame.head + frame.body;
        if let Some(permit) = self.small(bytes).or_else(|| self.pool(frame).try_take(bytes)) {
            return Ok(Some(permit));
        }
        let Some(_buffered) = self.waiting.try_take(bytes.min(STREAM_WINDOW as usize)) else {
            return Ok(None);
        };
        self.pool(frame).take(bytes).await.map(Some)
    }

    /// Waits until there is memory for the first record of a call.
    pub(crate) async fn reserve_for_record(&self, bytes: usize) -> Result<MemoryPermit<'_>> {
        match self.small(bytes) {
            Some(permit) => Ok(permit),
            None => self.records.take(bytes).await,
        }
    }

    /// Waits until another call may be served.
    pub(crate) async fn turn(&self) -> Result<SemaphorePermit<'_>> {
        acquire(&self.calls, 1).await
    }

    /// Waits until a read of shards may begin. First come, first served: a member cannot have more than its
    /// share in the queue.
    pub(crate) async fn turn_to_read(&self) -> Result<MemoryPermit<'_>> {
        self.reads.take(1).await
    }

    /// A permit for a bulk connection; `None` if the member has too many.
    pub(crate) fn connection(&self) -> Option<SemaphorePermit<'_>> {
        self.connections.try_acquire().ok()
    }

    /// Counts a reply until it is sent. Replaces it by an error if the member does not read its replies.
    pub(crate) fn reply(&self, answer: Result<Answer>) -> (Result<Answer>, Option<MemoryPermit<'_>>) {
        let bytes = answer.as_ref().map_or(0, |answer| answer.head.len() + answer.body.len());
        if bytes <= SMALL_CALL_MAX {
            return (answer, None);
        }
        match self.replies.try_take(bytes.min(REPLIES.total)) {
            Some(unsent) => (answer, Some(unsent)),
            None => (Err(Error::new(Kind::Unavailable, "too many replies wait to be sent")), None),
        }
    }
}

/// Fails if a call that has got its memory arrives too slowly.
pub(crate) async fn in_time<T>(frame: &Frame, arrival: impl Future<Output = Result<T>>) -> Result<T> {
    let seconds = (frame.head + frame.body) / bounds::ARRIVAL_RATE_MIN;
    let limit = bounds::BULK_STALL + Duration::from_secs(seconds as u64);
    timeout(limit, arrival)
        .await
        .unwrap_or_else(|_| Err(Error::new(Kind::TimedOut, "the call arrives too slowly")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn reads_are_bounded_and_a_greedy_member_delays_no_other() {
        let budget = Budget::default();
        let greedy = Vec::from_iter((0..READS.total / READS.share).map(|_| budget.account()));
        let modest = budget.account();
        let mut running = Vec::new();
        let mut waiting = Vec::new();
        for account in greedy.iter().cycle().take(READS.total * 10) {
            let mut turn = Box::pin(account.turn_to_read());
            match turn.as_mut().now_or_never() {
                Some(turn) => running.push(turn.unwrap()),
                None => waiting.push(turn),
            }
        }
        assert_eq!(running.len(), READS.total);
        let mut last = Box::pin(modest.turn_to_read());
        assert!(last.as_mut().now_or_never().is_none());
        running.pop();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        assert!(last.now_or_never().is_some());
    }
}
