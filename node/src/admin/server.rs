//! Server side of the admin socket.

use super::{ErrorReply, LINE_MAX, OUTDATED, Progress, ReplyContent, ReplyLine, SOCKET, VERSION};
use crate::socket::short_path;
use anyhow::{Context, Result};
use async_trait::async_trait;
use hfcache_base::Kind;
use hfcache_gateway::parse_json;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};

const CONNECTIONS_MAX: usize = 32;
/// Timeout for receiving a request, and for sending a line.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Parsing a longer request would hold up the threads of the node.
const LONG_LINE: usize = 64 << 10;
/// Number of progress lines buffered for a slow client.
const PROGRESS_QUEUE: usize = 16;

#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles a request. Dropped if the client disconnects.
    async fn handle(&self, op: &str, request: Value, progress: Progress) -> hfcache_base::Result<Value>;
}

/// Binds the socket in a data directory. The caller holds the lock of the directory, so an existing socket is
/// stale.
pub fn bind(data: &Path) -> Result<std::os::unix::net::UnixListener> {
    let doing = || format!("bind admin socket in {}", data.display());
    let (_dir, path) = short_path(data, SOCKET).with_context(doing)?;
    match std::fs::remove_file(&path) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(e).with_context(doing),
        _ => {}
    }
    let listener = std::os::unix::net::UnixListener::bind(&path).with_context(doing)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).with_context(doing)?;
    listener.set_nonblocking(true).with_context(doing)?;
    Ok(listener)
}

/// Serves until dropped.
pub async fn serve(listener: std::os::unix::net::UnixListener, handler: Arc<dyn Handler>) -> Result<()> {
    let listener = UnixListener::from_std(listener).context("listen on admin socket")?;
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = places.clone().acquire_owned().await.context("serve admin socket")?;
        match listener.accept().await {
            Ok((stream, _)) => {
                let handler = handler.clone();
                tokio::spawn(async move {
                    if let Err(e) = connection(stream, handler).await {
                        tracing::debug!(error = %e, "serve admin connection");
                    }
                    drop(place);
                });
            }
            Err(e) => {
                tracing::warn!(error = %e, "accept admin connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves one request.
pub(super) async fn connection(stream: UnixStream, handler: Arc<dyn Handler>) -> std::io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut read = BufReader::new(read);
    let mut line = Vec::new();
    let limited = &mut (&mut read).take(LINE_MAX as u64);
    match tokio::time::timeout(CLIENT_TIMEOUT, limited.read_until(b'\n', &mut line)).await {
        Ok(Ok(0)) => return Ok(()),
        Ok(result) => result?,
        Err(_) => return Ok(()),
    };
    let parsed = if line.len() > LONG_LINE {
        tokio::task::spawn_blocking(move || parse(&line)).await?
    } else {
        parse(&line)
    };
    let (v, op, request) = match parsed {
        Ok(parsed) => parsed,
        Err(message) => {
            let error = ErrorReply { kind: "Protocol".into(), message };
            return send(&mut write, VERSION, ReplyContent::Error(error)).await;
        }
    };
    if v == OUTDATED {
        let error = ErrorReply::outdated(
            "this command is from an older release than the node; use the program that the node runs",
        );
        return send(&mut write, v, ReplyContent::Error(error)).await;
    }
    let (progress, mut text) = mpsc::channel(PROGRESS_QUEUE);
    let work = handler.handle(&op, request, Progress(progress));
    tokio::pin!(work);
    let mut gone = [0; 1];
    let mut talking = true;
    let result = loop {
        tokio::select! {
            result = &mut work => break result,
            Some(value) = text.recv() => send(&mut write, v, ReplyContent::Progress(value)).await?,
            // A client that closes only its sending side still waits for the reply. Further bytes stay
            // unread.
            n = read.read(&mut gone), if talking => match n {
                Ok(_) => talking = false,
                Err(e) => return Err(e),
            },
        }
    };
    while let Ok(value) = text.try_recv() {
        send(&mut write, v, ReplyContent::Progress(value)).await?;
    }
    let line = match result {
        Ok(value) => ReplyContent::Ok(value),
        Err(e) => ReplyContent::Error(ErrorReply { kind: format!("{:?}", e.kind()), message: e.to_string() }),
    };
    send(&mut write, v, line).await
}

/// Replies with an error to whatever the client asks.
pub(super) async fn refuse(mut stream: UnixStream, kind: Kind, message: String) -> std::io::Result<()> {
    let (_, mut write) = stream.split();
    send(&mut write, VERSION, ReplyContent::Error(ErrorReply { kind: format!("{kind:?}"), message })).await
}

/// Returns the version of the protocol, the name of the request, and the whole object.
pub(crate) fn parse(line: &[u8]) -> Result<(u32, String, Value), String> {
    if line.last() != Some(&b'\n') {
        return Err(format!("a request is one line of at most {LINE_MAX} bytes"));
    }
    let value: Value = parse_json(line).map_err(|e| e.to_string())?;
    let Some(v) = [VERSION, OUTDATED].into_iter().find(|v| value["v"] == *v) else {
        return Err(format!("this node uses version {VERSION} of the admin protocol, not {}", value["v"]));
    };
    match value.get("op").and_then(Value::as_str) {
        Some(op) => Ok((v, op.to_owned(), value)),
        None => Err("a request needs an \"op\"".into()),
    }
}

async fn send(write: &mut (impl AsyncWrite + Unpin), v: u32, content: ReplyContent) -> std::io::Result<()> {
    let mut text = serde_json::to_vec(&ReplyLine { v, content })?;
    text.push(b'\n');
    tokio::time::timeout(CLIENT_TIMEOUT, write.write_all(&text))
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminRequest;
    use crate::admin::client::{RequestError, ask, exchange};
    use crate::data::DataDir;
    use crate::running::RunningNode;
    use hfcache_base::Error;
    use serde::{Deserialize, Serialize};
    use std::io::{BufRead, Write};
    use tempfile::TempDir;

    /// Never reaches a node here.
    #[derive(Serialize, Deserialize)]
    struct Call<const BUSY: bool> {}

    impl<const BUSY: bool> AdminRequest for Call<BUSY> {
        const OP: &str = if BUSY { "stop" } else { "token-list" };
        type Reply = ();

        async fn handle(self, _: &Arc<RunningNode>, _: &Progress) -> hfcache_base::Result<()> {
            Ok(())
        }
    }

    struct Echo;

    #[async_trait]
    impl Handler for Echo {
        async fn handle(&self, op: &str, request: Value, progress: Progress) -> hfcache_base::Result<Value> {
            if ![Call::<true>::OP, Call::<false>::OP].contains(&op) {
                return Err(Error::new(Kind::Protocol, "unknown request"));
            }
            progress.send(1).await;
            if op == Call::<true>::OP { Err(Error::new(Kind::Busy, "not now")) } else { Ok(request) }
        }
    }

    async fn in_thread<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> T {
        tokio::task::spawn_blocking(f).await.unwrap()
    }

    #[tokio::test]
    async fn a_deep_directory_is_no_obstacle_and_the_socket_is_private() {
        let dir = TempDir::new().unwrap();
        let deep = (0..12).fold(dir.path().to_path_buf(), |p, i| p.join(format!("directory-number-{i}")));
        std::fs::create_dir_all(&deep).unwrap();
        assert!(deep.as_os_str().len() > 200);
        let server = tokio::spawn(serve(bind(&deep).unwrap(), Arc::new(Echo)));
        let mode = std::fs::metadata(deep.join("admin.sock")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        in_thread(move || {
            let data = DataDir::new(deep);
            let mut seen = 0;
            let wait = Duration::from_secs(20);
            let answer = ask(&data, Call::<false> {}, wait, |_| seen += 1).unwrap();
            assert_eq!((answer["op"].as_str(), seen), (Some("token-list"), 1));
            match ask(&data, Call::<true> {}, wait, |_| ()).unwrap_err() {
                RequestError::Refused(e) => {
                    assert_eq!((e.kind.as_str(), e.message.as_str()), ("Busy", "not now"))
                }
                other => panic!("{other}"),
            }
        })
        .await;
        server.abort();
    }

    #[tokio::test]
    async fn an_old_command_is_told_what_to_do_in_its_own_version() {
        let dir = TempDir::new().unwrap();
        let server = tokio::spawn(serve(bind(dir.path()).unwrap(), Arc::new(Echo)));
        let data = DataDir::new(dir.path().to_owned());
        let request = serde_json::json!({ "v": 1, "op": "token-list" });
        let ask = move || exchange(&data, request, Duration::from_secs(20), &mut |_| panic!("it was served"));
        let refusal = in_thread(ask).await.unwrap_err().to_string();
        assert!(refusal.contains("older release") && refusal.contains("stop all nodes"), "{refusal}");
        server.abort();
    }

    #[test]
    fn an_old_node_is_named_with_advice_and_not_asked_again() {
        let dir = TempDir::new().unwrap();
        let listener = std::os::unix::net::UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        let old_node = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            std::io::BufReader::new(&stream).read_line(&mut String::new()).unwrap();
            writeln!(stream, r#"{{"v":1,"error":{{"kind":"Protocol","message":"another version"}}}}"#)
                .unwrap();
        });
        let data = DataDir::new(dir.path().to_owned());
        let refusal = ask(&data, Call::<false> {}, Duration::from_secs(20), |_| ()).unwrap_err().to_string();
        assert!(refusal.contains("too old") && refusal.contains("stop all nodes"), "{refusal}");
        old_node.join().unwrap();
    }

    #[tokio::test]
    async fn nonsense_is_answered_and_never_served() {
        let dir = TempDir::new().unwrap();
        let server = tokio::spawn(serve(bind(dir.path()).unwrap(), Arc::new(Echo)));
        let path = dir.path().join("admin.sock");
        in_thread(move || {
            for bad in [
                "\n",
                "{}\n",
                "[1,2]\n",
                "{\"v\":3,\"op\":\"token-list\"}\n",
                "{\"v\":2,\"op\":\"dance\"}\n",
                "\u{1}\n",
            ] {
                let mut stream = std::os::unix::net::UnixStream::connect(&path).unwrap();
                stream.write_all(bad.as_bytes()).unwrap();
                let mut line = String::new();
                std::io::BufReader::new(stream).read_line(&mut line).unwrap();
                assert!(line.contains("\"error\"") && line.contains("Protocol"), "{bad:?}: {line}");
            }
        })
        .await;
        server.abort();
    }
}
