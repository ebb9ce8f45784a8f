//! What clients send, read piece by piece and never without a limit.

use crate::http::refusal::Refusal;
use crate::http::response::BoxError;
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Body;
use serde::de::DeserializeOwned;
use std::pin::Pin;
use std::time::Duration;

/// Largest body with JSON.
const JSON_MAX: usize = 8 << 20;
/// How long a client may send nothing.
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// How much of a refused request is still received.
const SKIPPED_MAX: usize = 128 << 20;

pub(crate) struct Sent<'a, B>(pub(crate) Pin<&'a mut B>);

pub(crate) fn invalid(why: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, why)
}

impl<B: Body<Error: Into<BoxError>>> Sent<'_, B> {
    /// The next bytes; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Refusal> {
        loop {
            let frame = match tokio::time::timeout(PAUSE_MAX, self.0.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(Some(Err(e))) => return Err(invalid(format!("receive the request: {}", e.into()))),
                Ok(None) => return Ok(None),
                Err(_) => return Err(Refusal::new(StatusCode::REQUEST_TIMEOUT, "the request is incomplete")),
            };
            if let Ok(mut data) = frame.into_data() {
                return Ok(Some(data.copy_to_bytes(data.remaining())));
            }
        }
    }

    pub(crate) async fn read_all(&mut self, max: usize) -> Result<Vec<u8>, Refusal> {
        let mut all = Vec::new();
        while let Some(piece) = self.next().await? {
            if all.len() + piece.len() > max {
                let message = format!("the request has more than {max} bytes");
                return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, message));
            }
            all.extend_from_slice(&piece);
        }
        Ok(all)
    }

    /// An empty body counts as `{}`.
    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        let body = self.read_all(JSON_MAX).await?;
        let body = if body.is_empty() { b"{}" } else { body.as_slice() };
        serde_json::from_slice(body).map_err(|e| invalid(format!("parse the request: {e}")))
    }

    /// Receives the rest, because many clients only read a response after they have sent everything.
    pub(crate) async fn skip(&mut self) {
        let mut skipped = 0;
        while skipped < SKIPPED_MAX
            && let Ok(Some(piece)) = self.next().await
        {
            skipped += piece.len();
        }
    }
}
