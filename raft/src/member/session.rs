//! The session of this node, and until when it may rely on it.

use crate::consensus::lease::session_holds;
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{Error, Kind, Result, SessionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionState {
    pub id: Option<SessionId>,
    /// When the last successful renewal was sent. `None`: the leader has not confirmed yet that it can be
    /// continued.
    pub asked: Option<MonotonicTime>,
    /// Whether the session has ended. This process cannot get another one.
    pub lost: bool,
    /// The node is shutting down, so losing the session is expected.
    pub closing: bool,
}

pub(crate) fn session_ended() -> Error {
    Error::new(Kind::Fenced, "this node's session has ended")
}

pub struct OwnSession {
    clock: Arc<dyn Clock>,
    state: watch::Sender<SessionState>,
    /// Makes an idle node renew now.
    pub awake: Notify,
}

impl OwnSession {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, state: watch::Sender::default(), awake: Notify::new() })
    }

    pub fn state(&self) -> SessionState {
        *self.state.borrow()
    }

    pub fn watch(&self) -> watch::Receiver<SessionState> {
        self.state.subscribe()
    }

    /// [`Kind::Fenced`] if it has ended or may have; [`Kind::Unavailable`] if there is none yet.
    pub fn live(&self) -> Result<SessionId> {
        let state = self.state();
        if state.lost {
            return Err(session_ended());
        }
        let id = state.id.ok_or_else(|| Error::new(Kind::Unavailable, "this node has no session yet"))?;
        if !self.holds(&state) {
            return Err(Error::new(Kind::Fenced, "this node is cut off from the cluster"));
        }
        Ok(id)
    }

    /// Whether it was renewed so recently that it cannot have expired.
    fn holds(&self, state: &SessionState) -> bool {
        state.asked.is_some_and(|asked| session_holds(asked, self.clock.now()))
    }

    /// See [`hfcache_base::seam::Meta::confirm_session`]. A node may see a state without its session before
    /// it is told of the end, for example in a snapshot. So only a renewal proves anything.
    pub async fn confirm(&self, deadline: Duration) -> Result<()> {
        if self.live().is_ok() {
            return Ok(());
        }
        let mut state = self.watch();
        // The sender lives as long as `self`.
        let renewed = async { drop(state.wait_for(|s| s.id.is_none() || self.holds(s)).await) };
        self.within(deadline, renewed).await
    }

    /// Records that the session was opened, by a command that was proposed at `asked`.
    pub fn opened(&self, id: SessionId, asked: MonotonicTime) {
        self.state.send_modify(|s| {
            s.id = Some(id);
            s.asked = Some(asked);
        });
        self.awake.notify_one();
    }

    /// The session of the last process still exists, but may end at any moment: the leader has not heard of
    /// it since that process ended. So it has to be renewed before this node may rely on it.
    pub fn found(&self, id: SessionId) {
        self.state.send_modify(|s| s.id = Some(id));
        self.awake.notify_one();
    }

    /// The leader has accepted a renewal that was sent at `asked`.
    pub fn renewed(&self, asked: MonotonicTime) {
        self.state.send_if_modified(|s| {
            let was_in_doubt = !self.holds(s);
            s.asked = s.asked.max(Some(asked));
            was_in_doubt
        });
    }

    pub fn is_renewed_within(&self, time: Duration) -> bool {
        self.state().asked.is_some_and(|asked| self.clock.now().since(asked) < time)
    }

    /// Records that the session has ended, so that the node stops serving.
    pub fn lost(&self) {
        let first = self.state.send_if_modified(|s| !std::mem::replace(&mut s.lost, true));
        if first && !self.state().closing {
            tracing::error!("this node's session has ended; it stops serving until it is restarted");
        }
    }

    /// The node is shutting down: losing the session is expected from now on.
    pub fn closing(&self) {
        self.state.send_modify(|s| s.closing = true);
    }

    /// The node has shut down: stops all retries.
    pub fn closed(&self) {
        self.closing();
        self.lost();
    }

    /// Gives up work with [`Kind::Fenced`] as soon as the session has ended.
    pub async fn unless_lost<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut state = self.watch();
        tokio::select! {
            biased;
            _ = state.wait_for(|s| s.lost) => Err(session_ended()),
            done = work => done,
        }
    }

    /// Waits for something that needs the cluster. [`Kind::Unavailable`] after the deadline;
    /// [`Kind::Fenced`].
    pub async fn within<T>(&self, deadline: Duration, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            done = self.unless_lost(async { Ok(work.await) }) => done,
            () = self.clock.sleep(deadline) => {
                self.live()?;
                Err(Error::new(Kind::Unavailable, "no quorum"))
            }
        }
    }
}
