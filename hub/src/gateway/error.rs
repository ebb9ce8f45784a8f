//! Why a download has failed, on the whole way from the upstream Hub to the job. Everything decides by the
//! [`Cause`]. Only this file translates between causes and HTTP statuses.

use crate::cache::cluster::admission::AdmitError;
use crate::http::error::{ApiError, GATED, NO_ENTRY, NO_REPO, NO_REVISION};
use hfcache_base::Error;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    // These pass by themselves.
    /// The upstream Hub cannot be reached, or has stopped sending.
    UpstreamDown,
    /// A gateway or the cluster does not respond.
    GatewayDown,
    /// The upstream Hub or the gateway is there, but cannot answer yet.
    Busy,
    /// The rate limit of a token, or of the gateway's address, is used up.
    RateLimited,

    // An administrator has to mend these.
    RefusedCertificate,
    RefusedByProxy,

    // The upstream Hub refuses whoever asks with this token.
    /// It does not know who asks.
    UnknownToken,
    /// It gives no reason, as for a token with too few rights.
    Forbidden,
    Gated,
    /// The repository does not exist, or is private.
    NoRepo,

    // These are the same for everybody.
    NoRevision,
    NoFile,
    /// The upstream Hub does not know such a question.
    NoRoute,
    /// The upstream Hub has sent something else than was asked for.
    WrongResponse,
    TooManyFiles,
    SiteRule,
    CacheFull,
    /// The commit was removed from the cache meanwhile.
    CommitRemoved,
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DownloadError {
    pub(crate) cause: Cause,
    pub(crate) message: String,
    /// How long the upstream Hub has asked to wait.
    pub(crate) pause: Option<Duration>,
    /// The status and code with which it has arrived. Clients get the same.
    status: Option<(StatusCode, Option<&'static str>)>,
}

impl Cause {
    /// What a status means if it comes from the cache or from an older gateway.
    fn of(status: StatusCode, code: Option<&str>) -> Self {
        match (status, code) {
            (StatusCode::UNAUTHORIZED, _) => Self::UnknownToken,
            (StatusCode::SERVICE_UNAVAILABLE, _) => Self::GatewayDown,
            (StatusCode::TOO_MANY_REQUESTS, _) => Self::Busy,
            (_, Some(GATED)) => Self::Gated,
            (_, Some(NO_REPO)) => Self::NoRepo,
            (_, Some(NO_REVISION)) => Self::NoRevision,
            (_, Some(NO_ENTRY)) => Self::NoFile,
            (StatusCode::FORBIDDEN, _) => Self::Forbidden,
            (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED, None) => Self::NoRoute,
            (StatusCode::BAD_GATEWAY, _) => Self::WrongResponse,
            (StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS, _) => Self::SiteRule,
            (StatusCode::INSUFFICIENT_STORAGE, _) => Self::CacheFull,
            (StatusCode::CONFLICT, _) => Self::CommitRemoved,
            _ => Self::Other,
        }
    }

    /// The cause of what a client is about to be told.
    pub(crate) fn of_response(error: &ApiError) -> Self {
        Self::of(error.status, error.code)
    }

    /// What a status means if it comes from the upstream Hub.
    pub(super) fn of_upstream(status: StatusCode, code: Option<&str>) -> Self {
        match status {
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => Self::RefusedByProxy,
            StatusCode::REQUEST_TIMEOUT => Self::Busy,
            StatusCode::CONFLICT => Self::Other,
            _ if status.is_server_error() => Self::Busy,
            _ => Self::of(status, code),
        }
    }

    const fn status(self) -> (StatusCode, Option<&'static str>) {
        match self {
            Self::UpstreamDown | Self::GatewayDown => (StatusCode::SERVICE_UNAVAILABLE, None),
            // This is the only status after which all clients try again.
            Self::Busy | Self::RateLimited => (StatusCode::TOO_MANY_REQUESTS, None),
            // After a status from 500, clients would ask again and again.
            Self::RefusedCertificate | Self::RefusedByProxy => (StatusCode::FAILED_DEPENDENCY, None),
            Self::UnknownToken => (StatusCode::UNAUTHORIZED, None),
            Self::Forbidden => (StatusCode::FORBIDDEN, None),
            Self::Gated => (StatusCode::FORBIDDEN, Some(GATED)),
            Self::NoRepo => (StatusCode::NOT_FOUND, Some(NO_REPO)),
            Self::NoRevision => (StatusCode::NOT_FOUND, Some(NO_REVISION)),
            Self::NoFile => (StatusCode::NOT_FOUND, Some(NO_ENTRY)),
            Self::NoRoute => (StatusCode::NOT_FOUND, None),
            Self::WrongResponse => (StatusCode::BAD_GATEWAY, None),
            Self::TooManyFiles => (StatusCode::PAYLOAD_TOO_LARGE, None),
            Self::SiteRule => (StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS, None),
            Self::CacheFull => (StatusCode::INSUFFICIENT_STORAGE, None),
            Self::CommitRemoved => (StatusCode::CONFLICT, None),
            Self::Other => (StatusCode::INTERNAL_SERVER_ERROR, None),
        }
    }

    /// Whether a later attempt may succeed.
    pub(crate) const fn is_transient(self) -> bool {
        matches!(self, Self::UpstreamDown | Self::GatewayDown | Self::Busy | Self::RateLimited)
    }

    pub(crate) const fn is_wrong_set_up(self) -> bool {
        matches!(self, Self::RefusedCertificate | Self::RefusedByProxy)
    }

    /// Whether it says nothing about what the upstream Hub has.
    pub(crate) const fn is_no_answer(self) -> bool {
        self.is_transient() || self.is_wrong_set_up() || matches!(self, Self::WrongResponse)
    }

    /// Whether this gateway cannot download anything, so that another one should try.
    pub(crate) const fn is_cut_off(self) -> bool {
        matches!(self, Self::UpstreamDown | Self::GatewayDown) || self.is_wrong_set_up()
    }

    /// Whether another token may get the repository.
    pub(crate) const fn is_refusal(self) -> bool {
        self.is_hidden() || matches!(self, Self::Forbidden)
    }

    /// Whether that refusal is certainly the Hub's, and about the repository.
    pub(crate) const fn is_hidden(self) -> bool {
        self.is_final() || matches!(self, Self::UnknownToken)
    }

    /// Whether the Hub knows who asks and says no.
    pub(crate) const fn is_final(self) -> bool {
        matches!(self, Self::Gated | Self::NoRepo)
    }

    /// What the administrator of the gateway can do.
    pub(crate) const fn advice(self) -> Option<&'static str> {
        match self {
            Self::UpstreamDown => Some("if this lasts, check hub.upstream, hub.proxy and the firewall"),
            Self::RefusedCertificate => Some("check hub.upstream, or set hub.ca to a certificate to trust"),
            Self::RefusedByProxy => Some("put the name and password into hub.proxy"),
            _ => None,
        }
    }
}

impl DownloadError {
    pub(crate) fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into(), pause: None, status: None }
    }

    pub(crate) fn busy(message: impl Into<String>) -> Self {
        Self::new(Cause::Busy, message)
    }

    /// A response of the upstream Hub. Clients get its refusals as they are.
    pub(super) fn of_upstream(status: StatusCode, code: Option<&'static str>, message: String) -> Self {
        let cause = Cause::of_upstream(status, code);
        let status = Some((status, code)).filter(|_| !cause.is_transient() && !cause.is_wrong_set_up());
        Self { status, ..Self::new(cause, message) }
    }

    /// Whether the repository is gated, whether the Hub knows who asks or not.
    pub(crate) fn is_gated(&self) -> bool {
        self.status.unwrap_or(self.cause.status()).1 == Some(GATED)
    }

    /// Names the gateway if the fault is in its way to the upstream Hub.
    pub(super) fn on_gateway(self, name: &str) -> Self {
        let Some(advice) = self.cause.advice() else { return self };
        Self { message: format!("{} (on the gateway {name}; {advice})", self.message), ..self }
    }
}

impl From<DownloadError> for ApiError {
    fn from(error: DownloadError) -> Self {
        let (status, code) = error.status.unwrap_or(error.cause.status());
        let is_shown = error.cause.is_wrong_set_up();
        Self { code, retry_after: error.pause, is_shown, ..Self::new(status, error.message) }
    }
}

impl From<ApiError> for DownloadError {
    fn from(error: ApiError) -> Self {
        let ApiError { status, code, message, retry_after, .. } = error;
        Self { cause: Cause::of(status, code), message, pause: retry_after, status: Some((status, code)) }
    }
}

impl From<Error> for DownloadError {
    fn from(error: Error) -> Self {
        ApiError::from(error).into()
    }
}

impl From<AdmitError> for DownloadError {
    fn from(error: AdmitError) -> Self {
        ApiError::from(error).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_statuses_of_the_upstream_never_look_like_faults_of_the_cluster() {
        for (status, cause) in
            [(503, Cause::Busy), (507, Cause::Busy), (502, Cause::Busy), (409, Cause::Other)]
        {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(DownloadError::of_upstream(status, None, String::new()).cause, cause);
        }
    }

    #[test]
    fn clients_get_the_refusal_of_the_upstream() {
        let refusal = DownloadError::of_upstream(StatusCode::UNAUTHORIZED, Some(GATED), "no".into());
        assert!(refusal.is_gated() && refusal.cause == Cause::UnknownToken);
        let sent = ApiError::from(refusal);
        assert_eq!((sent.status, sent.code), (StatusCode::UNAUTHORIZED, Some(GATED)));
    }
}
