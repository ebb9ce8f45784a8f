//! Lists the commits of a repository by time, and removes old ones that nothing refers to.

use super::io::Locked;
use super::repo::Repo;
use super::scan::{CachedFile, contents};
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_layout::branch::{BY_NAME, MAIN, TAGS};
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, keep_reason};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

/// Content that no commit has for so long is left over from an upload that has failed.
const UNCOMMITTED_AGE: i64 = 3_600 * 1_000_000_000;

#[derive(Clone, Debug, Default)]
pub struct LoggedCommit {
    pub commit: String,
    pub parent: Option<String>,
    /// When it was uploaded, or else when it came into the cache.
    pub time: Timestamp,
    pub author: Option<String>,
    pub title: Option<String>,
    pub branches: Vec<String>,
    pub tags: Vec<String>,
    pub bytes: u64,
    /// The content that no other commit has.
    pub unique_bytes: u64,
    pub is_pinned: bool,
    pub is_upload: bool,
}

/// Which uploaded commits to remove.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum PruneRule {
    /// The commits before a time, except for the newest ones.
    Old { keep: usize, before: Timestamp },
    /// The commits that are not in the history of a branch.
    Unreachable,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Pruned {
    pub commits: BTreeSet<String>,
    /// Commits that stay in spite of the rule, each with the reason.
    pub kept: BTreeMap<String, String>,
    /// The number of files that were uploaded and never committed.
    pub uncommitted: u64,
    pub bytes: u64,
}

/// What pruning would do.
pub struct PrunePlan {
    pub commits: BTreeSet<String>,
    pub kept: BTreeMap<String, KeepReason>,
    /// The blobs that failed uploads have left, with their sizes.
    uncommitted: BTreeMap<String, u64>,
}

impl PrunePlan {
    pub(crate) fn spare(&mut self, kept: BTreeMap<String, KeepReason>) {
        self.commits.retain(|commit| !kept.contains_key(commit));
        self.kept.extend(kept);
    }
}

impl PruneRule {
    fn select(self, log: &[LoggedCommit]) -> Vec<&LoggedCommit> {
        let uploads = log.iter().filter(|entry| entry.is_upload);
        match self {
            // The repository would go with its last commit.
            Self::Old { keep, before } => {
                uploads.skip(keep.max(1)).filter(|entry| entry.time < before).collect()
            }
            Self::Unreachable => unreachable(log).filter(|entry| entry.is_upload).collect(),
        }
    }
}

/// The commits that are not in the history of a branch.
fn unreachable(log: &[LoggedCommit]) -> impl Iterator<Item = &LoggedCommit> {
    let parents: HashMap<&String, &String> =
        log.iter().filter_map(|entry| Some((&entry.commit, entry.parent.as_ref()?))).collect();
    let mut reached = HashSet::new();
    for head in log.iter().filter(|entry| !entry.branches.is_empty()) {
        let mut next = Some(&head.commit);
        while let Some(commit) = next.filter(|commit| reached.insert(*commit)) {
            next = parents.get(commit).copied();
        }
    }
    log.iter().filter(move |entry| !reached.contains(&entry.commit))
}

/// The commits of one repository, by time.
#[derive(Clone, Copy)]
pub struct History<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn history(&self) -> History<'_> {
        History { repo: self }
    }
}

impl History<'_> {
    /// Newest first, from the records alone. It has neither authors and titles nor sizes.
    pub async fn timeline(self) -> Result<Vec<LoggedCommit>> {
        let mut names: HashMap<String, Vec<String>> = HashMap::new();
        for (name, commit) in self.repo.refs().await? {
            names.entry(commit).or_default().push(name);
        }
        let pins = self.repo.pins().await?;
        let mut log = Vec::new();
        for (commit, record) in self.repo.records().all().await? {
            let refs = names.remove(&commit).unwrap_or_default();
            let tags: Vec<_> =
                refs.iter().filter_map(|name| name.strip_prefix(TAGS)).map(str::to_owned).collect();
            let is_branch = |name: &String| !name.starts_with(TAGS) && !tags.contains(name);
            let time = match record.time() {
                Some(time) => Some(time),
                None => {
                    self.repo.io.stat(&self.repo.id.snapshot_path(&commit)).await?.map(|dir| dir.modified)
                }
            };
            log.push(LoggedCommit {
                time: time.unwrap_or_default(),
                branches: refs.into_iter().filter(is_branch).collect(),
                tags,
                is_pinned: pins.keep(&commit),
                is_upload: record.is_upload(),
                parent: record.list.and_then(|list| list.parent),
                commit,
                ..LoggedCommit::default()
            });
        }
        log.sort_by_key(|entry| Reverse(entry.time));
        Ok(log)
    }

    /// Newest first.
    pub(crate) async fn log(self) -> Result<Vec<LoggedCommit>> {
        let mut log = self.timeline().await?;
        let mut sizes = Vec::new();
        let mut references: HashMap<(u64, u64), usize> = HashMap::new();
        for entry in &mut log {
            let tree = self.repo.tree(&entry.commit).await?.unwrap_or_default();
            let text = |name: &str| tree.about["commit"][name].as_str().map(str::to_owned);
            (entry.author, entry.title) = (text("author"), text("title"));
            let files: Vec<_> =
                self.repo.snapshot(&entry.commit).await?.into_iter().filter_map(CachedFile::of).collect();
            let of_commit = contents(&files);
            for inode in of_commit.keys() {
                *references.entry(*inode).or_default() += 1;
            }
            sizes.push(of_commit);
        }
        for (entry, mut sizes) in log.iter_mut().zip(sizes) {
            entry.bytes = sizes.values().sum();
            sizes.retain(|inode, _| references[inode] == 1);
            entry.unique_bytes = sizes.values().sum();
        }
        Ok(log)
    }

    /// Chooses commits, and spares those with a branch, tag or pin. It knows nothing of jobs.
    pub(crate) async fn plan_prune(self, rule: PruneRule, now: Timestamp) -> Result<PrunePlan> {
        let log = self.timeline().await?;
        let has_uploads = log.iter().any(|entry| entry.is_upload);
        self.plan_among(rule.select(&log), has_uploads, now).await
    }

    /// The plan for a branch that gets a commit without a parent. It also takes imports and downloads.
    pub async fn plan_squash(self, branch: &str, new: &str, now: Timestamp) -> Result<PrunePlan> {
        let mut log = self.timeline().await?;
        let has_uploads = log.iter().any(|entry| entry.is_upload);
        // An interrupted squash has stored it already.
        log.retain(|entry| entry.commit != new);
        // The branch of an imported folder only stands in for `main`.
        let goes = |name: &String| name == branch || branch == MAIN && name == BY_NAME;
        log.iter_mut().for_each(|entry| entry.branches.retain(|name| !goes(name)));
        self.plan_among(unreachable(&log).collect(), has_uploads, now).await
    }

    async fn plan_among(
        self,
        chosen: Vec<&LoggedCommit>,
        has_uploads: bool,
        now: Timestamp,
    ) -> Result<PrunePlan> {
        let uncommitted = if has_uploads { self.uncommitted(now).await? } else { BTreeMap::new() };
        let mut plan = PrunePlan { commits: BTreeSet::new(), kept: BTreeMap::new(), uncommitted };
        for entry in chosen {
            let state = CommitState {
                has_branch: !entry.branches.is_empty(),
                has_tag: !entry.tags.is_empty(),
                is_pinned: entry.is_pinned,
                ..CommitState::default()
            };
            match keep_reason(&state, KeepRules::Prune { unused_for: Duration::ZERO }) {
                Some(reason) => drop(plan.kept.insert(entry.commit.clone(), reason)),
                None => drop(plan.commits.insert(entry.commit.clone())),
            }
        }
        Ok(plan)
    }

    /// What a plan will have done. Call this before it is carried out.
    pub(crate) async fn outcome_of(self, plan: &PrunePlan) -> Result<Pruned> {
        Ok(Pruned {
            bytes: self.repo.remover().frees(&plan.commits).await? + plan.uncommitted.values().sum::<u64>(),
            commits: plan.commits.clone(),
            kept: plan
                .kept
                .iter()
                .map(|(commit, reason)| (commit.clone(), reason.label().to_owned()))
                .collect(),
            uncommitted: plan.uncommitted.len() as u64,
        })
    }

    /// Returns whether there was anything to remove. The lock is that for commits.
    pub async fn remove_uncommitted(self, _: &Locked, plan: &PrunePlan) -> Result<bool> {
        for etag in plan.uncommitted.keys() {
            self.repo.io.remove(&self.repo.id.blob_path(etag)).await?;
        }
        Ok(!plan.uncommitted.is_empty())
    }

    /// The blobs that failed uploads have left, with their sizes.
    async fn uncommitted(self, now: Timestamp) -> Result<BTreeMap<String, u64>> {
        let mut found = BTreeMap::new();
        for etag in self.repo.remover().unused_blobs(self.repo.blobs().await?, &BTreeSet::new()).await? {
            if let Some(blob) = self.repo.blob(&etag).await?
                && now.0.saturating_sub(blob.modified.0) > UNCOMMITTED_AGE
            {
                found.insert(etag, blob.size);
            }
        }
        Ok(found)
    }
}
