//! What clients send, read piece by piece and never without a limit.

use bytes::Bytes;
use hfcache_cache::budget::{Budget, Reservation};
use hfcache_cache::threads::parse_in_place;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::json::parse_json;
use hfcache_gateway::http::response::BoxError;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::StatusCode;
use hyper::body::Body;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::time::Duration;
use tokio::time::Instant;

/// How long a client may send nothing, and the bytes per second with which it earns that time back.
const PAUSE_MAX: Duration = Duration::from_secs(120);
const RATE_MIN: u32 = 4 << 10;
/// How much of a refused request is still received, and how long it may pause.
const SKIPPED_MAX: usize = 128 << 20;
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The largest body of a kind, and the memory that its request can take.
pub(crate) struct BodyLimit {
    pub(crate) len_max: usize,
    pub(crate) memory_min: usize,
    pub(crate) memory_per_byte: usize,
    pub(crate) memory_max: usize,
}

impl BodyLimit {
    /// The limit for JSON and for forms.
    pub(crate) const JSON: Self =
        Self { len_max: 8 << 20, memory_min: 0, memory_per_byte: 128, memory_max: 96 << 20 };

    /// A limit for content that is stored while it arrives.
    pub(crate) const fn streamed(len_max: usize, memory: usize) -> Self {
        Self { len_max, memory_min: memory, memory_per_byte: 0, memory_max: memory }
    }
}

pub(crate) type RequestBody = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) struct Sent<'a> {
    body: RequestBody,
    budget: &'a Budget,
    memory: Option<Reservation>,
    len: usize,
    /// Nothing may be received before [`Sent::begin`].
    len_max: usize,
    pause_left: Duration,
    pause_max: Duration,
}

pub(crate) fn invalid(reason: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::BAD_REQUEST, reason)
}

/// The fields of a request that its type does not name.
#[derive(Default, Deserialize)]
pub(crate) struct OtherFields(Map<String, Value>);

impl OtherFields {
    /// Fails if one is set that the Hub would obey, because dropping it would give another result. Each comes with
    /// the way that works here.
    pub(crate) fn refuse(&self, unsupported: &[(&str, &str)]) -> Result<(), ApiError> {
        let is_set = |value: &Value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::Array(all) => !all.is_empty(),
            Value::String(text) => !text.is_empty(),
            _ => true,
        };
        match unsupported.iter().find(|(name, _)| self.0.get(*name).is_some_and(is_set)) {
            Some((name, advice)) => Err(invalid(format!("hfcache does not support `{name}`; {advice}"))),
            None => Ok(()),
        }
    }
}

impl<'a> Sent<'a> {
    pub(crate) const fn new(body: RequestBody, budget: &'a Budget) -> Self {
        Self { body, budget, memory: None, len: 0, len_max: 0, pause_left: PAUSE_MAX, pause_max: PAUSE_MAX }
    }

    /// Refuses a body that is announced as too large, and waits until the client may use the memory.
    pub(crate) async fn begin(&mut self, limit: &BodyLimit) -> Result<(), ApiError> {
        self.len_max = limit.len_max;
        let len = self.body.size_hint().exact().map_or(limit.len_max, |len| len as usize);
        self.check_len(len)?;
        let memory = len.saturating_mul(limit.memory_per_byte).clamp(limit.memory_min, limit.memory_max);
        self.memory = Some(self.budget.reserve(memory).await?);
        Ok(())
    }

    fn check_len(&mut self, len: usize) -> Result<(), ApiError> {
        if len <= self.len_max {
            return Ok(());
        }
        self.pause_max = REFUSED_PAUSE_MAX;
        Err(ApiError::too_large(self.len_max, "bytes"))
    }

    /// The next bytes; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        loop {
            let began = Instant::now();
            let timeout = self.pause_left.min(self.pause_max);
            let frame = tokio::time::timeout(timeout, self.body.frame()).await;
            self.pause_left = timeout.saturating_sub(began.elapsed());
            let frame = match frame {
                Ok(Some(Ok(frame))) => frame,
                Ok(Some(Err(e))) => return Err(invalid(format!("receive the request: {e}"))),
                Ok(None) => return Ok(None),
                Err(_) => {
                    let reason = format!("the request arrives with less than {RATE_MIN} bytes per second");
                    return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, reason));
                }
            };
            if let Ok(data) = frame.into_data() {
                self.pause_left += Duration::from_secs(data.len() as u64) / RATE_MIN;
                self.len += data.len();
                self.check_len(self.len)?;
                return Ok(Some(data));
            }
        }
    }

    pub(crate) async fn read_all(&mut self, limit: &BodyLimit) -> Result<Vec<u8>, ApiError> {
        self.begin(limit).await?;
        let mut all = Vec::with_capacity(self.body.size_hint().lower() as usize);
        while let Some(piece) = self.next().await? {
            all.extend_from_slice(&piece);
        }
        Ok(all)
    }

    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        self.json_within(&BodyLimit::JSON).await
    }

    /// An empty body counts as `{}`.
    pub(crate) async fn json_within<T: DeserializeOwned>(
        &mut self,
        limit: &BodyLimit,
    ) -> Result<T, ApiError> {
        let body = self.read_all(limit).await?;
        let body = if body.is_empty() { b"{}" } else { body.as_slice() };
        parse_in_place(body, parse_json).map_err(ApiError::unparsed)
    }

    /// How many bytes have arrived.
    pub(crate) const fn received(&self) -> u64 {
        self.len as u64
    }

    /// Receives the rest, because many clients only read a response after they have sent everything.
    pub(crate) async fn skip(&mut self) {
        self.memory = None;
        self.len_max = self.len + SKIPPED_MAX;
        while let Ok(Some(_)) = self.next().await {}
    }
}
