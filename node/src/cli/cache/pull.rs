//! `hfcache pull`.

use super::{Patterns, own_token};
use crate::cli::client::NodeChoice;
use crate::cli::prelude::*;
use crate::cli::terminal::progress_bar;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_hub::{RepoAt, RepoKind, http_client};
use indicatif::ProgressBar;
use reqwest::{Client, Method, StatusCode, Url};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Files downloaded at a time. A gateway downloads several ranges of each.
const FILES_AT_ONCE: usize = 8;
/// How long to ask again while the upstream Hub is busy.
const BUSY_PATIENCE: Duration = Duration::from_secs(900);
const BUSY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "A node with hub.upstream downloads the files, whichever node you are on. Everybody can use them then. Files \
    that the cluster has are not downloaded again, so you can repeat the command after an interruption.\n\n\
    Your token from HF_TOKEN or `hf auth login` is sent to the endpoint.\n\n\
    In patterns, * also matches slashes, as in `hf download`.\n\n\
    EXAMPLES:\n  \
    hfcache pull org/model\n  \
    hfcache pull org/model@v1.0 datasets/org/rows --exclude '*.bin'\n  \
    hfcache pull hf://org/model --include '*.safetensors' --include '*.json' --dry-run"
)]
pub struct PullCommand {
    /// Repositories: org/name, datasets/org/name, hf://…, with @REVISION for a branch, tag or commit
    #[arg(value_name = "REPO", required = true)]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    patterns: Patterns,
    /// Only show what would be downloaded
    #[arg(long)]
    dry_run: bool,
    /// URL of the Hub endpoint [default: that of the running node]
    #[arg(long, value_name = "URL", conflicts_with = "data")]
    endpoint: Option<Url>,
    #[command(flatten)]
    node: NodeChoice,
    /// Print JSON
    #[arg(long, conflicts_with = "quiet")]
    json: bool,
    /// Print nothing unless something fails
    #[arg(long, short)]
    quiet: bool,
}

/// What is or would be in the cache.
#[derive(Debug, Serialize)]
struct Pulled {
    repo: String,
    commit: String,
    files: u64,
    bytes: u64,
}

/// The endpoint of a node.
struct Endpoint {
    client: Client,
    url: Url,
}

impl Endpoint {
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
            if let Some(token) = own_token() {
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
                bail!("{said}");
            }
            if !std::mem::replace(&mut has_waited, true) {
                note(&format!("waiting, because {said}"));
            }
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }
}

/// The files of a commit that the patterns select, with their sizes.
struct Selection {
    repo: RepoAt,
    commit: String,
    files: Vec<(String, u64)>,
}

impl Selection {
    fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, size)| size).sum()
    }

    fn summary(&self) -> Pulled {
        Pulled {
            repo: self.repo.to_string(),
            commit: self.commit.clone(),
            files: self.files.len() as u64,
            bytes: self.bytes(),
        }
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

impl PullCommand {
    pub fn run(self) -> Result<u8> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(self.pull())
    }

    async fn pull(self) -> Result<u8> {
        let url = match &self.endpoint {
            Some(url) => url.clone(),
            None => {
                let node = self.node.running()?;
                let url = node.hub.context(
                    "the Hub endpoint of this node is off; see hub.listen in `hfcache config show`",
                )?;
                url.parse().context("the node has no valid endpoint")?
            }
        };
        let endpoint = Endpoint { client: http_client().no_proxy().build()?, url };
        let is_wanted = self.patterns.matcher()?;
        let mut selections = Vec::new();
        for repo in &self.repos {
            let selected = select(&endpoint, repo, &is_wanted, self.dry_run).await;
            selections.push(selected.with_context(|| format!("look up {repo}"))?);
        }
        if self.dry_run {
            return self.print_plan(&selections);
        }
        let bar = match self.quiet || self.json {
            true => ProgressBar::hidden(),
            false => progress_bar(selections.iter().map(Selection::bytes).sum(), "downloading")?,
        };
        let mut pulled = Vec::new();
        for selection in &selections {
            let files = stream::iter(&selection.files)
                .map(|(path, size)| download(&endpoint, selection, path, *size, &bar));
            files.buffer_unordered(FILES_AT_ONCE).try_collect::<()>().await?;
            pulled.push(selection.summary());
        }
        bar.finish_and_clear();
        if self.json {
            print_json(&pulled)?;
        } else if !self.quiet {
            for Pulled { repo, commit, files, bytes: size } in &pulled {
                let what = format!("{}, {}", count(*files, "file", "files"), bytes(*size));
                print(format!(
                    "{repo} is in the cache: {what}, commit {}",
                    commit.get(..8).unwrap_or(commit)
                ))?;
            }
        }
        Ok(0)
    }

    fn print_plan(&self, selections: &[Selection]) -> Result<u8> {
        for selection in selections {
            if !self.json {
                selection
                    .files
                    .iter()
                    .try_for_each(|(path, size)| print(escape(&format!("{:>10}  {path}", bytes(*size)))))?;
            }
        }
        match self.json {
            true => print_json(&selections.iter().map(Selection::summary).collect::<Vec<_>>())?,
            false => note(&format!(
                "would download up to {}",
                bytes(selections.iter().map(Selection::bytes).sum())
            )),
        }
        Ok(0)
    }
}

async fn select(
    endpoint: &Endpoint,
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
    endpoint: &Endpoint,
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
