//! A body that was not read to its end can end the connection, so the client must be told not to send its
//! next request there.

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Request, Response};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

/// Records whether it was read to its end. [`Incoming`] only knows that if it has a length.
pub(super) struct TrackedBody {
    body: Incoming,
    is_read: Arc<AtomicBool>,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.is_read.store(frame.is_none() || self.body.is_end_stream(), Ordering::Relaxed);
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Answers a request, with `Connection: close` if a part of its body is left.
pub(super) async fn close_if_unread<B, F: Future<Output = Response<B>>>(
    request: Request<Incoming>,
    answer: impl FnOnce(Request<TrackedBody>) -> F,
) -> Response<B> {
    let is_read = Arc::new(AtomicBool::new(request.body().is_end_stream()));
    let request = request.map(|body| TrackedBody { body, is_read: Arc::clone(&is_read) });
    let mut response = answer(request).await;
    if !is_read.load(Ordering::Relaxed) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use std::convert::Infallible;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    async fn answer(request: Request<TrackedBody>) -> Response<String> {
        if request.uri() == "/read" {
            request.into_body().collect().await.unwrap();
        }
        Response::default()
    }

    async fn closes(path: &str, rest: &str) -> bool {
        let (mut client, server) = duplex(4_096);
        let service = service_fn(async |request| Ok::<_, Infallible>(close_if_unread(request, answer).await));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server), service));
        client.write_all(format!("POST {path} HTTP/1.1\r\n{rest}").as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(client.read_u8().await.unwrap().into());
        }
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        head.contains("connection: close")
    }

    #[tokio::test]
    async fn only_an_unread_body_closes_the_connection() {
        assert!(!closes("/ignore", "\r\n").await);
        for body in ["content-length: 1\r\n\r\nx", "transfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"] {
            assert!(!closes("/read", body).await, "{body}");
            assert!(closes("/ignore", body).await, "{body}");
        }
    }
}
