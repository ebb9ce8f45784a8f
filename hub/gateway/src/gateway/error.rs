//! Why a download has failed, on the whole way from the upstream Hub to the job. Everything decides by the
//! [`Cause`]. Only this file translates between causes and HTTP statuses.

use crate::http::error::{ApiError, GATED, NO_ENTRY, NO_REPO, NO_REVISION};
use hfcache_base::Error;
use hfcache_cache::cache::cluster::admission::AdmitError;
use hfcache_layout::rules::entry::Forbidden;
use hyper::StatusCode;
use std::time::Duration;

pub use crate::http::cause::Cause;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DownloadError {
    pub cause: Cause,
    pub message: String,
    /// How long the upstream Hub has asked to wait.
    pub(crate) pause: Option<Duration>,
    /// The status and code with which it has arrived. Clients get the same.
    status: Option<(StatusCode, Option<&'static str>)>,
}

impl Cause {
    /// What a status means if nothing else is known.
    fn of(status: StatusCode, code: Option<&str>) -> Self {
        match (status, code) {
            (StatusCode::UNAUTHORIZED, _) => Self::UnknownToken,
            (StatusCode::SERVICE_UNAVAILABLE, _) => Self::GatewayDown,
            (StatusCode::TOO_MANY_REQUESTS, _) => Self::Busy,
            (StatusCode::PAYMENT_REQUIRED, _) => Self::AllowanceSpent,
            (StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS, _) => Self::SiteRule,
            (_, Some(GATED)) => Self::Gated,
            (_, Some(NO_REPO)) => Self::NoRepo,
            (_, Some(NO_REVISION)) => Self::NoRevision,
            (_, Some(NO_ENTRY)) => Self::NoFile,
            (StatusCode::FORBIDDEN, _) => Self::Forbidden,
            (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED, None) => Self::NoRoute,
            (StatusCode::BAD_GATEWAY, _) => Self::WrongResponse,
            (StatusCode::INSUFFICIENT_STORAGE, _) => Self::CacheFull,
            (StatusCode::CONFLICT, _) => Self::CommitRemoved,
            _ => Self::Other,
        }
    }

    /// The cause of what a client is about to be told.
    pub fn of_response(error: &ApiError) -> Self {
        error.cause.unwrap_or_else(|| Self::of(error.status, error.code))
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
            Self::RefusedCertificate | Self::RefusedByProxy | Self::DeniedByProxy => {
                (StatusCode::FAILED_DEPENDENCY, None)
            }
            Self::AllowanceSpent => (StatusCode::PAYMENT_REQUIRED, None),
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
        let status =
            if cause.is_transient() || cause.is_wrong_set_up() { None } else { Some((status, code)) };
        Self { status, ..Self::new(cause, message) }
    }

    /// Whether the repository is gated, whether the Hub knows who asks or not.
    pub fn is_gated(&self) -> bool {
        self.status.unwrap_or(self.cause.status()).1 == Some(GATED)
    }

    /// Whether the upstream Hub withholds what it has, as after a complaint. A rule of the site has no status.
    pub(super) fn is_blocked(&self) -> bool {
        self.status.is_some() && matches!(self.cause, Cause::Forbidden | Cause::SiteRule)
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
        Self {
            code,
            retry_after: error.pause,
            is_shown,
            ..Self::new(status, error.message).caused_by(error.cause)
        }
    }
}

impl From<ApiError> for DownloadError {
    fn from(error: ApiError) -> Self {
        let cause = Cause::of_response(&error);
        let ApiError { status, code, message, retry_after, .. } = error;
        Self { cause, message, pause: retry_after, status: Some((status, code)) }
    }
}

impl From<Error> for DownloadError {
    fn from(error: Error) -> Self {
        ApiError::from(error).into()
    }
}

impl From<Forbidden> for DownloadError {
    fn from(Forbidden(reason): Forbidden) -> Self {
        Self::new(Cause::SiteRule, reason)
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
    use hfcache_base::Kind;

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
    fn causes_that_share_a_status_stay_apart() {
        use Cause::{Busy, GatewayDown, RateLimited, RefusedByProxy, RefusedCertificate, UpstreamDown};
        for cause in [Busy, RateLimited, GatewayDown, UpstreamDown, RefusedByProxy, RefusedCertificate] {
            let pause = Some(Duration::from_secs(7));
            let told = ApiError::from(DownloadError { pause, ..DownloadError::new(cause, "no") });
            assert_eq!(Cause::of_response(&told), cause);
            let retried = DownloadError::from(told);
            assert_eq!((retried.cause, retried.pause), (cause, pause));
        }
    }

    #[test]
    fn errors_of_the_cluster_have_a_cause() {
        for (kind, cause, status) in [
            (Kind::AccessDenied, Cause::Gated, 403),
            (Kind::ReadOnly, Cause::Forbidden, 403),
            (Kind::Unavailable, Cause::GatewayDown, 503),
            (Kind::NoSpace, Cause::CacheFull, 507),
            (Kind::TooLarge, Cause::Other, 413),
            (Kind::Corrupt, Cause::Other, 500),
        ] {
            assert_eq!(ApiError::from(Error::from(kind)).cause, Some(cause));
            let error = DownloadError::from(Error::from(kind));
            assert_eq!((error.cause, ApiError::from(error).status.as_u16()), (cause, status));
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
