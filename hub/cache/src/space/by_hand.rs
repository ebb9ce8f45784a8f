//! Plans `hfcache evict`, from the inventory of a node or from the scan of a directory without one.

use super::CacheSpace;
use super::directories::Confirmed;
use super::inventory::{Effort, largest_blobs};
use super::plan::{
    Amounts, CommitInventory, DirectoryInventory, EvictionPlan, EvictionScope, Inventory, RepoInventory,
    SpaceReason,
};
use crate::cache::scan::{CachedRepo, CachedRevision, Unfinished};
use crate::threads::run_on;
use futures::future::BoxFuture;
use hfcache_base::access::User;
use hfcache_base::meta::Timestamp;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::managed::Evictable;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, Replacement, keep_reason};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A download that nobody holds a lock for, but that grew less than this ago, may still be running.
const DOWNLOAD: Duration = Duration::from_secs(3_600);

/// For a directory that no node manages.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionVerdict {
    Remove,
    Keep(KeepReason),
    /// Other revisions that are kept need all of its content.
    FreesNothing,
    /// Enough space is free without it.
    NotNeeded,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Decision {
    pub repo: RepoId,
    pub commit: String,
    pub refs: Vec<String>,
    pub size: u64,
    pub accessed: Option<Timestamp>,
    pub verdict: EvictionVerdict,
    /// What its removal adds to those before it.
    pub frees: u64,
}

/// Like a [`Decision`], for a directory outside of `hub`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectoryDecision {
    pub dir: InodeId,
    /// Its path in the mount.
    pub path: String,
    pub size: u64,
    pub accessed: Timestamp,
    pub verdict: EvictionVerdict,
    /// Leaves out the bytes that a revision has, too.
    pub frees: u64,
}

/// Zero for a time in the future.
fn age(now: Timestamp, then: Timestamp) -> Duration {
    Duration::from_nanos(now.0.saturating_sub(then.0).max(0).unsigned_abs())
}

fn wanted(free: Option<u64>) -> Amounts {
    Amounts { disks: 0, quota: free.unwrap_or(u64::MAX) }
}

impl Inventory {
    /// Decides about each commit, the least recently used first. The caller adds branches and tags.
    fn decisions(&self, rules: KeepRules, free: Option<u64>) -> Vec<Decision> {
        let EvictionPlan { victims, directories, .. } = self.plan(wanted(free), EvictionScope::Routine);
        let frees: BTreeMap<_, _> = victims
            .iter()
            .map(|victim| ((&victim.repo, &victim.inventory.commit), victim.frees.quota))
            .collect();
        let mut all: Vec<_> = (self.repos.iter())
            .flat_map(|repo| repo.commits.iter().zip(repo.sizes()).map(move |commit| (&repo.id, commit)))
            .collect();
        all.sort_by_key(|(_, (commit, _))| commit.used);
        let mut freed: u64 = directories.iter().map(|(_, frees)| frees.quota).sum();
        let decide = |(repo, (commit, size)): (&RepoId, (&CommitInventory, u64))| {
            let frees = frees.get(&(repo, &commit.commit)).copied();
            let verdict = match (keep_reason(&commit.state, rules), commit.reason) {
                (Some(reason), _) => EvictionVerdict::Keep(reason),
                (None, SpaceReason::Kept) => EvictionVerdict::Keep(KeepReason::Irreplaceable),
                (None, SpaceReason::Skipped) => EvictionVerdict::Keep(KeepReason::Unanswered),
                _ if frees.is_some() => EvictionVerdict::Remove,
                _ if freed >= wanted(free).quota => EvictionVerdict::NotNeeded,
                _ => EvictionVerdict::FreesNothing,
            };
            freed += frees.unwrap_or(0);
            Decision {
                repo: repo.clone(),
                commit: commit.commit.clone(),
                refs: Vec::new(),
                size,
                accessed: commit.state.idle.map(|_| commit.used),
                verdict,
                frees: frees.unwrap_or(0),
            }
        };
        all.into_iter().map(decide).collect()
    }

    /// Decides about each directory, the least recently used first.
    fn directory_decisions(&self, free: Option<u64>) -> Vec<DirectoryDecision> {
        let chosen = self.plan(wanted(free), EvictionScope::Routine).directories;
        let chosen: BTreeMap<_, _> = chosen.into_iter().map(|(it, frees)| (it.dir, frees.quota)).collect();
        let decide = |it: &DirectoryInventory| DirectoryDecision {
            dir: it.dir,
            path: it.path.clone(),
            size: it.bytes,
            accessed: it.used,
            verdict: match it.kept {
                Some(reason) => EvictionVerdict::Keep(reason),
                None if chosen.contains_key(&it.dir) => EvictionVerdict::Remove,
                None => EvictionVerdict::NotNeeded,
            },
            frees: chosen.get(&it.dir).copied().unwrap_or(0),
        };
        let mut all: Vec<_> = self.directories.iter().filter(|it| it.bytes > 0).map(decide).collect();
        all.sort_by_key(|decision| decision.accessed);
        all
    }
}

impl CacheSpace {
    /// Plans for the repositories that a user may read, and for root also for the directories. `open` are the
    /// directories of the repositories that programs use.
    pub fn plan_eviction(
        self: &Arc<Self>,
        user: User,
        rules: KeepRules,
        free: Option<u64>,
        open: BTreeSet<InodeId>,
    ) -> BoxFuture<'_, Result<(Vec<Decision>, Vec<DirectoryDecision>)>> {
        let me = Arc::clone(self);
        Box::pin(run_on(self.files.runtime(), async move {
            let mut inventory = me.inventory_by_hand(&user, rules, &open).await?;
            me.await_sources(&inventory.plan(wanted(free), EvictionScope::Routine)).await;
            if let KeepRules::Evict { scope: scope @ Evictable::Downloads, .. } = rules {
                me.approve(scope, &mut inventory, wanted(free), EvictionScope::Routine).await;
            } else {
                let mut confirmed = Confirmed::default();
                loop {
                    let plan = inventory.plan(wanted(free), EvictionScope::Routine);
                    if !me.confirm_directories(&mut inventory, &plan, rules, &mut confirmed).await {
                        break;
                    }
                }
            }
            let mut refs: BTreeMap<(RepoId, String), Vec<String>> = BTreeMap::new();
            for repo in &inventory.repos {
                for (name, commit) in me.store.repo(&repo.id).refs().await? {
                    refs.entry((repo.id.clone(), commit)).or_default().push(name);
                }
            }
            let mut decisions = inventory.decisions(rules, free);
            for decision in &mut decisions {
                decision.refs =
                    refs.remove(&(decision.repo.clone(), decision.commit.clone())).unwrap_or_default();
            }
            Ok((decisions, inventory.directory_decisions(free)))
        }))
    }

    /// Evicts a directory, unless something speaks against that by now. Returns the decision as it has turned out.
    pub fn evict_directory(
        self: &Arc<Self>,
        planned: DirectoryDecision,
        rules: KeepRules,
    ) -> BoxFuture<'_, Result<DirectoryDecision>> {
        let me = Arc::clone(self);
        Box::pin(run_on(self.files.runtime(), async move {
            me.await_directory(planned.dir).await;
            let dropped = match me.droppable(planned.dir, rules).await {
                Ok(what) => me.drop_directory((planned.dir, &planned.path), &what, rules, None).await?,
                Err(reason) => Err(reason),
            };
            Ok(match dropped {
                Ok(bytes) => DirectoryDecision { frees: planned.frees.min(bytes), ..planned },
                Err(reason) => {
                    DirectoryDecision { verdict: EvictionVerdict::Keep(reason), frees: 0, ..planned }
                }
            })
        }))
    }

    /// About how many bytes of a repository the mirror has too, apart from those in the directories that are `going`.
    pub async fn kept_by_mirror(&self, id: &RepoId, going: &BTreeSet<InodeId>) -> Result<u64> {
        let mirror = self.store.mirror();
        let repo = if self.has_mirror().await? { self.store.existing(id).await? } else { None };
        let Some(repo) = repo else { return Ok(0) };
        let places = mirror.places_of_hashes(&largest_blobs(&repo.blob_attrs().await?)).await?;
        Ok(places.into_iter().filter(|(dir, _)| !going.contains(dir)).map(|(_, bytes)| bytes).sum())
    }

    /// Has only commits and directories, and none of the doubts that make the cluster's own eviction wait.
    async fn inventory_by_hand(
        &self,
        user: &User,
        rules: KeepRules,
        open: &BTreeSet<InodeId>,
    ) -> Result<Inventory> {
        let settings = self.store.policy().await?.settings().ok_or(Kind::Invalid)?;
        self.meta.recorded().await?;
        let ledger = self.ledger.read().await?;
        let (context, _) = self.scanner.begin_inventory(&settings, &ledger, Effort::Full).await?;
        let dirs = self.store.as_user(Some(user)).repos(None).await?;
        let open: BTreeSet<_> =
            dirs.iter().filter(|(_, dir)| open.contains(&dir.ino)).map(|(id, _)| id).collect();
        let Inventory { mut repos, mut directories, .. } = self.scanner.inventory_of(&dirs, &context).await?;
        // Their paths may be private.
        if user.uid != 0 {
            directories.clear();
        }
        for directory in &mut directories {
            directory.state.idle = Some(self.store.age(directory.used));
            directory.stays.quota = directory.in_blobs;
            directory.decide(keep_reason(&directory.state, rules));
        }
        for repo in &mut repos {
            repo.leftovers.clear();
            for commit in &mut repo.commits {
                commit.state = CommitState {
                    is_open: open.contains(&repo.id),
                    is_growing: commit.state.is_growing || repo.is_downloading,
                    idle: Some(self.store.age(commit.used)),
                    // The Hub is asked again about each commit whose turn comes.
                    replacement: Replacement::Downloadable,
                    ..commit.state
                };
                commit.reason = SpaceReason::of(keep_reason(&commit.state, rules));
            }
        }
        Ok(Inventory { repos, directories, ..Inventory::default() })
    }
}

/// Plans for a directory that no node manages. `open` are the repositories that programs use.
pub fn plan_eviction(repos: &[CachedRepo], rules: &EvictionRules, open: &[RepoId]) -> Vec<Decision> {
    let scope = if rules.uploads { Evictable::All } else { Evictable::Imports };
    let keep_rules = KeepRules::Evict { scope, unused_for: rules.unused_for };
    let is_running = |file: &Unfinished| file.locked || age(rules.now, file.modified) < DOWNLOAD;
    let of_repo = |repo: &CachedRepo| {
        let of_revision = |revision: &CachedRevision| {
            let state = CommitState {
                is_pinned: repo.pins.keep(&revision.commit),
                is_upload: revision.is_upload,
                is_open: open.contains(&repo.id),
                is_growing: repo.downloads.iter().any(is_running),
                idle: revision.accessed().map(|used| age(rules.now, used)),
                ..CommitState::default()
            };
            let reason = SpaceReason::of(keep_reason(&state, keep_rules));
            let used = revision.accessed().unwrap_or_default();
            CommitInventory { state, reason, ..CommitInventory::new(revision.commit.clone(), used) }
        };
        RepoInventory::new(repo.id.clone(), repo.revisions.iter().map(of_revision).collect(), repo.shares())
    };
    let inventory = Inventory { repos: repos.iter().map(of_repo).collect(), ..Inventory::default() };
    let revisions: BTreeMap<_, _> = (repos.iter())
        .flat_map(|repo| repo.revisions.iter().map(|revision| ((&repo.id, &revision.commit), revision)))
        .collect();
    let complete = |decision: Decision| {
        let revision = revisions[&(&decision.repo, &decision.commit)];
        // Unlike the inventory, this size includes content that stays anyway.
        let (refs, size) = (revision.refs.clone(), revision.size());
        Decision { refs, size, ..decision }
    };
    inventory.decisions(keep_rules, rules.free).into_iter().map(complete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::scan::CachedFile;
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
        plan_eviction(repos, &rules, &[]).into_iter().map(|d| (d.commit, d.verdict)).collect()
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
        assert_eq!(plan_eviction(&repos, &rules, &[])[0].verdict, EvictionVerdict::Remove);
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
