//! What `hfcache bundle create` does first with `--download` or `--from`.

use super::Output;
use crate::cli::cache::{Patterns, own_token};
use crate::cli::prelude::*;
use crate::typed::read_text;
use hfcache_hub::bundle::Downloader;
use hfcache_hub::{PlainCache, RepoAt, UpstreamOptions};
use std::collections::VecDeque;

const LIST_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(next_help_heading = "Downloading")]
pub struct DownloadArgs {
    /// Download and pack the repositories in this file, one on each line, as from `hfcache wanted --export`
    #[arg(long, value_name = "LIST", conflicts_with = "all", group = "downloads")]
    from: Option<PathBuf>,
    /// Download the named repositories from HF_ENDPOINT or the Hub first
    #[arg(long, conflicts_with = "all", group = "downloads")]
    download: bool,
    /// Take all formats of the weights [default: only one, safetensors if there are any]
    #[arg(long, requires = "downloads")]
    all_formats: bool,
    /// Also take the base models of adapters
    #[arg(long, requires = "downloads")]
    with_base: bool,
    #[command(flatten)]
    patterns: Patterns,
}

/// What is in the cache now, and what could not be downloaded.
#[derive(Default)]
pub struct Downloaded {
    pub commits: Vec<RepoAt>,
    pub failed: Vec<String>,
}

impl Downloaded {
    fn fail(&mut self, why: String) {
        note(&why);
        self.failed.push(why);
    }
}

impl DownloadArgs {
    pub const fn is_wanted(&self) -> bool {
        self.download || self.from.is_some()
    }

    pub fn has_patterns(&self) -> bool {
        self.patterns.is_given()
    }

    /// A failure does not stop the other downloads.
    pub fn run(&self, named: &[RepoAt], cache: &PlainCache, output: &Output) -> Result<Downloaded> {
        let (mut done, mut todo) = (Downloaded::default(), VecDeque::from(named.to_vec()));
        let list =
            self.from.as_deref().map(|list| read_text(list, LIST_MAX)).transpose()?.unwrap_or_default();
        for line in list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            line.parse().map_or_else(|why| done.fail(why), |at| todo.push_back(at));
        }
        let url = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".into());
        let options = UpstreamOptions { url, token: own_token(), ..UpstreamOptions::default() };
        let (runtime, downloader) =
            (tokio::runtime::Runtime::new()?, Downloader::new(options, cache.clone())?);
        let mut seen = Vec::from(todo.clone());
        while let Some(at) = todo.pop_front() {
            match runtime.block_on(self.download(&downloader, &at, output)) {
                Err(e) => done.fail(format!("{at}: {e}")),
                Ok((commit, base)) => {
                    done.commits.push(commit);
                    match base.filter(|base| seen.iter().all(|other| other.id != base.id)) {
                        Some(base) if self.with_base => {
                            seen.push(base.clone());
                            todo.push_back(base);
                        }
                        Some(base) => {
                            note(&format!("{at} is an adapter for {base}; --with-base takes that, too"))
                        }
                        None => {}
                    }
                }
            }
        }
        Ok(done)
    }

    /// Returns the commit, and its base model if it is an adapter.
    async fn download(
        &self,
        downloader: &Downloader,
        at: &RepoAt,
        output: &Output,
    ) -> Result<(RepoAt, Option<RepoAt>)> {
        let mut remote = downloader.look_up(at).await?;
        let is_wanted = self.patterns.matcher()?;
        remote.files.retain(|file| is_wanted(&file.path));
        anyhow::ensure!(!remote.files.is_empty(), "no file matches");
        let others = if self.all_formats { Vec::new() } else { remote.keep_one_format() };
        if !others.is_empty() && !output.quiet {
            let (files, size) =
                (count(others.len() as u64, "file", "files"), others.iter().map(|file| file.size).sum());
            note(&format!(
                "{at}: left out {files} with other formats ({}); --all-formats takes them",
                bytes(size)
            ));
        }
        let bar = output.bar(remote.files.iter().map(|file| file.size).sum(), "downloading")?;
        bar.set_message(at.to_string());
        let downloaded = downloader.download(&remote, &|n| bar.inc(n)).await;
        bar.finish_and_clear();
        downloaded?;
        Ok((remote.at.clone(), downloader.base_model(&remote)))
    }
}
