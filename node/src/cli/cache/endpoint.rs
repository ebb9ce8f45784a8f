//! Asks the Hub endpoint of a node to get a commit into the cache.

use super::own_token;
use crate::cli::prelude::*;
use crate::data::registry::RegisteredNode;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_hub::{RepoAt, RepoKind, http_client};
use indicatif::ProgressBar;
use reqwest::{Client, Method, StatusCode, Url};
use serde_json::Value;
use std::fmt;
use std::time::{Duration, Instant};

/// Files downloaded at a time. A gateway downloads several ranges of each.
const FILES_AT_ONCE: usize = 8;
/// How long to ask again while the upstream Hub is busy.
const BUSY_PATIENCE: Duration = Duration::from_secs(900);
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// The endpoint of a node.
pub struct HubEndpoint {
    client: Client,
    url: Url,
    /// The user's own, for the upstream Hub.
    token: Option<String>,
}

/// The endpoint has answered with an error.
#[derive(Debug)]
pub struct EndpointRefusal {
    pub status: StatusCode,
    message: String,
}

impl fmt::Display for EndpointRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for EndpointRefusal {}

impl HubEndpoint {
    pub fn at(url: Url) -> Result<Self> {
        Ok(Self { client: http_client().no_proxy().build()?, url, token: own_token() })
    }

    pub fn of(node: &RegisteredNode) -> Result<Self> {
        let url = node
            .hub
            .as_ref()
            .context("the Hub endpoint of this node is off; see hub.listen in `hfcache config show`")?;
        Self::at(url.parse().context("the node has no valid endpoint")?)
    }

    pub fn at_socket(path: &Path, token: Option<String>) -> Result<Self> {
        let client = http_client().unix_socket(path).tls_certs_only([]).no_proxy().build()?;
        Ok(Self { client, url: "http://localhost".parse()?, token })
    }

    async fn ask(&self, method: Method, path: &[&str], query: &str) -> Result<Value> {
        let mut url = self.url.clone();
        url.path_segments_mut()
            .ok()
            .context("the URL of the endpoint is invalid")?
            .pop_if_empty()
            .extend(path);
        url.set_query(Some(query).filter(|query| !query.is_empty()));
        let (began, mut has_waited) = (Instant::now(), false);
        loop {
            let mut request = self.client.request(method.clone(), url.clone());
            if let Some(token) = &self.token {
                request = request.bearer_auth(token);
            }
            let response = request.send().await;
            let response = response
                .with_context(|| format!("ask the Hub endpoint {}; is the node running?", self.url))?;
            if response.status().is_success() {
                return response.json().await.context("read the response of the Hub endpoint");
            }
            let said = response.headers().get("x-error-message").and_then(|said| said.to_str().ok());
            let said = said.map_or_else(|| response.status().to_string(), str::to_owned);
            if response.status() != StatusCode::TOO_MANY_REQUESTS || began.elapsed() > BUSY_PATIENCE {
                bail!(EndpointRefusal { status: response.status(), message: said });
            }
            if !std::mem::replace(&mut has_waited, true) {
                note(&format!("waiting, because {said}"));
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }
}

/// The files of a commit that the patterns select, with their sizes.
pub struct Selection {
    pub repo: RepoAt,
    pub commit: String,
    pub files: Vec<(String, u64)>,
}

impl Selection {
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, size)| size).sum()
    }

    /// Waits until the cluster has all of them, and moves the bar by their bytes.
    pub async fn download(&self, endpoint: &HubEndpoint, bar: &ProgressBar) -> Result<()> {
        let one = async |index: usize| {
            let (path, size) = &self.files[index];
            download(endpoint, self, path, *size, bar).await
        };
        stream::iter(0..self.files.len()).map(one).buffer_unordered(FILES_AT_ONCE).try_collect().await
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
    is_wanted: &impl Fn(&str) -> bool,
    dry_run: bool,
) -> Result<Selection> {
    let revision = repo.revision.as_deref().unwrap_or("main");
    let query = if dry_run { "blobs=true&dry_run=true" } else { "blobs=true" };
    let about = endpoint.ask(Method::GET, &api(repo, &["revision", revision]), query).await?;
    let commit = about["sha"].as_str().context("the endpoint does not name the commit")?.to_owned();
    let mut files = Vec::new();
    for file in
        about["siblings"].as_array().context("the cluster does not know its files, and no gateway can ask")?
    {
        let (Some(path), Some(size)) = (file["rfilename"].as_str(), file["size"].as_u64()) else { continue };
        if is_wanted(path) {
            files.push((path.to_owned(), size));
        }
    }
    if files.is_empty() {
        bail!("no file matches");
    }
    Ok(Selection { repo: repo.clone(), commit, files })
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
    loop {
        let progress = endpoint.ask(Method::POST, &address, "").await;
        let progress = progress.with_context(|| format!("download {path} of {}", from.repo))?;
        let is_stored = progress["stored"] == true;
        let done = if is_stored { size } else { progress["done"].as_u64().unwrap_or(0).min(size) };
        // A damaged download starts again.
        bar.set_position((bar.position() + done).saturating_sub(shown));
        shown = done;
        if is_stored {
            return Ok(());
        }
    }
}
