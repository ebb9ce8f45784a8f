//! Client side of the admin socket.

pub use crate::admin::RequestError;
use crate::admin::{
    AdminRequest, ErrorReply, LINE_MAX, OUTDATED, ReplyContent, ReplyLine, RequestLine, SOCKET, VERSION,
};
use crate::data::{DataDir, registry};
use crate::socket::short_path;
use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// How long a client waits for the next line from the node.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses the reply to a request.
pub fn parse<T: DeserializeOwned>(reply: Value) -> Result<T> {
    serde_json::from_value(reply).context("parse the node's reply")
}

/// Sends a request to the node of a data directory. `timeout` applies to each line of the reply.
pub fn ask<R: AdminRequest>(
    data: &DataDir,
    request: R,
    timeout: Duration,
    mut progress: impl FnMut(Value),
) -> Result<Value, RequestError> {
    let line = serde_json::to_value(RequestLine { v: VERSION, op: R::OP, request })
        .map_err(|e| RequestError::Unreachable(format!("encode request: {e}")))?;
    exchange(data, line, timeout, &mut progress)
}

/// Sends the line of a request and reads the reply. Not generic, so that it is compiled only once.
pub(super) fn exchange(
    data: &DataDir,
    request: Value,
    timeout: Duration,
    progress: &mut dyn FnMut(Value),
) -> Result<Value, RequestError> {
    let mut stream = connect(data)?;
    let shown = data.path().display();
    let lost = |e: std::io::Error| {
        RequestError::Unreachable(match e.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                format!("the node in {shown} did not respond in time")
            }
            _ => format!("the node in {shown} closed the connection: {e}"),
        })
    };
    stream.set_read_timeout(Some(timeout)).map_err(lost)?;
    stream.set_write_timeout(Some(timeout)).map_err(lost)?;
    match stream.write_all(format!("{request}\n").as_bytes()) {
        // The node has refused this connection and says why.
        Err(e) if e.kind() == ErrorKind::BrokenPipe => {}
        sent => sent.map_err(lost)?,
    }
    let mut lines = BufReader::new(stream);
    loop {
        let mut line = Vec::new();
        let read = lines.by_ref().take(LINE_MAX as u64 + 1).read_until(b'\n', &mut line).map_err(lost)?;
        if read == 0 || line.last() != Some(&b'\n') {
            return Err(lost(ErrorKind::UnexpectedEof.into()));
        }
        let reply: ReplyLine = serde_json::from_slice(&line)
            .map_err(|e| RequestError::Unreachable(format!("the node sent an invalid reply: {e}")))?;
        if reply.v == OUTDATED && request["v"] == VERSION {
            let refusal = ErrorReply::outdated("the node runs a release that is too old for this command");
            return Err(RequestError::Refused(refusal));
        }
        if request["v"] != reply.v {
            return Err(RequestError::Unreachable(format!(
                "the node uses version {} of the admin protocol, but this command uses version {VERSION}. Run the same \
                 hfcache version as the node",
                reply.v
            )));
        }
        match reply.content {
            ReplyContent::Progress(value) => progress(value),
            ReplyContent::Ok(value) => return Ok(value),
            ReplyContent::Error(reply) => return Err(RequestError::Refused(reply)),
        }
    }
}

/// Connects to the node's own socket, or for users without access to the one for everybody.
fn connect(data: &DataDir) -> Result<UnixStream, RequestError> {
    let own = short_path(data.path(), SOCKET).and_then(|(_dir, path)| UnixStream::connect(path));
    let shown = data.path().display();
    let denied = |e: &std::io::Error| e.kind() == ErrorKind::PermissionDenied;
    let reason = match own {
        Ok(stream) => return Ok(stream),
        Err(e) if denied(&e) => match registry::socket(data.path()).map(UnixStream::connect) {
            Some(Ok(stream)) => return Ok(stream),
            Some(Err(e)) => format!("the node in {shown} is starting or stopping: {e}"),
            None => format!(
                "the node in {shown} is not running, or belongs to another user: run this command as that user or as root"
            ),
        },
        Err(e) => match data.holder() {
            Some(pid) => format!("the node in {shown} (process {pid}) is starting or stopping: {e}"),
            None if !data.holds_node() => format!("there is no node in {shown}"),
            None => format!(
                "the node in {shown} is not running; start it: {}",
                crate::data::service::start_line(data)
            ),
        },
    };
    Err(RequestError::Unreachable(reason))
}

/// Like [`ask`], for asynchronous callers.
pub async fn ask_async<R: AdminRequest<Reply: 'static>>(
    data: &DataDir,
    request: R,
    timeout: Duration,
    progress: impl FnMut(Value) + Send + 'static,
) -> Result<R::Reply> {
    let data = data.clone();
    tokio::task::spawn_blocking(move || parse(ask(&data, request, timeout, progress)?)).await?
}
