//! Pull requests. Each is a branch with a number, and a record of who has opened it and why.

use super::io::Locked;
use super::repo::Repo;
use hfcache_base::Result;
use hfcache_layout::branch::PULL_REFS;
use hfcache_layout::paths::PULLS;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Most characters of a title, so that a list stays small.
pub const TITLE_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PullRequest {
    pub title: String,
    pub author: String,
    pub date: String,
    /// The branch that it is meant for.
    pub base: Option<String>,
}

pub fn pull_ref(number: u64) -> String {
    format!("{PULL_REFS}{number}")
}

/// The pull requests of one repository.
#[derive(Clone, Copy)]
pub struct PullRequests<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn pulls(&self) -> PullRequests<'_> {
        PullRequests { repo: self }
    }
}

impl PullRequests<'_> {
    /// Newest first.
    pub async fn pull_numbers(self) -> Result<Vec<u64>> {
        let names = self.repo.io.names(&self.repo.id.ref_path(PULL_REFS)).await?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable_by(|a, b| b.cmp(a));
        Ok(numbers)
    }

    /// Returns its number. It exists as soon as the caller has created its branch.
    pub async fn record_pull(self, _: &Locked, pull: &PullRequest) -> Result<u64> {
        // The record of a closed one stays, so that its number keeps its meaning.
        let records = self.repo.io.names(&self.repo.id.path(PULLS)).await?;
        let recorded = records.iter().filter_map(|name| name.strip_suffix(".json")?.parse::<u64>().ok());
        let number =
            recorded.chain(self.pull_numbers().await?).max().map_or(1, |last| last.saturating_add(1));
        self.repo.io.put(&self.pull_path(number), json!(pull).to_string().as_bytes()).await?;
        Ok(number)
    }

    /// Reads a pull request; `None` if there is none, or if it was downloaded.
    pub async fn pull(self, number: u64) -> Result<Option<PullRequest>> {
        let Some(commit) = self.repo.read_ref(&pull_ref(number)).await? else { return Ok(None) };
        if let Some(json) = self.repo.record(&self.pull_path(number)).await? {
            return Ok(serde_json::from_slice(&json).ok());
        }
        // Bundles and old data have no record.
        Ok(self
            .repo
            .tree(&commit)
            .await?
            .and_then(|tree| PullRequest::deserialize(&tree.about["commit"]).ok()))
    }

    pub(super) fn pull_path(self, number: u64) -> String {
        self.repo.id.path(&format!("{PULLS}/{number}.json"))
    }
}
