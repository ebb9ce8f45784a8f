//! Lets commands and nodes of the previous release work with this one during a rolling upgrade.
//!
//! All older releases have the same version of the protocol, so a line does not tell which of them has sent it.

use super::{ErrorReply, RequestError};
use hfcache_base::wire;
use serde_json::{Value, json};

pub(super) const VERSION: u32 = 1;

fn mismatch(what: &str) -> ErrorReply {
    ErrorReply { kind: "Version".into(), message: format!("{what}. {}", wire::FULL_STOP) }
}

/// Fails unless the cluster is in the middle of a rolling upgrade.
pub(super) fn admit_command(cluster_version: u8) -> Result<(), ErrorReply> {
    if cluster_version == wire::PREVIOUS {
        return Ok(());
    }
    Err(mismatch("this command is from an older release than the node; use the program that the node runs"))
}

/// Says what to do if a command and a node of different releases do not share a request. The node has done nothing.
pub(super) fn explain(error: ErrorReply) -> ErrorReply {
    let is_unknown = ["parse request: ", "this node does not know the request "];
    if error.kind != "Protocol" || !is_unknown.iter().any(|start| error.message.starts_with(start)) {
        return error;
    }
    let message = "this command needs a node of its own release. Finish the upgrade of this machine: install the \
                   new program, replace its copies, and restart the node. Then run the command again";
    ErrorReply { kind: "Version".into(), message: message.into() }
}

/// Fails unless an old node runs the previous release. Changes nothing.
pub(super) fn admit_node(send: impl Fn(Value) -> Result<Value, RequestError>) -> Result<(), RequestError> {
    let ask = |op: &str| send(json!({ "v": VERSION, "op": op }));
    let is_previous = match ask("facts") {
        Ok(facts) => facts["max_cluster_version"] == wire::PREVIOUS,
        // The node forbids this to an ordinary user, too, but only if it knows the request.
        Err(RequestError::Refused(e)) if e.kind == "NotPermitted" => match ask("settle") {
            Err(RequestError::Refused(e)) if e.kind == "NotPermitted" => true,
            Err(RequestError::Refused(e)) if e.kind == "Protocol" => false,
            other => return other.map(drop),
        },
        Err(e) => return Err(e),
    };
    let refusal =
        || RequestError::Refused(mismatch("the node runs a release that is too old for this command"));
    is_previous.then_some(()).ok_or_else(refusal)
}
