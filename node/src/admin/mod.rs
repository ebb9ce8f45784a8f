//! Requests of commands to a running node, over `DATA/admin.sock`, which only its owner can open, or the
//! socket for all users of the machine, see [`registry::socket`]. Each line is a JSON object:
//!
//! ```text
//! >  {"v":2,"op":"token-create","ttl_seconds":86400,"uses":1}
//! <  {"v":2,"progress":{...}}          any number of times
//! <  {"v":2,"ok":{...}}  or  {"v":2,"error":{"kind":"NotFound","message":"..."}}
//! ```
//!
//! A connection carries one request. Both sides reject lines longer than [`LINE_MAX`], and other versions.
//!
//! [`registry::socket`]: crate::data::registry::socket

pub mod client;
pub mod server;
pub mod users;

use crate::running::RunningNode;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result, wire};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

pub const VERSION: u32 = 2;
/// The version of the releases up to 0.5.0. Their commands and nodes are refused, with advice.
const OUTDATED: u32 = 1;
pub const LINE_MAX: usize = 4 << 20;
/// How long requests wait for a quorum.
pub const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to tell a client that a request is still being handled.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
pub const SOCKET: &str = "admin.sock";

/// A request to the running node. They are all in `handlers`.
pub trait AdminRequest: Serialize + DeserializeOwned + Send + 'static {
    /// Identifies the request in the protocol.
    const OP: &'static str;
    /// Whether an ordinary user's request may take any time, because it cannot be split.
    const TAKES_LONG: bool = false;
    type Reply: Serialize + DeserializeOwned + Send;

    /// Restricts this request to what an ordinary user may see and change. Unless this is
    /// implemented, only root and the user who runs the node may make the request.
    fn for_user(self, _user: &User) -> Result<Self> {
        let reason = "only root may do this. Use sudo, or ask an administrator of this machine";
        Err(Error::new(Kind::NotPermitted, reason))
    }

    /// Runs on the node. Dropped if the client disconnects.
    fn handle(
        self,
        node: &Arc<RunningNode>,
        progress: &Progress,
    ) -> impl Future<Output = Result<Self::Reply>> + Send;
}

/// Who makes a request.
#[derive(Clone, Debug)]
pub enum Requester {
    /// Root, or the user who runs the node.
    Owner,
    /// Another user of this machine, as the cluster knows them.
    User(User),
}

/// Sends progress to the client, which may be slow or gone.
#[derive(Clone)]
pub struct Progress(mpsc::Sender<Value>);

impl Progress {
    /// Waits if the client is slow.
    pub async fn send(&self, what: impl Serialize) {
        let _ = self.0.send(serde_json::to_value(what).unwrap_or_default()).await;
    }

    /// Waits for work that reports no progress, and keeps the client from timing out meanwhile.
    pub async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => self.try_send(()),
            }
        }
    }

    /// Drops it if the client is slow: there will be newer progress.
    pub fn try_send(&self, what: impl Serialize) {
        let _ = self.0.try_send(serde_json::to_value(what).unwrap_or_default());
    }
}

#[derive(Debug, Serialize)]
pub struct RequestLine<T> {
    pub v: u32,
    pub op: &'static str,
    #[serde(flatten)]
    pub request: T,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ReplyLine {
    pub v: u32,
    #[serde(flatten)]
    pub content: ReplyContent,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplyContent {
    Progress(Value),
    Ok(Value),
    Error(ErrorReply),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReply {
    /// Name of the [`hfcache_base::Kind`].
    pub kind: String,
    pub message: String,
}

impl ErrorReply {
    fn outdated(what: &str) -> Self {
        Self { kind: "Version".into(), message: format!("{what}. {}", wire::FULL_STOP) }
    }
}

/// Why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// There was no valid reply.
    Unreachable(String),
    /// The node replied with an error.
    Refused(ErrorReply),
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) => f.write_str(reason),
            Self::Refused(reply) => f.write_str(&reply.message),
        }
    }
}

impl std::error::Error for RequestError {}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_lines_look_as_documented() {
        let request = json!({ "ttl_seconds": 60, "uses": 1 });
        let line = RequestLine { v: 2, op: "token-create", request: &request };
        let text = serde_json::to_string(&line).unwrap();
        assert_eq!(text, r#"{"v":2,"op":"token-create","ttl_seconds":60,"uses":1}"#);
        let (_, op, parsed) = server::parse(format!("{text}\n").as_bytes()).unwrap();
        assert_eq!((op.as_str(), &parsed["ttl_seconds"]), ("token-create", &request["ttl_seconds"]));
        let reply = ReplyLine { v: 2, content: ReplyContent::Ok(json!({"a": 1})) };
        assert_eq!(serde_json::to_string(&reply).unwrap(), r#"{"v":2,"ok":{"a":1}}"#);
    }
}
