//! Errors as clients of the Hub understand them: they act on `X-Error-Code` and show `X-Error-Message`.

use super::cause::Cause;
use hfcache_base::{Error, Kind};
use hfcache_cache::budget::OverBudget;
use hfcache_cache::cache::cluster::admission::AdmitError;
use hfcache_layout::card::README;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::Forbidden;
use hyper::StatusCode;
use std::time::Duration;

/// The code for a repository that only some may read.
pub const GATED: &str = "GatedRepo";
/// The code for a file that certainly does not exist.
pub const NO_ENTRY: &str = "EntryNotFound";
pub const NO_REPO: &str = "RepoNotFound";
pub(crate) const NO_REVISION: &str = "RevisionNotFound";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    pub status: StatusCode,
    pub code: Option<&'static str>,
    /// `None` if only the status is known.
    pub cause: Option<Cause>,
    pub message: String,
    /// Clients remember that a file does not exist in this commit.
    pub commit: Option<String>,
    /// When to try again.
    pub retry_after: Option<Duration>,
    /// Whether to send the message as a warning, too, because many programs hide errors or replace their
    /// text.
    pub is_shown: bool,
    /// Whether to send the message as the reason phrase, too, because `hf_xet` only shows the status line.
    pub is_in_status_line: bool,
}

/// The advice for users about something that no gateway can download.
pub const ASK_ADMINISTRATOR: &str =
    "Ask an administrator to import it; `hfcache wanted` shows them your request";
/// What clients act on.
const CODES: [&str; 5] = [NO_REPO, NO_REVISION, NO_ENTRY, GATED, "EgressLimitReached"];
/// When clients should try again if nobody knows better.
const BUSY_PAUSE: Duration = Duration::from_secs(5);

impl ApiError {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            code: None,
            cause: None,
            message: message.into(),
            commit: None,
            retry_after: None,
            is_shown: false,
            is_in_status_line: false,
        }
    }

    pub fn caused_by(self, cause: Cause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// A code that another Hub has sent.
    pub(crate) fn known_code(sent: &str) -> Option<&'static str> {
        CODES.into_iter().find(|code| *code == sent)
    }

    /// Adds why a gateway could not help.
    pub fn because(self, reason: &str) -> Self {
        Self { message: format!("{}, and {reason}", self.message), ..self }
    }

    /// Whether a later attempt may succeed.
    pub fn is_transient(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE || self.is_busy()
    }

    /// An error with status 429, the only one after which all clients try again.
    pub fn busy(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, message).caused_by(Cause::Busy)
    }

    fn is_busy(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// What to tell a client about when to try again.
    pub fn pause(&self) -> Option<Duration> {
        self.retry_after.or(self.is_busy().then_some(BUSY_PAUSE))
    }

    pub fn is_full(&self) -> bool {
        self.status == StatusCode::INSUFFICIENT_STORAGE
    }

    fn with_code(code: &'static str, message: String) -> Self {
        Self { code: Some(code), ..Self::new(StatusCode::NOT_FOUND, message) }
    }

    pub fn too_large(max: usize, what: &str) -> Self {
        let message = format!("the request has more than {max} {what}; split it into several");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    }

    /// The body of the request could not be parsed.
    pub fn unparsed(error: Error) -> Self {
        match error.kind() {
            Kind::TooLarge => error.into(),
            _ => Self::new(StatusCode::BAD_REQUEST, error.to_string()),
        }
    }

    pub fn no_page() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "hfcache does not serve this address; it only stores repositories, for `hf download` and `hf upload`",
        )
    }

    pub fn no_repo(repo: &RepoId) -> Self {
        Self::with_code(NO_REPO, format!("{} is not in the cache of this cluster", repo.name))
            .caused_by(Cause::NoRepo)
    }

    pub fn no_revision(repo: &RepoId, revision: &str) -> Self {
        let message = format!("revision {revision} of {} is not in the cache of this cluster", repo.name);
        Self::with_code(NO_REVISION, message).caused_by(Cause::NoRevision)
    }

    pub fn no_entry(repo: &RepoId, path: &str) -> Self {
        Self::with_code(NO_ENTRY, format!("{} has no {path} in the cache of this cluster", repo.name))
            .caused_by(Cause::NoFile)
    }

    /// Makes it the error for a file that exists, but cannot be had. transformers goes on without the file after any
    /// other code, whatever the status is.
    pub fn of_listed_file(self, repo: &RepoId, path: &str) -> Self {
        let mut error = Self { code: Some(NO_REPO), cause: Some(Cause::of_response(&self)), ..self };
        // Loaders replace its text. A client that is told to wait asks again by itself.
        error.is_shown |= !error.is_busy();
        if !error.message.contains(path) {
            error.message = format!("{path} of {} is not available: {}", repo.name, error.message);
        }
        error
    }

    /// The commit has this file, but the cluster does not.
    pub fn not_held(repo: &RepoId, path: &str) -> Self {
        Self::with_code(NO_REPO, format!("{path} of {} has not been downloaded to this cluster", repo.name))
    }

    /// The error if nobody knows whether the commit has this file. Without a code, programs take it for optional.
    pub fn unknown_file(repo: &RepoId, path: &str, is_optional: bool) -> Self {
        let message =
            format!("this cluster has only some files of {}, and does not know if {path} exists", repo.name);
        let code = (!is_optional && path != README).then_some(NO_REPO);
        Self { code, ..Self::new(StatusCode::NOT_FOUND, message) }.recorded()
    }

    /// The error if nobody knows all files of the commit. Unless it `is_final`, `snapshot_download` returns
    /// those that are in its cache.
    pub fn unlisted(repo: &RepoId, is_final: bool) -> Self {
        let message = format!(
            "this cluster does not know which files {} has, because it has come without their list. Ask an \
             administrator for a bundle, which brings the list; `hfcache wanted` shows them your request",
            repo.name
        );
        Self { code: is_final.then_some(NO_REVISION), ..Self::new(StatusCode::NOT_FOUND, message) }.shown()
    }

    /// Like [`Self::unlisted`], for a model whose weights are here. `snapshot_download` returns the files in its cache.
    /// If that has none, the code makes it show this error instead of blaming the network.
    pub fn unlisted_model(repo: &RepoId) -> Self {
        Self { code: Some(NO_REPO), ..Self::unlisted(repo, false) }
    }

    /// Says what to do about something that no gateway can download.
    pub fn recorded(self) -> Self {
        Self { message: format!("{}. {ASK_ADMINISTRATOR}", self.message), ..self }.shown()
    }

    pub fn shown(self) -> Self {
        Self { is_shown: true, ..self }
    }

    pub fn in_status_line(self) -> Self {
        Self { is_in_status_line: true, ..self }
    }

    pub fn in_commit(self, commit: &str) -> Self {
        Self { commit: Some(commit.to_owned()), ..self }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let (cause, status, message) = match error.kind() {
            Kind::AccessDenied => {
                let message = "only some users of this cluster may read this repository. If it was uploaded here, ask its owner \
                               to share it. If it comes from the Hub and you have access there, set HF_TOKEN to your token";
                (Cause::Gated, StatusCode::FORBIDDEN, message.into())
            }
            kind if kind.is_transient() || kind == Kind::Fenced => (
                Cause::GatewayDown,
                StatusCode::SERVICE_UNAVAILABLE,
                "this node cannot reach its cluster".into(),
            ),
            kind if kind.is_full() => (
                Cause::CacheFull,
                StatusCode::INSUFFICIENT_STORAGE,
                format!("the shared cache is full: {error}"),
            ),
            Kind::TooLarge => (Cause::Other, StatusCode::PAYLOAD_TOO_LARGE, error.to_string()),
            Kind::NotPermitted => (Cause::Forbidden, StatusCode::FORBIDDEN, error.to_string()),
            Kind::Changed => (Cause::GatewayDown, StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            Kind::ReadOnly => {
                (Cause::Forbidden, StatusCode::FORBIDDEN, "this node may only read the shared cache".into())
            }
            _ => {
                tracing::warn!(error = %error, "answer a client of the Hub endpoint");
                (Cause::Other, StatusCode::INTERNAL_SERVER_ERROR, format!("read the cache: {error}"))
            }
        };
        Self { code: (cause == Cause::Gated).then_some(GATED), ..Self::new(status, message).caused_by(cause) }
    }
}

impl ApiError {
    /// Converts the error of a reservation that has failed.
    pub fn of_space(error: Error) -> Self {
        match error.kind() {
            Kind::Busy => Self::busy(error.to_string()),
            Kind::NoSpace => Self::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string()),
            _ => error.into(),
        }
    }
}

impl From<Forbidden> for ApiError {
    fn from(Forbidden(reason): Forbidden) -> Self {
        Self::new(StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS, reason).caused_by(Cause::SiteRule)
    }
}

impl From<OverBudget> for ApiError {
    fn from(OverBudget(advice): OverBudget) -> Self {
        Self::busy(advice)
    }
}

impl From<AdmitError> for ApiError {
    fn from(error: AdmitError) -> Self {
        match error {
            AdmitError::WasPublic(repo) => {
                let message = format!(
                    "{repo} is restricted on the Hub, but everybody can use what this cluster has of it. To \
                     get more for those with access, an administrator must remove it first: hfcache rm {repo}"
                );
                Self::new(StatusCode::FORBIDDEN, message).caused_by(Cause::Forbidden)
            }
            AdmitError::HasGate(repo) => {
                let message = format!(
                    "{repo} is restricted on the Hub, but an upload of that name has given it other readers here. An \
                     administrator must remove that first, and then its empty directory {} with rmdir",
                    repo.directory()
                );
                Self::new(StatusCode::FORBIDDEN, message).caused_by(Cause::Forbidden)
            }
            AdmitError::TooManyShares => Self::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "the cluster has too many directories with rules for sharing; see `hfcache share ls`",
            )
            .caused_by(Cause::CacheFull),
            AdmitError::Other(error) => error.into(),
        }
    }
}
