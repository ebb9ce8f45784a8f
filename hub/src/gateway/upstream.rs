//! Another Hub from which a gateway downloads: huggingface.co, a mirror, or the endpoint of another cluster.

use super::visitor::Token;
use crate::gateway::rules::DownloadRules;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::{RepoId, RepoKind, is_commit, is_hex, split_path};
use crate::layout::tree::{RepoFile, Tree};
use crate::threads::{compute, within_descriptors};
use futures::StreamExt;
use hfcache_base::{Error, Kind, Result};
use hyper::StatusCode;
use hyper::header::{ACCEPT_ENCODING, LINK, RANGE, RETRY_AFTER};
use reqwest::{Certificate, Client, ClientBuilder, Proxy, Response, Url};
use serde_json::{Value, json};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Most entries of a page of a tree, as on the Hub.
const JSON_MAX: usize = 64 << 20;
/// Most pages of a tree.
const PAGES_MAX: usize = 10_000;
/// Longest description of a repository to keep. Model cards can be long.
const ABOUT_MAX: usize = 256 << 10;
/// How long the other side may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(20);
const CONNECT_MAX: Duration = Duration::from_secs(8);
/// Most requests for descriptions at a time, and for lists of files. Each needs a connection, and memory for its response.
const REQUESTS_MAX: usize = 32;
const DESCRIPTORS_PER_REQUEST: u64 = 64;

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
}

impl UpstreamOptions {
    /// Fails if a gateway cannot start with these. Sends nothing.
    pub fn check(self) -> Result<()> {
        Upstream::new(self).map(drop)
    }
}

/// Prepares an HTTP client with the cryptography of the other crates.
pub fn http_client() -> ClientBuilder {
    // Fails if it is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::builder().user_agent(concat!("hfcache/", env!("CARGO_PKG_VERSION")))
}

#[derive(Clone)]
pub(crate) struct Upstream {
    client: Client,
    base: Url,
    token: Option<String>,
    describing: Arc<Semaphore>,
    listing: Arc<Semaphore>,
}

impl Upstream {
    pub(crate) fn new(options: UpstreamOptions) -> Result<Self> {
        let invalid = |what, e: reqwest::Error| Error::new(Kind::Invalid, what).with_source(e);
        let base = Url::parse(&options.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let base =
            base.ok_or_else(|| Error::new(Kind::Invalid, "the address must start with http:// or https://"))?;
        let mut client = http_client().connect_timeout(CONNECT_MAX).read_timeout(SILENCE_MAX);
        if let Some(proxy) = &options.proxy {
            client = client
                .proxy(Proxy::all(proxy).map_err(|e| invalid("the address of the proxy is invalid", e))?);
        }
        if !options.ca.is_empty() {
            let certificates = Certificate::from_pem_bundle(&options.ca);
            client = client.tls_certs_merge(certificates.map_err(|e| invalid("parse certificates", e))?);
        }
        let client = client.build().map_err(|e| invalid("set up HTTP client", e))?;
        let places = || Arc::new(Semaphore::new(within_descriptors(REQUESTS_MAX, DESCRIPTORS_PER_REQUEST)));
        Ok(Self { client, base, token: options.token, describing: places(), listing: places() })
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

    async fn get(&self, url: Url, range: Option<&Range<u64>>) -> Result<Response, Refusal> {
        let mut request = self.client.get(url).header(ACCEPT_ENCODING, "identity");
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if let Some(range) = range {
            request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end - 1));
        }
        let response = request.send().await.map_err(|e| self.unreachable(&e))?;
        if response.status().is_success() { Ok(response) } else { Err(self.refusal(&response)) }
    }

    fn unreachable(&self, error: &reqwest::Error) -> Refusal {
        tracing::debug!(host = self.host(), error = error as &dyn std::error::Error, "ask the upstream Hub");
        let why = if error.is_timeout() { "does not respond" } else { "cannot be reached" };
        let refusal = Refusal::new(StatusCode::SERVICE_UNAVAILABLE, format!("{} {why}", self.host()));
        Refusal { is_offline: error.is_connect(), ..refusal }
    }

    /// Passes on what clients understand.
    fn refusal(&self, response: &Response) -> Refusal {
        let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let code = header("x-error-code").and_then(Refusal::known_code);
        let status = response.status();
        if status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error() {
            let wait = header(RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
            let message = format!("{} is overloaded ({status})", self.host());
            let refusal = Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message);
            return Refusal { retry_after: wait.map(Duration::from_secs), ..refusal };
        }
        let said = header("x-error-message").unwrap_or_else(|| status.canonical_reason().unwrap_or_default());
        Refusal { code, ..Refusal::new(status, format!("{} says: {said}", self.host())) }
    }

    async fn json(&self, response: Response) -> Result<Value, Refusal> {
        let invalid =
            || Refusal::new(StatusCode::BAD_GATEWAY, format!("{} sent an invalid response", self.host()));
        let (mut body, mut stream) = (Vec::new(), response.bytes_stream());
        while let Some(part) = stream.next().await {
            body.extend_from_slice(&part.map_err(|e| self.unreachable(&e))?);
            if body.len() > JSON_MAX {
                return Err(invalid());
            }
        }
        // Parsing a large one takes longer than other tasks should wait.
        let parsed = compute(move || serde_json::from_slice(&body).ok()).await?;
        parsed.ok_or_else(invalid)
    }

    /// The commit that a revision means at the moment, and the description of the repository.
    pub(crate) async fn describe(&self, repo: &RepoId, revision: &str) -> Result<(String, Value), Refusal> {
        let _place = self.describing.acquire().await;
        let response = self.get(self.api(repo, &["revision", revision]), None).await?;
        let mut about = self.json(response).await?;
        let commit = about["sha"].as_str().filter(|commit| is_commit(commit)).map(str::to_owned);
        let commit = commit.ok_or_else(|| {
            Refusal::new(StatusCode::BAD_GATEWAY, format!("{} does not name the commit", self.host()))
        })?;
        if let Some(about) = about.as_object_mut() {
            // These are stored elsewhere, or are about other repositories.
            ["siblings", "sha", "spaces", "_id"].iter().for_each(|key| drop(about.remove(*key)));
        }
        if about.to_string().len() > ABOUT_MAX {
            about = json!({ "tags": about["tags"], "pipeline_tag": about["pipeline_tag"], "gated": about["gated"] });
        }
        Ok((commit, about))
    }

    /// All files of a commit.
    pub(crate) async fn files(&self, repo: &RepoId, commit: &str) -> Result<Vec<RepoFile>, Refusal> {
        let _place = self.listing.acquire().await;
        let mut url = self.api(repo, &["tree", commit]);
        url.query_pairs_mut().append_pair("recursive", "true");
        let mut files = Vec::new();
        for _ in 0..PAGES_MAX {
            let response = match self.get(url.clone(), None).await {
                // Some mirrors do not know trees.
                Err(refusal) if files.is_empty() && refusal.status.is_client_error() => {
                    return self.siblings(repo, commit).await.map_err(|_| refusal);
                }
                response => response?,
            };
            let next = response.headers().get(LINK).and_then(|link| next_page(link.to_str().ok()?, &url));
            let page = self.json(response).await?;
            for entry in page.as_array().into_iter().flatten().filter(|entry| entry["type"] != "directory") {
                files.push(file_of(entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]).ok_or_else(
                    || {
                        let message = format!("{} sent an invalid list of files", self.host());
                        Refusal::new(StatusCode::BAD_GATEWAY, message)
                    },
                )?);
            }
            match next {
                Some(next) => url = next,
                None => break,
            }
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(files)
    }

    /// The files as the description of the repository has them.
    async fn siblings(&self, repo: &RepoId, commit: &str) -> Result<Vec<RepoFile>, Refusal> {
        let mut url = self.api(repo, &["revision", commit]);
        url.query_pairs_mut().append_pair("blobs", "true");
        let about = self.get(url, None).await?;
        let about = self.json(about).await?;
        let siblings = about["siblings"].as_array().into_iter().flatten();
        let files =
            siblings.map(|file| file_of(file, &file["rfilename"], &file["blobId"], &file["lfs"]["sha256"]));
        files.collect::<Option<_>>().ok_or_else(Refusal::no_page)
    }

    /// Asks for a part of a file. Returns `false` with the whole file if the server ignores ranges.
    pub(crate) async fn open(
        &self,
        repo: &RepoId,
        commit: &str,
        path: &str,
        range: &Range<u64>,
    ) -> Result<(Response, bool), Refusal> {
        let kind = Some(repo.kind.plural()).filter(|_| repo.kind != RepoKind::Model);
        let names = kind.into_iter().chain(repo.name.split('/')).chain(["resolve", commit]);
        let response = self.get(self.address(names.chain(path.split('/'))), Some(range)).await?;
        let is_part = response.status() == StatusCode::PARTIAL_CONTENT;
        Ok((response, is_part))
    }

    /// A commit with all its files.
    pub(crate) async fn tree(&self, repo: &RepoId, commit: &str, about: Value) -> Result<Tree, Refusal> {
        Ok(Tree { files: self.files(repo, commit).await?, about: json!({ "info": about }) })
    }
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

/// The address of the next page. It stays on the same server, whatever the link says, because the token goes there.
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
        let (git, sha256) = ("a".repeat(40), "b".repeat(64));
        assert_eq!(parse(entry("x/y", &git, Value::Null)).unwrap().sha256, None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": sha256 }))).unwrap().sha256, Some(sha256));
        assert_eq!(parse(entry("../x", &git, Value::Null)), None);
        assert_eq!(parse(entry("x", "../x", Value::Null)), None);
        assert_eq!(parse(entry("x", &git, json!({ "oid": "../x" }))), None);
    }
}
