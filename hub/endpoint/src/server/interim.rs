//! Keeps clients waiting. Some calls of `huggingface_hub` give up after ten seconds of silence, whatever
//! `HF_HUB_ETAG_TIMEOUT` says. An interim response ends the silence, and clients skip it. hyper has no call
//! for that, so it shares the stream.

use parking_lot::Mutex;
use std::future::poll_fn;
use std::io::Result;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The only interim response that Python's `http.client` skips.
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
const INTERVAL: Duration = Duration::from_secs(5);
/// Clients may limit their number. Downloads wait longer, because they have that variable.
const RESPONSES_MAX: usize = 90;

pub(crate) struct SharedStream<S>(Arc<Mutex<S>>);

impl<S: AsyncWrite + Unpin> SharedStream<S> {
    /// Makes two handles of one stream. Both must be used by the same task.
    pub(crate) fn pair(stream: S) -> (Self, Self) {
        let stream = Arc::new(Mutex::new(stream));
        (Self(Arc::clone(&stream)), Self(stream))
    }

    /// Sends interim responses until the real one is ready.
    pub(crate) async fn keep_waiting<T>(&self, response: impl Future<Output = T>) -> T {
        let mut response = pin!(response);
        for _ in 0..RESPONSES_MAX {
            if let Ok(response) = tokio::time::timeout(INTERVAL, &mut response).await {
                return response;
            }
            if self.send(CONTINUE).await.is_err() {
                break;
            }
        }
        response.await
    }

    async fn send(&self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            match poll_fn(|cx| Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)).await? {
                0 => return Err(std::io::ErrorKind::WriteZero.into()),
                sent => bytes = &bytes[sent..],
            }
        }
        poll_fn(|cx| Pin::new(&mut *self.0.lock()).poll_flush(cx)).await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SharedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SharedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[std::io::IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
