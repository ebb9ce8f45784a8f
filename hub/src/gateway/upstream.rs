//! Another Hub from which a gateway downloads: huggingface.co, a mirror, or the endpoint of another cluster.

pub(crate) mod content;
mod memory;
mod queries;
pub(crate) mod transport;
pub(super) mod window;

use super::deadline::DOWNLOAD_TIMEOUT;
use crate::gateway::rules::DownloadRules;
use crate::http::credentials::Token;
use crate::http::error::ApiError;
use crate::layout::etag::git_oid;
use crate::layout::paths::FILES_MAX;
use crate::layout::repo_id::{RepoId, is_commit, is_hex, split_path};
use crate::layout::tree::{RepoFile, Tree};
use crate::slots::{Slot, Slots, Uid};
use crate::threads::{compute, within_descriptors};
use data_encoding::BASE64;
use futures::StreamExt;
use hfcache_base::{Error, Kind, Result};
use hyper::StatusCode;
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderValue, LINK};
use memory::{Budget, Memory, asked_pause};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::{Method, Request, Response, Url};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use transport::{Internet, Transport, TransportError};
use window::{DownloadWindow, window_size};

/// Largest response of the API.
const JSON_MAX: usize = 64 << 20;
/// Most pages of a tree.
const PAGES_MAX: usize = 10_000;
/// Longest description of a repository to keep. Model cards can be long.
const ABOUT_MAX: usize = 256 << 10;
/// Most requests for descriptions at a time, and for lists of files. Each needs a connection, and memory for
/// its response.
const REQUESTS_MAX: usize = 32;
const DESCRIPTORS_PER_REQUEST: u64 = 64;
/// The ranges of all files that arrive before their turn fill at most so many windows.
const EARLY_WINDOWS: usize = 5;
/// How long a download keeps its lock and its ranges while nothing arrives. Then another gateway may try.
const RETRY_TIME: Duration = Duration::from_secs(90);

/// Pauses between requests to the API while the Hub fails. Clients wait meanwhile.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(1)];

const DISABLED: &str = "Access to this resource is disabled.";

/// Where to download from.
#[derive(Clone, Default)]
pub struct UpstreamOptions {
    /// Such as `https://huggingface.co`.
    pub url: String,
    /// Sent to this address only.
    pub token: Option<String>,
    /// The address of a proxy. Without one, the usual environment variables apply.
    pub proxy: Option<String>,
    /// Certificates to trust in addition to those of the system, as PEM.
    pub ca: Vec<u8>,
    pub rules: DownloadRules,
    /// Replaces the network, and with it `proxy` and `ca`.
    pub transport: Option<Arc<dyn Transport>>,
}

impl UpstreamOptions {
    /// Fails if a gateway cannot start with these. Sends nothing.
    pub fn check(self) -> Result<()> {
        Upstream::new(self).map(drop)
    }
}

#[derive(Clone)]
pub(crate) struct Upstream {
    transport: Arc<dyn Transport>,
    base: Url,
    token: Option<String>,
    /// The name and password from the address, for requests without a token.
    login: Option<HeaderValue>,
    /// Whose share of the slots it uses.
    pub(super) uid: Uid,
    describing: Slots,
    listing: Slots,
    ahead: Slots,
    pub(super) window: DownloadWindow,
    memory: Arc<Memory>,
    pub(crate) retry_time: Duration,
    /// Why its download is stuck.
    fault: Arc<Mutex<Option<String>>>,
}

impl Upstream {
    pub(crate) fn new(options: UpstreamOptions) -> Result<Self> {
        let base = Url::parse(&options.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut base =
            base.ok_or_else(|| Error::new(Kind::Invalid, "the address must start with http:// or https://"))?;
        let slots = |most| Slots::new(within_descriptors(most, DESCRIPTORS_PER_REQUEST));
        let transport = match options.transport {
            Some(transport) => transport,
            None => Arc::new(Internet::new(options.proxy.as_deref(), &options.ca)?),
        };
        Ok(Self {
            transport,
            login: take_login(&mut base),
            base,
            token: options.token,
            uid: None,
            describing: slots(REQUESTS_MAX),
            listing: slots(REQUESTS_MAX),
            ahead: slots(EARLY_WINDOWS * window_size()),
            window: DownloadWindow::new(),
            memory: Arc::default(),
            retry_time: RETRY_TIME,
            fault: Arc::default(),
        })
    }

    /// The same Hub, for one piece of work of a user.
    pub(crate) fn for_user(&self, uid: Uid) -> Self {
        Self { uid, fault: Arc::default(), ..self.clone() }
    }

    /// The same Hub, for a file that nobody waits for yet.
    pub(crate) fn for_read_ahead(&self) -> Self {
        Self { window: self.window.for_read_ahead(), ..self.clone() }
    }

    /// The right to keep a range in memory.
    pub(crate) fn slot_ahead(&self) -> Option<Slot> {
        self.ahead.try_acquire(self.uid)
    }

    pub(crate) fn fault(&self) -> Option<String> {
        self.fault.lock().clone()
    }

    pub(crate) fn set_fault(&self, fault: Option<String>) {
        *self.fault.lock() = fault;
    }

    /// The same Hub, as a user sees it.
    pub(crate) fn with_token(&self, token: &Token) -> Self {
        Self { token: Some(token.secret().to_owned()), ..self.clone() }
    }

    /// The host, for messages.
    pub(crate) fn host(&self) -> &str {
        self.base.host_str().unwrap_or_default()
    }

    /// The address, without a password.
    pub(crate) fn url(&self) -> String {
        format!("{}{}", self.base.origin().ascii_serialization(), self.base.path().trim_end_matches('/'))
    }

    /// The address of a path below the base. Encodes each name, also slashes in it.
    fn address<'a>(&self, path: impl IntoIterator<Item = &'a str>) -> Url {
        let mut url = self.base.clone();
        if let Ok(mut names) = url.path_segments_mut() {
            names.pop_if_empty().extend(path);
        }
        url
    }

    fn api(&self, repo: &RepoId, rest: &[&str]) -> Url {
        let names = ["api", repo.kind.plural()].into_iter().chain(repo.name.split('/'));
        self.address(names.chain(rest.iter().copied()))
    }

    fn budget(&self, is_for_files: bool) -> Budget {
        Budget { is_for_files, token: git_oid(self.token.as_deref().unwrap_or_default().as_bytes()) }
    }

    fn is_hub(&self, url: &Url) -> bool {
        url.origin() == self.base.origin()
    }

    /// One request to the API.
    async fn get(&self, url: Url) -> Result<Response, ApiError> {
        let response = self.send(Request::new(Method::GET, url), false).await?;
        if response.status().is_success() { Ok(response) } else { Err(self.error(&response)) }
    }

    /// Other hosts get no token, and have no rate limit.
    async fn send(&self, mut request: Request, is_for_files: bool) -> Result<Response, ApiError> {
        let budget = self.is_hub(request.url()).then(|| self.budget(is_for_files));
        if let Some(pause) = budget.as_ref().and_then(|budget| self.memory.pause(budget)) {
            return Err(self.limited(pause));
        }
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if let Some(token) = self.token.as_ref().filter(|_| budget.is_some()) {
            let invalid = |_| ApiError::new(StatusCode::UNAUTHORIZED, "the token has invalid characters");
            let mut bearer = HeaderValue::from_str(&format!("Bearer {token}")).map_err(invalid)?;
            bearer.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, bearer);
        } else if let Some(login) = self.login.clone().filter(|_| budget.is_some()) {
            request.headers_mut().insert(AUTHORIZATION, login);
        }
        let sent = if is_for_files { self.transport.download(request) } else { self.transport.ask(request) };
        let response = sent.await.map_err(|e| self.unreachable(e))?;
        match (response.status(), budget, asked_pause(response.headers())) {
            (StatusCode::TOO_MANY_REQUESTS, Some(budget), Some(pause)) => {
                tracing::info!(
                    host = self.host(),
                    seconds = pause.as_secs(),
                    "waiting for the end of a rate limit"
                );
                self.memory.start_pause(budget, pause);
                Err(self.limited(pause))
            }
            _ => Ok(response),
        }
    }

    fn limited(&self, pause: Duration) -> ApiError {
        let message = format!("{} limits requests for another {} s", self.host(), pause.as_secs() + 1);
        ApiError { retry_after: Some(pause), is_limited: true, ..ApiError::busy(message) }
    }

    /// Asks the API, again if the Hub fails.
    async fn ask(&self, url: &Url) -> Result<Response, ApiError> {
        for pause in RETRY_PAUSES {
            match self.get(url.clone()).await {
                Err(error) if error.is_busy() && !error.is_limited => tokio::time::sleep(pause).await,
                answered => return answered,
            }
        }
        self.get(url.clone()).await
    }

    /// A page of a list, and the address of the next one. It waits out faults, because a long list is
    /// expensive to begin again.
    async fn page(&self, url: &Url) -> Result<(Value, Option<Url>), ApiError> {
        let began = tokio::time::Instant::now();
        loop {
            let page = async {
                let response = self.ask(url).await?;
                let link = response.headers().get(LINK).and_then(|link| link.to_str().ok());
                let next = link.and_then(|link| next_page(link, url));
                Ok::<_, ApiError>((self.json(response).await?, next))
            };
            let limit = |error: &ApiError| if error.is_busy() { DOWNLOAD_TIMEOUT } else { self.retry_time };
            match page.await {
                Err(error) if error.is_transient() && began.elapsed() < limit(&error) => {
                    tokio::time::sleep(error.pause().unwrap_or(RETRY_PAUSES[1])).await;
                }
                page => return page,
            }
        }
    }

    fn unreachable(&self, error: impl Into<TransportError>) -> ApiError {
        let TransportError { host, cause } = error.into();
        let host = host.as_deref().unwrap_or(self.host());
        ApiError::unavailable(match cause {
            Some(cause) => format!("{host} cannot be reached: {cause}"),
            None => format!("{host} does not respond"),
        })
    }

    /// Proxies and servers under maintenance send one, also with status 200.
    fn error_page(&self) -> ApiError {
        ApiError::unavailable(format!("{} answers with a web page instead of data", self.host()))
    }

    /// Passes on what clients understand.
    fn error(&self, response: &Response) -> ApiError {
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let code = header("x-error-code").and_then(ApiError::known_code);
        let status = response.status();
        let host = response.url().host_str().unwrap_or_default();
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
            || status.is_server_error()
        {
            let error = ApiError::busy(format!("{host} is overloaded ({status})"));
            return ApiError { retry_after: asked_pause(response.headers()), ..error };
        }
        let said = header("x-error-message").unwrap_or_else(|| status.canonical_reason().unwrap_or_default());
        // Clients recognize this by its text.
        let message =
            if said == DISABLED { said.to_owned() } else { format!("{} says: {said}", self.host()) };
        ApiError { code, ..ApiError::new(status, message) }
    }

    async fn json(&self, response: Response) -> Result<Value, ApiError> {
        let invalid = || ApiError::bad_gateway(format!("{} sent an invalid response", self.host()));
        let mut body = Vec::new();
        let mut stream = response.bytes_stream();
        while let Some(part) = stream.next().await {
            body.extend_from_slice(&part.map_err(|e| self.unreachable(e))?);
            if body.len() > JSON_MAX {
                return Err(invalid());
            }
        }
        if body.trim_ascii_start().starts_with(b"<") {
            return Err(self.error_page());
        }
        // Parsing a large one takes longer than other tasks should wait.
        let parsed = compute(move || serde_json::from_slice(&body).ok()).await?;
        parsed.ok_or_else(invalid)
    }

    /// The commit that a revision means at the moment, and the description of the repository.
    pub(crate) async fn describe(&self, repo: &RepoId, revision: &str) -> Result<(String, Value), ApiError> {
        let _slot = self.describing.acquire(self.uid).await;
        let response = self.ask(&self.api(repo, &["revision", revision])).await?;
        let mut about = self.json(response).await?;
        let commit = about["sha"].as_str().filter(|commit| is_commit(commit)).map(str::to_owned);
        let commit = commit
            .ok_or_else(|| ApiError::bad_gateway(format!("{} does not name the commit", self.host())))?;
        if let Some(about) = about.as_object_mut() {
            // These are stored elsewhere, or are about other repositories.
            ["siblings", "sha", "spaces", "_id"].iter().for_each(|key| drop(about.remove(*key)));
        }
        if about.to_string().len() > ABOUT_MAX {
            about = json!({ "id": about["id"], "tags": about["tags"], "pipeline_tag": about["pipeline_tag"], "gated": about["gated"] });
        }
        Ok((commit, about))
    }

    /// Fails unless this token may download from a repository. Everybody gets the description of a gated one.
    pub(crate) async fn check_access(&self, repo: &RepoId) -> Result<(), ApiError> {
        self.ask(&self.api(repo, &["auth-check"])).await.map(drop)
    }

    /// The same if the description says that the repository is gated.
    pub(crate) async fn check_gate(&self, repo: &RepoId, about: &Value) -> Result<(), ApiError> {
        if !is_gated(about) {
            return Ok(());
        }
        // A mirror may not know this question. Its answers for the files will tell.
        self.check_access(repo)
            .await
            .or_else(|error| if is_unknown_route(&error) { Ok(()) } else { Err(error) })
    }

    fn invalid_list(&self) -> ApiError {
        ApiError::bad_gateway(format!("{} sent an invalid list of files", self.host()))
    }

    /// All files of a commit. Fails if the list may be incomplete.
    async fn files(&self, repo: &RepoId, commit: &str) -> Result<Vec<RepoFile>, ApiError> {
        let _slot = self.listing.acquire(self.uid).await;
        let mut url = self.api(repo, &["tree", commit]);
        url.query_pairs_mut().append_pair("recursive", "true");
        let mut files = Vec::new();
        for number in 0..PAGES_MAX {
            let (page, next) = match self.page(&url).await {
                // Some mirrors do not know trees.
                Err(error) if number == 0 && error.status.is_client_error() && !error.is_busy() => {
                    return self.siblings(repo, commit).await.map_err(|_| error);
                }
                page => page?,
            };
            let entries = page.as_array().ok_or_else(|| self.invalid_list())?;
            for entry in entries.iter().filter(|entry| entry["type"] != "directory") {
                let file = file_of(entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
                files.push(file.ok_or_else(|| self.invalid_list())?);
            }
            match next {
                Some(next) if files.len() <= FILES_MAX => url = next,
                Some(_) => break,
                None => return Ok(files),
            }
        }
        Err(ApiError::bad_gateway(format!("{repo} has too many files to list them")))
    }

    /// The files as the description of the repository has them.
    async fn siblings(&self, repo: &RepoId, commit: &str) -> Result<Vec<RepoFile>, ApiError> {
        let mut url = self.api(repo, &["revision", commit]);
        url.query_pairs_mut().append_pair("blobs", "true");
        let (about, _) = self.page(&url).await?;
        let siblings = about["siblings"].as_array().ok_or_else(|| self.invalid_list())?.iter();
        let files =
            siblings.map(|file| file_of(file, &file["rfilename"], &file["blobId"], &file["lfs"]["sha256"]));
        files.collect::<Option<_>>().ok_or_else(|| self.invalid_list())
    }

    /// A commit with all its files.
    pub(crate) async fn tree(&self, repo: &RepoId, commit: &str, about: Value) -> Result<Tree, ApiError> {
        let mut files = self.files(repo, commit).await?;
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Tree::new(files, json!({ "info": about })))
    }
}

/// Removes the name and password from an address, and returns them as a header.
fn take_login(url: &mut Url) -> Option<HeaderValue> {
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    if login == ":" {
        return None;
    }
    url.set_username("").and(url.set_password(None)).ok()?;
    let login: Vec<u8> = percent_decode_str(&login).collect();
    let mut header = HeaderValue::from_str(&format!("Basic {}", BASE64.encode(&login))).ok()?;
    header.set_sensitive(true);
    Some(header)
}

pub(crate) fn is_gated(about: &Value) -> bool {
    !matches!(about["gated"], Value::Null | Value::Bool(false))
}

pub(crate) fn is_unknown_route(error: &ApiError) -> bool {
    error.code.is_none() && matches!(error.status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED)
}

/// What the upstream Hub calls a repository. It redirects other spellings and old names.
pub(crate) fn named_in(asked: &RepoId, about: &Value) -> RepoId {
    about["id"].as_str().and_then(|name| RepoId::new(asked.kind, name)).unwrap_or_else(|| asked.clone())
}

pub(crate) fn file_of(entry: &Value, path: &Value, oid: &Value, sha256: &Value) -> Option<RepoFile> {
    let path = path.as_str().filter(|path| split_path(path).is_some())?.to_owned();
    let oid = oid.as_str().filter(|oid| is_hex(oid, 40) || is_hex(oid, 64))?.to_owned();
    let sha256 = match sha256.as_str() {
        Some(sha256) => {
            Some(sha256.trim_start_matches("sha256:")).filter(|sha256| is_hex(sha256, 64)).map(Some)?
        }
        None => None,
    };
    Some(RepoFile { path, size: entry["size"].as_u64()?, oid, sha256: sha256.map(str::to_owned) })
}

/// The address of the next page. It stays on the same server, whatever the link says, because the token goes
/// there.
pub(crate) fn next_page(link: &str, current: &Url) -> Option<Url> {
    let link = link.split(',').find(|link| link.contains("rel=\"next\""))?;
    let target = current.join(link.split_once('<')?.1.split_once('>')?.0).ok()?;
    let mut next = current.clone();
    next.set_query(target.query());
    (next != *current).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::repo_id::RepoKind;

    fn upstream(url: &str) -> Upstream {
        Upstream::new(UpstreamOptions { url: url.into(), ..UpstreamOptions::default() }).unwrap()
    }

    #[test]
    fn addresses_are_those_of_the_hub() {
        let repo = RepoId::new(RepoKind::Dataset, "acme/rows").unwrap();
        let hub = upstream("https://hub.example/proxy/");
        let url = hub.api(&repo, &["revision", "refs/pr/1"]);
        assert_eq!(url.as_str(), "https://hub.example/proxy/api/datasets/acme/rows/revision/refs%2Fpr%2F1");
        for wrong in ["", "huggingface.co", "file:///etc/passwd", "ftp://x"] {
            let options = UpstreamOptions { url: wrong.into(), ..UpstreamOptions::default() };
            assert!(Upstream::new(options).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_next_page_is_on_the_same_server() {
        let url = Url::parse("https://hub.example/api/models/a/b/tree/c0?recursive=true").unwrap();
        let next = |link: &str| next_page(link, &url).map(|url| url.to_string());
        let wanted = Some("https://hub.example/api/models/a/b/tree/c0?recursive=true&cursor=x".to_owned());
        assert_eq!(next("<https://evil.example/y?recursive=true&cursor=x>; rel=\"next\""), wanted);
        assert_eq!(next("</z?a>; rel=\"prev\", <?recursive=true&cursor=x>; rel=\"next\""), wanted);
        assert_eq!(next("<?recursive=true>; rel=\"next\""), None, "an endless loop");
        assert_eq!(next("nonsense"), None);
    }

    #[test]
    fn only_valid_names_and_hashes_are_accepted() {
        let entry =
            |path: &str, oid: &str, lfs: Value| json!({ "path": path, "size": 5, "oid": oid, "lfs": lfs });
        let parse = |entry: Value| file_of(&entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]);
        let git = "a".repeat(40);
        let sha256 = "b".repeat(64);
        assert_eq!(parse(entry("x/y", &git, Value::Null)).unwrap().sha256, None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": sha256 }))).unwrap().sha256, Some(sha256));
        assert_eq!(parse(entry("../x", &git, Value::Null)), None);
        assert_eq!(parse(entry("x", "../x", Value::Null)), None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": "../x" }))), None);
    }
}
