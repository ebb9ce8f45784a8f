//! Asks all running members a question whose answer must not be guessed.

use super::{Clock, Meta};
use crate::limits::SESSION_LEASE;
use crate::meta::Session;
use crate::{Error, Kind, NodeId, Result};
use std::time::Duration;

/// How often to look whether the session of a silent node has ended.
const PAUSE: Duration = Duration::from_millis(250);
/// A session that lasts this long is being renewed, even if a new leader had to be elected first.
pub const SILENCE_MAX: Duration = SESSION_LEASE.saturating_mul(3);

/// Waits for the answer of a node, however slow it is, or for the end of its session. With the session, it loses its
/// open files and locks, so that gives `None`. Fails if the node keeps its session, but does not answer.
pub async fn answer_of<T, F: Future<Output = Result<T>>>(
    session: &Session,
    meta: &dyn Meta,
    clock: &dyn Clock,
    ask: impl Fn(NodeId) -> F,
) -> Result<Option<T>> {
    let answer = async {
        loop {
            match ask(session.node).await {
                Ok(answer) => return answer,
                Err(error) => tracing::debug!(node = %session.node, %error, "ask a member"),
            }
            clock.sleep(PAUSE).await;
        }
    };
    let end = async {
        loop {
            clock.sleep(PAUSE).await;
            let sessions = meta.read_known(|view| view.sessions()).await;
            if sessions.is_ok_and(|sessions| sessions.iter().all(|other| other.id != session.id)) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        answer = answer => Ok(Some(answer)),
        () = end => Ok(None),
        () = clock.sleep(SILENCE_MAX) => Err(Error::new(Kind::Unavailable, "it runs, but does not answer")),
    }
}
