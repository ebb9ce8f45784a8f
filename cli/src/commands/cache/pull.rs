//! `hfcache pull`.

use super::LockOption;
use super::{Patterns, own_token};
use crate::client::endpoint::{EndpointError, HubEndpoint, Selection, concerns_all, select};
use crate::commands::client::NodeChoice;
use crate::commands::prelude::*;
use crate::commands::terminal::progress_bar;
use crate::parse::locked;
use hfcache_layout::RepoAt;
use indicatif::ProgressBar;
use reqwest::{StatusCode, Url};

#[derive(Debug, Args)]
#[command(
    after_help = "A node with hub.upstream downloads the files, whichever node you are on. Everybody can use them then. Files \
    that the cluster has are not downloaded again, so you can repeat the command after an interruption. If one \
    repository fails, the others are still downloaded, and the exit status is 1.\n\n\
    Your token from HF_TOKEN or `hf auth login` is sent to the endpoint.\n\n\
    In patterns, * also matches slashes, as in `hf download`.\n\n\
    EXAMPLES:\n  \
    hfcache pull org/model\n  \
    hfcache pull org/model@v1.0 datasets/org/rows --exclude '*.bin'\n  \
    hfcache pull hf://org/model --include '*.safetensors' --include '*.json' --dry-run"
)]
pub struct PullCommand {
    /// Repositories: org/name, datasets/org/name, hf://…, with @REVISION for a branch, tag or commit
    #[arg(value_name = "REPO", required_unless_present = "lock")]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    lock: LockOption,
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
    /// Why jobs on the mount still get an older commit.
    behind: Option<String>,
}

impl Pulled {
    fn of(selection: &Selection) -> Self {
        let Selection { repo, commit, files, .. } = selection;
        Self {
            repo: repo.to_string(),
            commit: commit.clone(),
            files: files.len() as u64,
            bytes: selection.bytes(),
            behind: None,
        }
    }
}

/// The repositories of a list that could not be downloaded.
struct Failures {
    is_list: bool,
    count: u64,
}

impl Failures {
    /// Reports a failure that concerns one repository, and goes on. Others would only repeat themselves.
    fn pass<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if self.is_list && !concerns_all(&error) => {
                note(&escape(&format!("{error:#}")));
                self.count += 1;
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn status(&self, all: usize) -> u8 {
        if self.count > 0 {
            note(&format!("{} of {all} repositories could not be downloaded", self.count));
        }
        u8::from(self.count > 0)
    }
}

/// Downloads a selection. If the Hub has lost the commit meanwhile, as after a squash, takes the new one of
/// the branch.
async fn download(
    endpoint: &HubEndpoint,
    selection: &Selection,
    patterns: &Patterns,
    bar: &ProgressBar,
) -> Result<Pulled> {
    let mut newer = None;
    let position = bar.position();
    if let Err(error) = selection.download(endpoint, bar).await {
        if error.downcast_ref::<EndpointError>().is_none_or(|error| error.status != StatusCode::NOT_FOUND) {
            return Err(error);
        }
        let again = select(endpoint, &selection.repo, patterns, false).await.ok();
        let again = again.filter(|again| again.commit != selection.commit).ok_or(error)?;
        bar.set_position(position);
        again.download(endpoint, bar).await?;
        newer = Some(again);
    }
    let selection = newer.as_ref().unwrap_or(selection);
    Ok(Pulled { behind: selection.behind(endpoint).await?, ..Pulled::of(selection) })
}

impl PullCommand {
    pub fn run(mut self) -> Result<u8> {
        self.repos = self.repos.iter().map(locked).chain(self.lock.targets()?).collect();
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(self.pull())
    }

    async fn pull(self) -> Result<u8> {
        let mut endpoint = match &self.endpoint {
            Some(url) => HubEndpoint::at(url.clone(), own_token())?,
            None => HubEndpoint::of(&self.node.running()?, own_token())?,
        };
        endpoint.on_wait = note;
        endpoint.wants_newest = true;
        endpoint.is_administrator = rustix::process::geteuid().is_root();
        endpoint.outlasts_outages = !self.dry_run;
        let mut failures = Failures { is_list: self.repos.len() > 1, count: 0 };
        let mut selections = Vec::new();
        for repo in &self.repos {
            let selected = select(&endpoint, repo, &self.patterns, self.dry_run).await;
            selections.extend(failures.pass(selected.with_context(|| format!("look up {repo}")))?);
        }
        for Selection { repo, unchecked, .. } in &selections {
            if let Some(reason) = unchecked {
                note(&format!("using the cached commit of {repo}, which may not be the newest: {reason}"));
            }
        }
        if self.dry_run {
            return self.print_plan(&selections).map(|()| failures.status(self.repos.len()));
        }
        let bar = if self.quiet || self.json {
            ProgressBar::hidden()
        } else {
            progress_bar(selections.iter().map(Selection::bytes).sum(), "downloading")?
        };
        let mut pulled = Vec::new();
        for selection in &selections {
            let downloaded = download(&endpoint, selection, &self.patterns, &bar).await;
            pulled.extend(bar.suspend(|| failures.pass(downloaded))?);
        }
        bar.finish_and_clear();
        if self.json {
            print_json(&pulled)?;
        } else if !self.quiet {
            for Pulled { repo, commit, files, bytes: size, .. } in &pulled {
                let what = format!("{}, {}", count(*files, "file", "files"), bytes(*size));
                print(format!(
                    "{repo} is in the cache: {what}, commit {}",
                    commit.get(..8).unwrap_or(commit)
                ))?;
            }
        }
        for reason in pulled.iter().filter_map(|pulled| pulled.behind.as_deref()) {
            note(&format!("jobs on the mount get an older commit: {}", escape(reason)));
        }
        Ok(failures.status(self.repos.len()))
    }

    fn print_plan(&self, selections: &[Selection]) -> Result<()> {
        for selection in selections {
            if !self.json {
                selection.files.iter().try_for_each(|file| {
                    print(escape(&format!("{:>10}  {}", bytes(file.size), file.path)))
                })?;
            }
        }
        if self.json {
            print_json(&selections.iter().map(Pulled::of).collect::<Vec<_>>())?
        } else {
            note(&format!("would download up to {}", bytes(selections.iter().map(Selection::bytes).sum())))
        }
        Ok(())
    }
}
