//! The body of a response that is sent while it is still being read.

use bytes::Bytes;
use hfcache_base::{Error, Result};
use hfcache_cache::budget::as_download;
use hyper::body::{Body, Frame};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::mpsc;

/// Takes the pieces, and an error that ends them. Dropping it is the normal end.
pub type PieceSender = mpsc::Sender<Result<Bytes>>;

/// Data and errors share a channel. `http_body_util::Channel` has one for each, and loses a last piece that
/// arrives after it has looked for data and before it notices that the sender is gone.
#[derive(Debug)]
pub struct Pieces(mpsc::Receiver<Result<Bytes>>);

impl Pieces {
    /// Starts the task that sends the pieces. It ends as soon as the client is gone, whatever it is waiting
    /// for. If it fails, the connection breaks.
    pub fn produce<F>(produce: impl FnOnce(PieceSender) -> F) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        // One piece can wait while the next one is read.
        let (sender, pieces) = mpsc::channel(1);
        let work = produce(sender.clone());
        tokio::spawn(as_download(async move {
            let done = tokio::select! {
                done = work => done,
                () = sender.closed() => return,
            };
            if let Err(error) = done {
                let _client_gone = sender.send(Err(error)).await;
            }
            // Its last piece takes memory, too.
            let _sent = sender.reserve().await;
        }));
        Self(pieces)
    }

    /// The next piece; `None` at the end.
    pub async fn next(&mut self) -> Option<Result<Bytes>> {
        self.0.recv().await
    }
}

impl Body for Pieces {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx).map(|piece| piece.map(|piece| piece.map(Frame::data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_last_piece_arrives_however_soon_the_sender_is_gone() {
        // It was lost once in 30,000 times.
        for _ in 0..100_000 {
            let body = Pieces::produce(async |sender| {
                sender.send(Ok(Bytes::from_static(b"piece"))).await.unwrap();
                Ok(())
            });
            assert_eq!(body.collect().await.unwrap().to_bytes(), "piece");
        }
    }
}
