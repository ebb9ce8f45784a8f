//! Asks the Hub endpoint of a node to get a commit into the cache.

use super::patterns::Patterns;
use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_cache::FileChoice;
use hfcache_endpoint::TIMEOUT_HEADER;
use hfcache_gateway::http::address::address_below;
use hfcache_gateway::http::error::ASK_ADMINISTRATOR;
use hfcache_gateway::{DOWNLOAD_TIMEOUT, http_client};
use hfcache_layout::{ContentHash, RepoAt, RepoFile, RepoKind};
use hfcache_node::data::registry::RegisteredNode;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use reqwest::{Client, Method, StatusCode, Url};
use serde_json::Value;
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Files downloaded at a time. A gateway downloads several ranges of each.
const CONCURRENT_FILES: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const WITHOUT_GATEWAY: &str = "No node can download it. On a node with internet access, run `hfcache config set \
    hub.upstream=https://huggingface.co` and restart it, or bring the repository with `hfcache bundle`";

/// The endpoint of a node.
pub struct HubEndpoint {
    client: Client,
    url: Url,
    /// The user's own, for the upstream Hub.
    token: Option<String>,
    /// Whether to wait for an upstream Hub, a gateway or a node that is away, and not only for one that is
    /// busy.
    pub outlasts_outages: bool,
    /// Whether the upstream Hub must be asked about a branch, however recently that was done.
    pub wants_newest: bool,
    /// Whether errors should say what an administrator can do, instead of whom to ask.
    pub is_administrator: bool,
    /// Is told why the client waits.
    pub on_wait: fn(&str),
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// How long to go on without progress; `None` until the endpoint has answered once.
    limit: Option<Duration>,
    /// The first fault since the last progress.
    since: Option<Instant>,
    /// What the user was told last.
    reason: String,
}

/// The endpoint has answered with an error.
#[derive(Debug)]
pub struct EndpointError {
    pub status: StatusCode,
    message: String,
}

impl fmt::Display for EndpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for EndpointError {}

/// Whether the node, its cluster or the upstream Hub is away, so that any other repository would fail, too.
pub fn concerns_all(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(reqwest::Error::is_request)
        || matches!(error.downcast_ref(), Some(EndpointError { status: StatusCode::SERVICE_UNAVAILABLE, .. }))
}

impl HubEndpoint {
    fn new(client: Client, url: Url, token: Option<String>) -> Self {
        Self {
            client,
            url,
            token,
            outlasts_outages: false,
            wants_newest: false,
            is_administrator: false,
            on_wait: |reason| tracing::info!("{reason}"),
            waiting: Mutex::default(),
        }
    }

    pub fn at(url: Url, token: Option<String>) -> Result<Self> {
        Ok(Self::new(http_client().no_proxy().build()?, url, token))
    }

    pub fn of(node: &RegisteredNode, token: Option<String>) -> Result<Self> {
        Self::at(node.endpoint_url()?.parse().context("the node has no valid endpoint")?, token)
    }

    pub fn at_socket(path: &Path, token: Option<String>) -> Result<Self> {
        let client = http_client().unix_socket(path).tls_certs_only([]).no_proxy().build()?;
        Ok(Self::new(client, "http://localhost".parse()?, token))
    }

    async fn ask(&self, method: Method, path: &[&str], query: &str) -> Result<Value> {
        self.send(method, path, query, "").await
    }

    async fn send(&self, method: Method, path: &[&str], query: &str, body: &str) -> Result<Value> {
        let mut url = address_below(&self.url, path.iter().copied());
        url.set_query(Some(query).filter(|query| !query.is_empty()));
        loop {
            match self.ask_once(method.clone(), url.clone(), body).await {
                Err(error) if self.waits_after(&error) => tokio::time::sleep(RETRY_PAUSE).await,
                answered => return answered,
            }
        }
    }

    async fn ask_once(&self, method: Method, url: Url, body: &str) -> Result<Value> {
        let mut request = self.client.request(method, url);
        if !body.is_empty() {
            request = request.body(body.to_owned());
        }
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        let response = request.send().await;
        let response =
            response.with_context(|| format!("ask the Hub endpoint {}; is the node running?", self.url))?;
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        let limit = header(TIMEOUT_HEADER).and_then(|seconds| seconds.parse().ok());
        self.waiting.lock().limit = Some(limit.map_or(DOWNLOAD_TIMEOUT, Duration::from_secs));
        let status = response.status();
        if !status.is_success() {
            let mut message = header("x-error-message").map_or_else(|| status.to_string(), str::to_owned);
            if self.is_administrator {
                message = message.replace(ASK_ADMINISTRATOR, WITHOUT_GATEWAY);
            }
            bail!(EndpointError { status, message });
        }
        response.json().await.context("read the response of the Hub endpoint")
    }

    /// Whether to ask again. Tells the user why.
    fn waits_after(&self, error: &anyhow::Error) -> bool {
        let is_away = error.downcast_ref().is_some_and(reqwest::Error::is_request);
        let reason = match error.downcast_ref() {
            Some(EndpointError { status: StatusCode::TOO_MANY_REQUESTS, message }) => message.as_str(),
            _ if !self.outlasts_outages => return false,
            Some(EndpointError { status: StatusCode::SERVICE_UNAVAILABLE, message }) => message,
            _ if is_away => "the node does not respond",
            _ => return false,
        };
        let mut waiting = self.waiting.lock();
        let Some(limit) = waiting.limit else { return false };
        if waiting.since.is_none() && waiting.reason != reason {
            (self.on_wait)(&format!("waiting, because {reason}"));
            waiting.reason = reason.to_owned();
        }
        waiting.since.get_or_insert_with(Instant::now).elapsed() < limit
    }

    fn has_progressed(&self) {
        self.waiting.lock().since = None;
    }
}

/// Some files of a commit, sorted by their paths.
pub struct Selection {
    pub repo: RepoAt,
    pub commit: String,
    pub files: Vec<RepoFile>,
    /// Why the upstream Hub has not confirmed that this is the newest commit.
    pub unchecked: Option<String>,
    all: Vec<RepoFile>,
}

impl Selection {
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    pub fn is_whole(&self) -> bool {
        self.files.len() == self.all.len()
    }

    /// A string with a character for each file of the commit: `1` if it is selected, else `0`.
    pub fn marks(&self) -> String {
        let is_selected =
            |file: &RepoFile| self.files.binary_search_by(|own| own.path.cmp(&file.path)).is_ok();
        self.all.iter().map(|file| if is_selected(file) { '1' } else { '0' }).collect()
    }

    /// Keeps one format of the weights, as a bundle does. Returns whether there were others.
    pub fn keep_one_format(&mut self) -> bool {
        !FileChoice::USUAL.narrow(self.repo.id.kind, &self.all, &mut self.files).is_empty()
    }

    /// Fails at once if they cannot all fit. Other errors are left to the download.
    async fn reserve(&self, endpoint: &HubEndpoint) -> Result<()> {
        let is_full = |error: &EndpointError| error.status == StatusCode::INSUFFICIENT_STORAGE;
        let address = self.api(&["reserve-space", self.commit.as_str()]);
        match endpoint.send(Method::POST, &address, "", &self.marks()).await {
            Err(e) if e.downcast_ref::<EndpointError>().is_some_and(is_full) => Err(e),
            _ => Ok(()),
        }
    }

    /// Waits until the cluster has all of them, and moves the bar by their bytes.
    pub async fn download(&self, endpoint: &HubEndpoint, bar: &ProgressBar) -> Result<()> {
        self.reserve(endpoint).await?;
        let one = async |index: usize| {
            let RepoFile { path, size, .. } = &self.files[index];
            download(endpoint, self, path, *size, bar).await
        };
        stream::iter(0..self.files.len()).map(one).buffer_unordered(CONCURRENT_FILES).try_collect().await
    }

    /// Why its branch has not moved to this commit in the mount.
    pub async fn behind(&self, endpoint: &HubEndpoint) -> Result<Option<String>> {
        let revision = self.repo.revision.as_deref().unwrap_or("main");
        let about = endpoint.ask(Method::GET, &self.api(&["revision", revision]), "behind=true").await?;
        Ok(about["behind"].as_str().map(str::to_owned))
    }

    fn api<'a>(&'a self, rest: &[&'a str]) -> Vec<&'a str> {
        api(&self.repo, rest)
    }
}

fn api<'a>(repo: &'a RepoAt, rest: &[&'a str]) -> Vec<&'a str> {
    ["api", RepoKind::plural(repo.id.kind)]
        .into_iter()
        .chain(repo.id.name.split('/'))
        .chain(rest.iter().copied())
        .collect()
}

pub async fn select(
    endpoint: &HubEndpoint,
    repo: &RepoAt,
    patterns: &Patterns,
    dry_run: bool,
) -> Result<Selection> {
    let revision = repo.revision.as_deref().unwrap_or("main");
    let query = if dry_run {
        "blobs=true&dry_run=true"
    } else if endpoint.wants_newest {
        "blobs=true&behind=true&fresh=true"
    } else {
        "blobs=true"
    };
    let about = endpoint.ask(Method::GET, &api(repo, &["revision", revision]), query).await?;
    endpoint.has_progressed();
    let commit = about["sha"].as_str().context("the endpoint does not name the commit")?.to_owned();
    let mut all = Vec::new();
    for file in
        about["siblings"].as_array().context("the cluster does not know its files, and no gateway can ask")?
    {
        let Some(path) = file["rfilename"].as_str() else { continue };
        let Some(size) = file["size"].as_u64() else { continue };
        let oid = file["blobId"].as_str().unwrap_or_default().to_owned();
        let hash = ContentHash::of_fields(&oid, file["lfs"]["sha256"].as_str(), file["xetHash"].as_str());
        all.push(RepoFile { path: path.to_owned(), size, oid, hash });
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    let is_wanted = patterns.matcher(&all.iter().map(|file| file.path.as_str()).collect::<Vec<_>>())?;
    let files: Vec<_> = all.iter().filter(|file| is_wanted(&file.path)).cloned().collect();
    if files.is_empty() {
        bail!("no file matches");
    }
    let unchecked = about["unchecked"].as_str().map(str::to_owned);
    Ok(Selection { repo: repo.clone(), commit, files, unchecked, all })
}

/// Waits until the cluster has a file.
async fn download(
    endpoint: &HubEndpoint,
    from: &Selection,
    path: &str,
    size: u64,
    bar: &ProgressBar,
) -> Result<()> {
    let names: Vec<&str> = path.split('/').collect();
    let address = from.api(&[&["pull", from.commit.as_str()], names.as_slice()].concat());
    let mut shown = 0;
    let mut most = 0;
    loop {
        let progress = endpoint.ask(Method::POST, &address, "").await;
        let progress = progress.with_context(|| format!("download {path} of {}", from.repo))?;
        let is_stored = progress["stored"] == true;
        let done = if is_stored { size } else { progress["done"].as_u64().unwrap_or(0).min(size) };
        // A damaged download starts again.
        bar.set_position((bar.position() + done).saturating_sub(shown));
        shown = done;
        if is_stored || done > most {
            most = done;
            endpoint.has_progressed();
        }
        if is_stored {
            return Ok(());
        }
    }
}
