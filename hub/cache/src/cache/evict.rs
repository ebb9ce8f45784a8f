//! Plans `hfcache evict`, which also works on a directory without a node. Pure.

use super::scan::{CachedRepo, CachedRevision, Unfinished};
use hfcache_base::meta::Timestamp;
use hfcache_layout::managed::Evictable;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, keep_reason};
use std::collections::BTreeMap;
use std::time::Duration;

/// A download that nobody holds a lock for, but that grew less than this ago, may still be running.
const DOWNLOAD: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug)]
pub struct EvictionRules {
    pub now: Timestamp,
    /// Stop as soon as this much space is free; `None` removes everything that may be removed.
    pub free: Option<u64>,
    /// Keep what was used in this time.
    pub unused_for: Duration,
    /// Also remove uploads.
    pub uploads: bool,
}

/// Why a revision is removed or kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionVerdict {
    Remove,
    Keep(KeepReason),
    /// Other revisions that are kept need all of its content.
    FreesNothing,
    /// Enough space is free without it.
    NotNeeded,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub repo: RepoId,
    pub commit: String,
    pub refs: Vec<String>,
    pub size: u64,
    pub accessed: Option<Timestamp>,
    pub is_download: bool,
    pub verdict: EvictionVerdict,
}

/// Zero for a time in the future.
fn age(now: Timestamp, then: Timestamp) -> Duration {
    Duration::from_nanos(now.0.saturating_sub(then.0).max(0).unsigned_abs())
}

/// How many revisions use each content that is left, with its size.
struct Users(BTreeMap<(u64, u64), (u64, u64)>);

impl Users {
    /// Returns how much space is free without this revision.
    fn remove(&mut self, revision: &CachedRevision) -> u64 {
        let mut freed = 0;
        for inode in revision.inodes() {
            if let Some((users, size)) = self.0.get_mut(&inode) {
                *users -= 1;
                freed += if *users == 0 { *size } else { 0 };
            }
        }
        freed
    }

    fn add(&mut self, revision: &CachedRevision) {
        for inode in revision.inodes() {
            if let Some((users, _)) = self.0.get_mut(&inode) {
                *users += 1;
            }
        }
    }

    fn needs(&self, revision: &CachedRevision) -> bool {
        revision.inodes().iter().any(|inode| self.0.get(inode).is_some_and(|(users, _)| *users == 0))
    }
}

/// Decides about each revision, the least recently used first. `open` are the repositories that programs use, and
/// `kept` the commits for which the node of a managed cache knows a reason to stay.
pub fn plan_eviction(
    repos: &[CachedRepo],
    rules: &EvictionRules,
    open: &[RepoId],
    kept: &BTreeMap<(RepoId, String), KeepReason>,
) -> Vec<Decision> {
    let mut all: Vec<(&CachedRepo, &CachedRevision)> =
        repos.iter().flat_map(|repo| repo.revisions.iter().map(move |revision| (repo, revision))).collect();
    all.sort_by_key(|(repo, revision)| (revision.accessed(), &repo.id, &revision.commit));
    let mut users = Users(BTreeMap::new());
    for (repo, revision) in &all {
        for file in &revision.files {
            // Content that stays anyway always has one more user.
            users.0.insert(file.inode, (u64::from(!repo.owns(file)), file.size));
        }
    }
    all.iter().for_each(|(_, revision)| users.add(revision));

    let scope = if rules.uploads { Evictable::All } else { Evictable::Imports };
    let keep_rules = KeepRules::Evict { scope, unused_for: rules.unused_for };
    let mut freed = 0;
    let mut verdicts: Vec<EvictionVerdict> = Vec::new();
    for (repo, revision) in &all {
        let is_running = |file: &Unfinished| file.locked || age(rules.now, file.modified) < DOWNLOAD;
        let state = CommitState {
            is_pinned: repo.pins.keep(&revision.commit),
            is_upload: revision.is_upload,
            is_open: open.contains(&repo.id),
            is_growing: repo.downloads.iter().any(is_running),
            idle: revision.accessed().map(|used| age(rules.now, used)),
            ..CommitState::default()
        };
        let by_node = kept.get(&(repo.id.clone(), revision.commit.clone())).copied();
        verdicts.push(if let Some(reason) = keep_reason(&state, keep_rules).or(by_node) {
            EvictionVerdict::Keep(reason)
        } else if rules.free.is_some_and(|wanted| freed >= wanted) {
            EvictionVerdict::NotNeeded
        } else {
            freed += users.remove(revision);
            EvictionVerdict::Remove
        });
    }
    // What shares all of its content with revisions that are kept was chosen in vain.
    for ((_, revision), verdict) in all.iter().zip(&mut verdicts) {
        if *verdict == EvictionVerdict::Remove && !users.needs(revision) {
            users.add(revision);
            *verdict = EvictionVerdict::FreesNothing;
        }
    }
    let decision =
        |((repo, revision), verdict): (&(&CachedRepo, &CachedRevision), EvictionVerdict)| Decision {
            repo: repo.id.clone(),
            commit: revision.commit.clone(),
            refs: revision.refs.clone(),
            size: revision.size(),
            accessed: revision.accessed(),
            is_download: revision.is_download(),
            verdict,
        };
    all.iter().zip(verdicts).map(decision).collect()
}

#[cfg(test)]
mod tests {
    use super::super::scan::CachedFile;
    use super::*;
    use hfcache_layout::pins::{Pin, Pinned as What};
    use hfcache_layout::repo_id::RepoKind;

    const DAY: i64 = 86_400_000_000_000;
    const NOW: Timestamp = Timestamp(1_000 * DAY);

    /// A revision that was used some days ago, with files by inode and size.
    fn revision(commit: &str, days: i64, files: &[(u64, u64)]) -> CachedRevision {
        let file = |(inode, size): &(u64, u64)| CachedFile {
            path: inode.to_string(),
            size: *size,
            etag: None,
            content: inode.to_string().into(),
            inode: (1, *inode),
            accessed: Timestamp(NOW.0 - days * DAY),
        };
        CachedRevision {
            commit: commit.into(),
            files: files.iter().map(file).collect(),
            ..CachedRevision::default()
        }
    }

    fn repo(name: &str, mut revisions: Vec<CachedRevision>) -> CachedRepo {
        let id = RepoId::new(RepoKind::Model, name).unwrap();
        for file in revisions.iter_mut().flat_map(|revision| &mut revision.files) {
            file.content = id.blob_path(&file.path).into();
        }
        CachedRepo { id, revisions, pins: Default::default(), downloads: Vec::new() }
    }

    fn pin(repo: &mut CachedRepo, commit: Option<&str>) {
        let commit = commit.map(str::to_owned);
        repo.pins.0.push((
            Pin { what: commit.clone().map_or(What::All, What::Commit), owner: None, pod: None, until: None },
            commit,
        ));
    }

    fn plan(repos: &[CachedRepo], free: Option<u64>) -> Vec<(String, EvictionVerdict)> {
        let rules =
            EvictionRules { now: NOW, free, unused_for: Duration::from_secs(2 * 86_400), uploads: false };
        plan_eviction(repos, &rules, &[], &BTreeMap::new())
            .into_iter()
            .map(|d| (d.commit, d.verdict))
            .collect()
    }

    fn expected(all: &[(&str, EvictionVerdict)]) -> Vec<(String, EvictionVerdict)> {
        all.iter().map(|(commit, verdict)| ((*commit).to_owned(), *verdict)).collect()
    }

    #[test]
    fn the_least_recently_used_go_first_until_there_is_enough_space() {
        let repos = [
            repo("a", vec![revision("a1", 10, &[(1, 100)]), revision("a2", 30, &[(2, 50)])]),
            repo("b", vec![revision("b1", 20, &[(3, 100)]), revision("b2", 1, &[(4, 100)])]),
        ];
        use EvictionVerdict::{Keep, NotNeeded, Remove};
        let wanted =
            [("a2", Remove), ("b1", Remove), ("a1", NotNeeded), ("b2", Keep(KeepReason::RecentlyUsed))];
        assert_eq!(plan(&repos, Some(51)), expected(&wanted));
        let wanted = [("a2", Remove), ("b1", Remove), ("a1", Remove), ("b2", Keep(KeepReason::RecentlyUsed))];
        assert_eq!(plan(&repos, None), expected(&wanted));
    }

    #[test]
    fn pinned_revisions_and_running_downloads_are_kept() {
        let mut repos = [
            repo("a", vec![revision("a1", 10, &[(1, 1)]), revision("a2", 9, &[(2, 1)])]),
            repo("b", vec![revision("b1", 8, &[(3, 1)])]),
            repo("c", vec![revision("c1", 7, &[(4, 1)])]),
            repo("d", vec![revision("d1", 6, &[(5, 1)])]),
        ];
        pin(&mut repos[0], Some("a1"));
        pin(&mut repos[1], None);
        let old = Timestamp(NOW.0 - DAY);
        repos[2].downloads = vec![Unfinished { size: 1, modified: old, locked: true }];
        repos[3].downloads = vec![Unfinished { size: 1, modified: old, locked: false }];
        use EvictionVerdict::{Keep, Remove};
        let wanted = [
            ("a1", Keep(KeepReason::Pinned)),
            ("a2", Remove),
            ("b1", Keep(KeepReason::Pinned)),
            ("c1", Keep(KeepReason::Growing)),
            ("d1", Remove),
        ];
        assert_eq!(plan(&repos, None), expected(&wanted));
        repos[3].downloads[0].modified = NOW;
        assert_eq!(plan(&repos, None)[4].1, Keep(KeepReason::Growing));
    }

    #[test]
    fn uploads_are_kept_unless_they_are_asked_for() {
        let repos = [repo("a", vec![CachedRevision { is_upload: true, ..revision("a1", 40, &[(1, 9)]) }])];
        assert_eq!(plan(&repos, None)[0].1, EvictionVerdict::Keep(KeepReason::Upload));
        let rules = EvictionRules { now: NOW, free: None, unused_for: Duration::ZERO, uploads: true };
        assert_eq!(plan_eviction(&repos, &rules, &[], &BTreeMap::new())[0].verdict, EvictionVerdict::Remove);
    }

    #[test]
    fn shared_content_is_free_when_nobody_uses_it() {
        use EvictionVerdict::{FreesNothing, Keep, NotNeeded, Remove};
        // 1 is the large file of both; each has one of its own, except a1.
        let mut repos = [
            repo("a", vec![revision("a1", 30, &[(1, 100)]), revision("a2", 20, &[(1, 100), (2, 5)])]),
            repo("b", vec![revision("b1", 10, &[(3, 7)])]),
        ];
        assert_eq!(plan(&repos, Some(100)), expected(&[("a1", Remove), ("a2", Remove), ("b1", NotNeeded)]));
        pin(&mut repos[0], Some("a2"));
        assert_eq!(
            plan(&repos, Some(5)),
            expected(&[("a1", FreesNothing), ("a2", Keep(KeepReason::Pinned)), ("b1", Remove)])
        );

        // In the store of clients that use Xet.
        repos[1].revisions[0].files[0].content = "/cache/blobs/12/1234".into();
        assert_eq!(plan(&repos, None)[2].1, FreesNothing);
    }
}
