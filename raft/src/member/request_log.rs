//! Requests of programs that change names take effect once, even if this process ends before it has answered
//! them. The kernel repeats them to the next process, which finds out here what became of them.
//!
//! Before an operation is proposed or decided, it is recorded how to tell later whether it took effect: by
//! the reply that the state remembers for its sequence number, or by the number of decisions in the log. What
//! failed has changed nothing, and is simply tried again.

use crate::kv::Read;
use crate::state;
use hfcache_base::handover::{RequestRecord, Topic};
use hfcache_base::{Error, HandoverLog, Kind, Result, SessionId};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct RequestLog {
    handover: Arc<HandoverLog>,
    /// What became of those that the last process did not answer.
    earlier: Mutex<HashMap<u64, RequestRecord>>,
    /// Whether the last process's session has ended, so that nobody knows about requests that are not done.
    session_ended: AtomicBool,
}

impl RequestLog {
    pub fn new(handover: Arc<HandoverLog>) -> Self {
        Self { handover, earlier: Mutex::default(), session_ended: AtomicBool::new(false) }
    }

    /// Reads what the last process left. Returns the sequence numbers of commands whose outcome is unknown.
    pub fn load(&self) -> Result<BTreeSet<u64>> {
        let mut earlier = self.earlier.lock();
        for (key, record) in self.handover.all::<RequestRecord>(Topic::Request)? {
            if let Ok(request) = key.try_into().map(u64::from_be_bytes) {
                earlier.insert(request, record);
            }
        }
        let proposed =
            |record: &RequestRecord| if let RequestRecord::Proposed(s) = record { Some(*s) } else { None };
        Ok(earlier.values().filter_map(proposed).collect())
    }

    /// The session of the last process has ended.
    pub fn session_ended(&self) {
        self.session_ended.store(true, Ordering::Relaxed);
    }

    /// Whether the last process may have executed a request, and nobody knows.
    fn is_unknown(&self, request: u64) -> bool {
        let is_open = |record: &RequestRecord| *record != RequestRecord::Done;
        self.session_ended.load(Ordering::Relaxed) && self.earlier.lock().get(&request).is_some_and(is_open)
    }

    /// The outcomes of all commands of the last process are in the state.
    pub fn commands_settled(&self, state: &dyn Read, session: SessionId) -> Result<()> {
        let mut earlier = self.earlier.lock();
        for record in earlier.values_mut() {
            if let RequestRecord::Proposed(sequence) = *record
                && let Some(Ok(_)) = state::reply_to(state, session, sequence)?
            {
                *record = RequestRecord::Done;
            }
        }
        Ok(())
    }

    /// Records that `count` decisions of the session are in the log, and no more of the last process will be.
    pub fn decisions_settled(&self, count: u64) {
        if self.session_ended.load(Ordering::Relaxed) {
            return;
        }
        for record in self.earlier.lock().values_mut() {
            if matches!(record, RequestRecord::Decided(number) if *number < count) {
                *record = RequestRecord::Done;
            }
        }
    }

    /// Whether the last process has executed a request.
    pub fn is_done(&self, request: u64) -> bool {
        request != 0 && self.earlier.lock().get(&request) == Some(&RequestRecord::Done)
    }

    /// Like [`Self::is_done`], but fails if nobody knows.
    pub fn check_done(&self, request: u64) -> Result<bool> {
        if self.is_unknown(request) {
            return Err(Error::new(Kind::Io, "the session has ended; nobody knows whether this took effect"));
        }
        Ok(self.is_done(request))
    }

    fn note(&self, request: u64, record: RequestRecord) {
        if request != 0 {
            self.handover.put(Topic::Request, &request.to_be_bytes(), &record);
        }
    }

    pub fn proposing(&self, request: u64, sequence: u64) {
        self.note(request, RequestRecord::Proposed(sequence));
    }

    /// Records that a request is being decided here. Call this before the decision can be recovered.
    pub fn deciding(&self, request: u64, number: u64) {
        self.note(request, RequestRecord::Decided(number));
    }

    /// Records that a request is done. Call this before the state may forget the reply.
    pub fn done(&self, request: u64) {
        self.note(request, RequestRecord::Done);
    }

    pub fn answered(&self, request: u64) {
        if request != 0 {
            self.handover.remove(Topic::Request, &request.to_be_bytes());
            self.earlier.lock().remove(&request);
        }
    }
}
