//! Lists the commits of a repository by time, and removes old ones that nothing refers to.

use super::io::Locked;
use super::repo::Repo;
use super::scan::{CachedRepo, contents};
use crate::rules::keep::{CommitState, KeepReason, KeepRules, keep_reason};
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

const SECOND: i64 = 1_000_000_000;
/// Content that no commit has for so long is left over from an upload that has failed.
const UNCOMMITTED_AGE: i64 = 3_600 * SECOND;
/// A tag has a second name that starts like this.
const TAG_PREFIX: &str = "refs/tags/";

#[derive(Clone, Debug)]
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
pub(crate) struct PrunePlan {
    scanned: CachedRepo,
    pub(crate) commits: BTreeSet<String>,
    pub(crate) kept: BTreeMap<String, KeepReason>,
    /// The blobs that failed uploads have left, with their sizes.
    uncommitted: BTreeMap<String, u64>,
}

impl PrunePlan {
    pub(crate) fn spare(&mut self, kept: BTreeMap<String, KeepReason>) {
        self.commits.retain(|commit| !kept.contains_key(commit));
        self.kept.extend(kept);
    }

    pub(crate) fn outcome(self) -> Pruned {
        Pruned {
            bytes: self.scanned.frees(&self.commits) + self.uncommitted.values().sum::<u64>(),
            commits: self.commits,
            kept: self.kept.into_iter().map(|(commit, reason)| (commit, reason.label().to_owned())).collect(),
            uncommitted: self.uncommitted.len() as u64,
        }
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
            Self::Unreachable => {
                let parents: HashMap<&String, &String> =
                    log.iter().filter_map(|entry| Some((&entry.commit, entry.parent.as_ref()?))).collect();
                let mut reached = HashSet::new();
                for head in log.iter().filter(|entry| !entry.branches.is_empty()) {
                    let mut next = Some(&head.commit);
                    while let Some(commit) = next.filter(|commit| reached.insert(*commit)) {
                        next = parents.get(commit).copied();
                    }
                }
                uploads.filter(|entry| !reached.contains(&entry.commit)).collect()
            }
        }
    }
}

fn parse_date(text: &str) -> Option<Timestamp> {
    text.parse::<jiff::Timestamp>().ok()?.as_nanosecond().try_into().ok().map(Timestamp)
}

impl Repo {
    /// Newest first.
    pub(crate) async fn log(&self, scanned: &CachedRepo) -> Result<Vec<LoggedCommit>> {
        let mut references: HashMap<(u64, u64), usize> = HashMap::new();
        for inode in scanned.revisions.iter().flat_map(|revision| revision.inodes()) {
            *references.entry(inode).or_default() += 1;
        }
        let mut log = Vec::new();
        for revision in &scanned.revisions {
            let commit = &revision.commit;
            let tree = self.tree(commit).await?.unwrap_or_default();
            let snapshot = self.io.stat(&self.id.snapshot_path(commit)).await?;
            let text = |name: &str| tree.about["commit"][name].as_str().map(str::to_owned);
            let arrived =
                revision.origin.as_ref().map(|origin| Timestamp((origin.time as i64).saturating_mul(SECOND)));
            let time = text("date").and_then(|date| parse_date(&date)).or(arrived);
            let tags: Vec<String> = revision
                .refs
                .iter()
                .filter_map(|name| name.strip_prefix(TAG_PREFIX))
                .map(str::to_owned)
                .collect();
            let is_branch = |name: &&String| !name.starts_with(TAG_PREFIX) && !tags.contains(name);
            let mut unique = contents(&revision.files);
            unique.retain(|inode, _| references.get(inode) == Some(&1));
            log.push(LoggedCommit {
                commit: commit.clone(),
                parent: text("parent"),
                time: time.or(snapshot.map(|dir| dir.modified)).unwrap_or_default(),
                author: text("author"),
                title: text("title"),
                branches: revision.refs.iter().filter(is_branch).cloned().collect(),
                tags,
                bytes: revision.size(),
                unique_bytes: unique.values().sum(),
                is_pinned: scanned.pins.keep(commit),
                is_upload: revision.is_upload,
            });
        }
        log.sort_by_key(|entry| Reverse(entry.time));
        Ok(log)
    }

    /// Chooses commits, and spares those with a branch, tag or pin. It knows nothing of jobs.
    pub(crate) async fn plan_prune(&self, rule: PruneRule, now: Timestamp) -> Result<PrunePlan> {
        let scanned = self.scan().await?;
        let log = self.log(&scanned).await?;
        self.plan_among(scanned, rule.select(&log), now).await
    }

    /// The plan for a branch that gets a commit without a parent.
    pub(crate) async fn plan_squash(&self, branch: &str, new: &str, now: Timestamp) -> Result<PrunePlan> {
        let scanned = self.scan().await?;
        let mut log = self.log(&scanned).await?;
        // An interrupted squash has stored it already.
        log.retain(|entry| entry.commit != new);
        log.iter_mut().for_each(|entry| entry.branches.retain(|name| name != branch));
        self.plan_among(scanned, PruneRule::Unreachable.select(&log), now).await
    }

    async fn plan_among(
        &self,
        scanned: CachedRepo,
        chosen: Vec<&LoggedCommit>,
        now: Timestamp,
    ) -> Result<PrunePlan> {
        let uncommitted = self.uncommitted(&scanned, now).await?;
        let mut plan = PrunePlan { scanned, commits: BTreeSet::new(), kept: BTreeMap::new(), uncommitted };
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

    /// Returns whether there was anything to remove. The lock is that for commits.
    pub(crate) async fn remove_uncommitted(&self, _: &Locked, plan: &PrunePlan) -> Result<bool> {
        for etag in plan.uncommitted.keys() {
            self.io.remove(&self.id.blob_path(etag)).await?;
        }
        Ok(!plan.uncommitted.is_empty())
    }

    /// The blobs that failed uploads have left, with their sizes.
    async fn uncommitted(&self, scanned: &CachedRepo, now: Timestamp) -> Result<BTreeMap<String, u64>> {
        let mut found = BTreeMap::new();
        if !scanned.revisions.iter().any(|revision| revision.is_upload) {
            return Ok(found);
        }
        let mut unused = self.blobs().await?;
        for etag in scanned.revisions.iter().flat_map(|revision| &revision.files).flat_map(|file| &file.etag)
        {
            unused.remove(etag);
        }
        for etag in unused {
            if let Some(blob) = self.blob(&etag).await?
                && now.0.saturating_sub(blob.modified.0) > UNCOMMITTED_AGE
            {
                found.insert(etag, blob.size);
            }
        }
        Ok(found)
    }
}
