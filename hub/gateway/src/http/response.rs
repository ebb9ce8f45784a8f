//! Responses, and the headers that clients of the Hub look at.

use crate::http::body::Pieces;
use crate::http::error::ApiError;
use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::ext::ReasonPhrase;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

pub const REPO_COMMIT: HeaderName = HeaderName::from_static("x-repo-commit");
pub const LINKED_ETAG: HeaderName = HeaderName::from_static("x-linked-etag");
pub const LINKED_SIZE: HeaderName = HeaderName::from_static("x-linked-size");
/// The length of a list that comes in pages.
pub const TOTAL_COUNT: HeaderName = HeaderName::from_static("x-total-count");
const WARNING: HeaderName = HeaderName::from_static("x-hf-warning");
pub(crate) const ERROR_CODE: HeaderName = HeaderName::from_static("x-error-code");
pub const ERROR_MESSAGE: HeaderName = HeaderName::from_static("x-error-message");
/// Most characters of an error message, which may quote the request.
const MESSAGE_MAX: usize = 5_000;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body of a response: short and complete, or a file that is still being read.
pub type HubBody = Either<Full<Bytes>, Pieces>;
/// What a request leads to.
pub type ApiResult = Result<Response<HubBody>, ApiError>;

pub fn json_response(status: StatusCode, answer: &Value) -> Response<HubBody> {
    let mut response = Response::new(HubBody::Left(answer.to_string().into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
    response
}

pub fn refused(error: ApiError, is_known_user: bool) -> Response<HubBody> {
    let retry_after = error.pause();
    let ApiError { status, code, message, commit, is_shown, is_in_status_line, .. } = error;
    // Clients print it, and it may quote a name or a card.
    let message: String =
        message.chars().take(MESSAGE_MAX).map(|c| if c.is_control() { '?' } else { c }).collect();
    // Who is unknown may be somebody with more rights.
    let status =
        if status == StatusCode::FORBIDDEN && !is_known_user { StatusCode::UNAUTHORIZED } else { status };
    let mut response = json_response(status, &json!({ "error": message }));
    if is_shown {
        warn(&mut response, code.unwrap_or("missing"), &message);
    }
    if is_in_status_line && let Ok(phrase) = ReasonPhrase::try_from(value(&message).as_bytes()) {
        response.extensions_mut().insert(phrase);
    }
    let headers = response.headers_mut();
    headers.insert(ERROR_MESSAGE, value(&message));
    if let Some(code) = code {
        headers.insert(ERROR_CODE, HeaderValue::from_static(code));
    }
    if let Some(commit) = commit {
        headers.insert(REPO_COMMIT, value(&commit));
    }
    if let Some(wait) = retry_after {
        headers.insert(RETRY_AFTER, (wait.as_millis().div_ceil(1_000) as u64).into());
    }
    response
}

/// Adds a message that Python clients print, once for each topic.
pub fn warn(response: &mut Response<HubBody>, topic: &str, message: &str) {
    response.headers_mut().append(WARNING, value(&format!("{topic}; {message}")));
}

/// A header with this text; characters that no header may contain are replaced.
pub fn value(text: &str) -> HeaderValue {
    let safe: String = text.chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' }).collect();
    HeaderValue::from_str(&safe).unwrap_or_else(|_| HeaderValue::from_static(""))
}

pub fn text(head: &Parts, name: HeaderName) -> Option<&str> {
    head.headers.get(name)?.to_str().ok()
}
