//! Limits for the head of a request.

use crate::http::connection::endpoint;
use crate::http::error::ApiError;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::http::request::Parts;

/// The length of the longest URL: enough for the longest path of a file, with every byte encoded.
const URL_MAX: usize = 16 << 10;
const PARAMETERS_MAX: usize = 256;
/// Longest address of the endpoint, and longest token. Responses repeat them for each file.
const ENDPOINT_MAX: usize = 512;
const TOKEN_MAX: usize = 4 << 10;

/// Refuses a head that would take much more memory than it has bytes.
pub fn check_size(head: &Parts) -> Result<(), ApiError> {
    let query = head.uri.query().unwrap_or_default();
    if head.uri.path().len() + query.len() > URL_MAX || query.split('&').count() > PARAMETERS_MAX {
        let reason = format!("a URL can have at most {URL_MAX} bytes and {PARAMETERS_MAX} parameters");
        return Err(ApiError::new(StatusCode::URI_TOO_LONG, reason));
    }
    let token = head.headers.get(AUTHORIZATION).map_or(0, HeaderValue::len);
    if endpoint(head).len() > ENDPOINT_MAX || token > TOKEN_MAX {
        let reason = format!("HF_ENDPOINT can have at most {ENDPOINT_MAX} bytes, and HF_TOKEN {TOKEN_MAX}");
        return Err(ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason));
    }
    Ok(())
}
