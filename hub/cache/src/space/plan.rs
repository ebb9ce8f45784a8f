//! Chooses what gives way, and says why the rest stays. Pure.

use super::compression::Saving;
use hfcache_base::InodeId;
use hfcache_base::meta::Timestamp;
use hfcache_layout::record::HubAnswer;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{CommitState, KeepReason};
use hfcache_layout::units;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The size and use of the disks, or of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub(super) size: u64,
    pub(super) used: u64,
}

impl Capacity {
    pub(super) const fn free(self) -> u64 {
        self.size.saturating_sub(self.used)
    }
}

/// Bytes for each of the two limits. Compression and the trash only count for the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amounts {
    pub(super) disks: u64,
    pub(super) quota: u64,
}

impl Amounts {
    pub(super) const fn both(bytes: u64) -> Self {
        Self { disks: bytes, quota: bytes }
    }

    pub(super) const fn minus(self, other: Self) -> Self {
        Self { disks: self.disks.saturating_sub(other.disks), quota: self.quota.saturating_sub(other.quota) }
    }

    pub(super) fn most(self) -> u64 {
        self.disks.max(self.quota)
    }
}

/// Why bytes are taken. If several reasons apply, the first counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpaceReason {
    /// Kept by a pin, a volume, a Warmup or a standing order.
    Pinned,
    Uploads,
    /// The settings forbid its eviction, usually because no gateway could download it again.
    Kept,
    InUse,
    /// The upstream Hub has not said whether it has it, or its removal has failed.
    Skipped,
    Evictable,
    Unfinished,
    Reserved,
    Trash,
    /// What is below `imported`, and no copy of a file in place.
    Mirror,
    /// Any other files outside of repositories.
    Other,
}

impl SpaceReason {
    pub(super) const fn of(reason: Option<KeepReason>) -> Self {
        match reason {
            Some(KeepReason::Pinned | KeepReason::Branch | KeepReason::Tag) => Self::Pinned,
            Some(KeepReason::Upload) => Self::Uploads,
            Some(KeepReason::Irreplaceable | KeepReason::Unanswered) => Self::Kept,
            Some(KeepReason::Open | KeepReason::Growing | KeepReason::RecentlyUsed) => Self::InUse,
            None => Self::Evictable,
        }
    }

    pub const fn label(self) -> &'static str {
        match self {
            Self::Pinned => "pinned",
            Self::Uploads => "uploads",
            Self::Kept => "kept",
            Self::InUse => "in use",
            Self::Skipped => "skipped",
            Self::Evictable => "evictable",
            Self::Unfinished => "unfinished",
            Self::Reserved => "reserved",
            Self::Trash => "trash",
            Self::Mirror => "mirror",
            Self::Other => "other files",
        }
    }
}

pub type BytesByReason = BTreeMap<SpaceReason, u64>;

pub(super) fn add(sums: &mut BytesByReason, reason: SpaceReason, bytes: u64) {
    if bytes > 0 {
        let sum = sums.entry(reason).or_default();
        *sum = sum.saturating_add(bytes);
    }
}

/// `20.0 GiB pinned, 1.5 GiB in use`, the largest first.
pub fn reasons_text(sums: &BytesByReason) -> String {
    let mut all: Vec<_> = sums.iter().collect();
    all.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
    all.iter()
        .map(|(reason, bytes)| format!("{} {}", units::bytes(**bytes), reason.label()))
        .collect::<Vec<_>>()
        .join(", ")
}

#[derive(Clone, Debug)]
pub(super) struct CommitInventory {
    pub(super) commit: String,
    pub(super) state: CommitState,
    pub(super) reason: SpaceReason,
    pub(super) used: Timestamp,
    /// When it becomes evictable, unless it is used again. `None` if time alone does not free it.
    pub(super) free_in: Option<Duration>,
    pub(super) answer: Option<HubAnswer>,
    /// A directory of the site may have it.
    pub(super) is_in_place: bool,
    /// Who has uploaded or imported it.
    pub(super) owner: Option<u32>,
}

impl CommitInventory {
    /// The commit stays until it gets another reason.
    pub(super) fn new(commit: String, used: Timestamp) -> Self {
        Self {
            commit,
            state: CommitState::default(),
            reason: SpaceReason::Kept,
            used,
            free_in: None,
            answer: None,
            is_in_place: false,
            owner: None,
        }
    }
}

/// An unfinished file that nobody continues.
#[derive(Clone, Debug)]
pub(super) struct Leftover {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) stored: u64,
    pub(super) modified: Timestamp,
}

#[derive(Clone, Debug)]
pub(super) struct RepoInventory {
    pub(super) id: RepoId,
    pub(super) commits: Vec<CommitInventory>,
    /// Bytes by the commits that need them, as indexes. Unfinished files belong to none.
    pub(super) shares: BTreeMap<Vec<usize>, u64>,
    /// The bytes of lists and records, which outlast an eviction.
    pub(super) names: u64,
    /// The bytes of files that root has put into snapshots, which also outlast an eviction.
    pub(super) added: u64,
    pub(super) leftovers: Vec<Leftover>,
    /// Whether it has other unfinished files than these.
    pub(super) is_downloading: bool,
    pub(super) saving: Saving,
    /// The names and bytes of its largest blobs.
    pub(super) largest: Arc<[(String, u64)]>,
    /// The part of its bytes that the mirror would keep on the disks.
    pub(super) mirrored: Saving,
    /// Whether its files were not listed, so that evicting some of its commits may free more than the shares say.
    pub(super) is_estimate: bool,
}

impl RepoInventory {
    pub(super) fn new(id: RepoId, commits: Vec<CommitInventory>, shares: BTreeMap<Vec<usize>, u64>) -> Self {
        let (leftovers, saving, largest, mirrored) = Default::default();
        let (names, added, is_downloading, is_estimate) = Default::default();
        Self {
            id,
            commits,
            shares,
            names,
            added,
            leftovers,
            is_downloading,
            saving,
            largest,
            mirrored,
            is_estimate,
        }
    }

    /// The bytes that each commit needs, also those that others need, too.
    pub(super) fn sizes(&self) -> Vec<u64> {
        let mut sizes = vec![0; self.commits.len()];
        for (users, bytes) in &self.shares {
            users.iter().for_each(|commit| sizes[*commit] += bytes);
        }
        sizes
    }

    /// What so many of its bytes take.
    pub(super) fn amounts(&self, bytes: u64) -> Amounts {
        Amounts { disks: self.saving.stored(self.mirrored.stored(bytes)), quota: bytes }
    }

    /// Each share with its reason and its owner.
    pub(super) fn parts(&self) -> impl Iterator<Item = (SpaceReason, Option<u32>, u64)> {
        let part = |commit: Option<&CommitInventory>, bytes: u64| match commit {
            Some(commit) => (commit.reason, commit.owner, bytes),
            None => (SpaceReason::Unfinished, None, bytes),
        };
        let shares = self.shares.iter().map(move |(users, bytes)| {
            part(users.iter().map(|at| &self.commits[*at]).min_by_key(|commit| commit.reason), *bytes)
        });
        let names = part(self.commits.iter().min_by_key(|commit| commit.reason), self.names);
        shares.chain([names, (SpaceReason::Kept, None, self.added)])
    }
}

/// A directory outside of `hub` whose content can be had again.
#[derive(Clone, Debug)]
pub(super) struct DirectoryInventory {
    pub(super) dir: InodeId,
    /// Its path in the mount, for people.
    pub(super) path: String,
    pub(super) bytes: u64,
    /// Whose prepared dataset or compiled kernels it has. `None` in the mirror.
    pub(super) owner: Option<u32>,
    /// How many of them are also those of blobs.
    pub(super) in_blobs: u64,
    /// How many of them its eviction does not free, before compression.
    pub(super) stays: Amounts,
    pub(super) state: CommitState,
    pub(super) kept: Option<KeepReason>,
    pub(super) reason: SpaceReason,
    pub(super) used: Timestamp,
    /// As for a commit.
    pub(super) free_in: Option<Duration>,
}

impl DirectoryInventory {
    pub(super) fn new(dir: InodeId, used: Timestamp) -> Self {
        let (path, stays, state) = Default::default();
        let (kept, reason) = (None, SpaceReason::Evictable);
        Self {
            dir,
            path,
            bytes: 0,
            owner: None,
            in_blobs: 0,
            stays,
            state,
            kept,
            reason,
            used,
            free_in: None,
        }
    }

    /// Says why it stays, if it does.
    pub(super) const fn decide(&mut self, kept: Option<KeepReason>) {
        (self.kept, self.reason, self.free_in) = (kept, SpaceReason::of(kept), None);
    }
}

/// What can make way, by its indexes in the inventory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Candidate {
    Commit(usize, usize),
    Directory(usize),
}

/// What removing the commits of a repository frees, one after the other.
struct Freeing {
    /// For each share, its bytes and how many commits that need it are left.
    shares: Vec<(u64, usize)>,
    /// For each commit, the indexes of its shares.
    needs: Vec<Vec<usize>>,
}

impl Freeing {
    fn new(repo: &RepoInventory) -> Self {
        let mut needs = vec![Vec::new(); repo.commits.len()];
        for (share, users) in repo.shares.keys().enumerate() {
            users.iter().for_each(|commit| needs[*commit].push(share));
        }
        Self { shares: repo.shares.iter().map(|(users, bytes)| (*bytes, users.len())).collect(), needs }
    }

    /// Returns the bytes that only this commit has still needed.
    fn remove(&mut self, commit: usize) -> u64 {
        self.needs[commit].iter().for_each(|share| self.shares[*share].1 -= 1);
        self.freed(commit)
    }

    /// The bytes of a commit that no commit needs any more.
    fn freed(&self, commit: usize) -> u64 {
        let shares = self.needs[commit].iter().map(|share| self.shares[*share]);
        shares.filter(|(_, left)| *left == 0).map(|(bytes, _)| bytes).sum()
    }
}

/// Everything that takes space.
#[derive(Clone, Debug, Default)]
pub(super) struct Inventory {
    pub(super) repos: Vec<RepoInventory>,
    pub(super) directories: Vec<DirectoryInventory>,
    /// The bytes of the whole mirror.
    pub(super) mirror: u64,
    /// Whether the quota leaves out the directories and the mirror.
    pub(super) is_quota_on_hub: bool,
    /// What compression saves on all files of the cluster. It is assumed for the trash, too.
    pub(super) saving: Saving,
    /// The size of the trash, as stored.
    pub(super) trash: u64,
    /// How many bytes of the trash outlast models.
    pub(super) trash_kept: u64,
}

/// How far a plan may go. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionScope {
    Routine,
    /// The whole trash, because the alternative is to refuse somebody.
    Urgent,
    /// What may be evictable after this time. Such a plan only tells whether to wait.
    Within(Duration),
}

#[derive(Clone, Debug)]
pub(super) struct Victim {
    pub(super) repo: RepoId,
    pub(super) inventory: CommitInventory,
    pub(super) frees: Amounts,
}

#[derive(Debug, Default)]
pub(super) struct EvictionPlan {
    pub(super) leftovers: Vec<(RepoId, Leftover)>,
    pub(super) trash: u64,
    /// The least recently used first.
    pub(super) victims: Vec<Victim>,
    /// In the same order, each with what it frees.
    pub(super) directories: Vec<(DirectoryInventory, Amounts)>,
    /// What is still missing afterwards.
    pub(super) unmet: Amounts,
}

impl EvictionPlan {
    pub(super) fn is_empty(&self) -> bool {
        self.leftovers.is_empty() && self.trash == 0 && self.victims.is_empty() && self.directories.is_empty()
    }

    fn take_trash(&mut self, most: u64) {
        let bytes = self.unmet.disks.min(most);
        self.trash += bytes;
        self.unmet.disks -= bytes;
    }
}

impl Inventory {
    pub(super) fn plan(&self, wanted: Amounts, reach: EvictionScope) -> EvictionPlan {
        let mut plan = EvictionPlan { unmet: wanted, ..EvictionPlan::default() };
        let mut leftovers: Vec<_> =
            self.repos.iter().flat_map(|repo| repo.leftovers.iter().map(move |file| (repo, file))).collect();
        leftovers.sort_by_key(|(_, file)| file.modified);
        for (repo, file) in leftovers {
            if plan.unmet.most() > 0 {
                plan.unmet = plan.unmet.minus(Amounts { disks: file.stored, quota: file.bytes });
                plan.leftovers.push((repo.id.clone(), file.clone()));
            }
        }
        plan.take_trash(self.trash.saturating_sub(self.trash_kept));
        self.choose(&mut plan, reach);
        if reach >= EvictionScope::Urgent {
            plan.take_trash(self.trash - plan.trash);
        }
        plan
    }

    /// What the bytes of a directory take, apart from those that would stay without it.
    pub(super) fn amounts_of(&self, directory: &DirectoryInventory) -> Amounts {
        let Amounts { disks, quota } = Amounts::both(directory.bytes).minus(directory.stays);
        Amounts { disks: self.saving.stored(disks), quota: if self.is_quota_on_hub { 0 } else { quota } }
    }

    /// Adds commits and directories to a plan, in one order by their last use.
    fn choose(&self, plan: &mut EvictionPlan, reach: EvictionScope) {
        let may_go = |reason: SpaceReason, free_in: Option<Duration>| {
            reason == SpaceReason::Evictable
                || free_in.is_some_and(|wait| EvictionScope::Within(wait) <= reach)
        };
        let mut candidates = Vec::new();
        for (repo, inventory) in self.repos.iter().enumerate() {
            for (at, commit) in inventory.commits.iter().enumerate() {
                if may_go(commit.reason, commit.free_in) {
                    candidates.push((commit.used, Candidate::Commit(repo, at)));
                }
            }
        }
        for (at, directory) in self.directories.iter().enumerate() {
            if directory.bytes > 0 && may_go(directory.reason, directory.free_in) {
                candidates.push((directory.used, Candidate::Directory(at)));
            }
        }
        candidates.sort_unstable();
        let mut freeing: BTreeMap<usize, Freeing> = BTreeMap::new();
        let mut chosen = Vec::new();
        for (_, candidate) in candidates {
            match candidate {
                _ if plan.unmet.most() == 0 => break,
                Candidate::Commit(repo, at) => {
                    let inventory = &self.repos[repo];
                    let bytes = freeing.entry(repo).or_insert_with(|| Freeing::new(inventory)).remove(at);
                    plan.unmet = plan.unmet.minus(inventory.amounts(bytes));
                    chosen.push((repo, at, bytes));
                }
                Candidate::Directory(_) if self.is_quota_on_hub && plan.unmet.disks == 0 => {}
                Candidate::Directory(at) => {
                    let frees = self.amounts_of(&self.directories[at]);
                    plan.unmet = plan.unmet.minus(frees);
                    plan.directories.push((self.directories[at].clone(), frees));
                }
            }
        }
        // What shares all of its content with commits that stay was chosen in vain.
        chosen.retain(|(repo, at, _)| freeing[repo].freed(*at) > 0);
        let victim = |(repo, at, bytes): (usize, usize, u64)| {
            let repo = &self.repos[repo];
            Victim { repo: repo.id.clone(), inventory: repo.commits[at].clone(), frees: repo.amounts(bytes) }
        };
        plan.victims = chosen.into_iter().map(victim).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::SpaceReason::{Evictable, InUse, Pinned};
    use super::*;
    use hfcache_layout::repo_id::RepoKind;

    /// Commits are named after the time of their last use.
    fn repo(commits: &[(i64, SpaceReason)], shares: &[(&[usize], u64)]) -> RepoInventory {
        let inventory = |(used, reason): &(i64, SpaceReason)| CommitInventory {
            reason: *reason,
            free_in: (*reason == InUse).then_some(Duration::from_secs(5)),
            ..CommitInventory::new(used.to_string(), Timestamp(*used))
        };
        RepoInventory::new(
            RepoId::new(RepoKind::Model, "a").unwrap(),
            commits.iter().map(inventory).collect(),
            shares.iter().map(|(users, bytes)| (users.to_vec(), *bytes)).collect(),
        )
    }

    fn commits(plan: &EvictionPlan) -> String {
        plan.victims.iter().map(|victim| victim.inventory.commit.as_str()).collect()
    }

    #[test]
    fn just_enough_goes_and_shared_content_counts_once() {
        let repos = vec![
            repo(&[(1, Evictable), (9, Pinned)], &[(&[0, 1], 500)]),
            repo(&[(2, Evictable), (4, Evictable)], &[(&[0, 1], 100), (&[1], 5)]),
            repo(&[(3, Evictable), (8, InUse)], &[(&[0], 10), (&[1], 50)]),
        ];
        let inventory = Inventory { repos, ..Inventory::default() };
        let plan = |bytes, reach| inventory.plan(Amounts::both(bytes), reach);
        assert_eq!(commits(&plan(10, EvictionScope::Urgent)), "3");
        assert_eq!(commits(&plan(11, EvictionScope::Urgent)), "234");
        assert_eq!(plan(165, EvictionScope::Urgent).unmet.most(), 50);
        assert_eq!(plan(165, EvictionScope::Within(Duration::from_secs(4))).unmet.most(), 50);
        assert_eq!(plan(165, EvictionScope::Within(Duration::from_secs(5))).unmet.most(), 0);
    }

    #[test]
    fn directories_and_commits_go_in_one_order() {
        let directory = |used: i64, bytes| DirectoryInventory {
            bytes,
            ..DirectoryInventory::new(InodeId(used.unsigned_abs()), Timestamp(used))
        };
        let mut inventory = Inventory {
            repos: vec![repo(&[(2, Evictable), (4, Evictable)], &[(&[0], 10), (&[1], 10)])],
            directories: vec![directory(3, 10), directory(1, 10)],
            ..Inventory::default()
        };
        let outcome = |inventory: &Inventory, disks, quota| {
            let plan = inventory.plan(Amounts { disks, quota }, EvictionScope::Urgent);
            let dirs: String = plan.directories.iter().map(|(it, _)| it.dir.0.to_string()).collect();
            format!("{dirs} {} {}", commits(&plan), plan.unmet.most())
        };
        assert_eq!(outcome(&inventory, 10, 0), "1  0");
        assert_eq!(outcome(&inventory, 0, 21), "13 2 0");
        inventory.is_quota_on_hub = true;
        assert_eq!(outcome(&inventory, 0, 21), " 24 1");
        inventory.repos[0].mirrored = Saving { saved: 20, of: 20 };
        assert_eq!(outcome(&inventory, 40, 0), "13 24 20", "shared bytes are only freed once");
    }

    #[test]
    fn leftovers_go_first_and_the_last_of_the_trash_only_instead_of_a_refusal() {
        let mut item = repo(&[(1, Evictable)], &[(&[0], 100)]);
        item.leftovers.push(Leftover { name: "x".into(), bytes: 10, stored: 10, modified: Timestamp(5) });
        let inventory = Inventory { repos: vec![item], trash: 50, trash_kept: 20, ..Inventory::default() };
        let outcome = |disks, quota, reach| {
            let plan = inventory.plan(Amounts { disks, quota }, reach);
            (plan.leftovers.len(), plan.trash, plan.victims.len(), plan.unmet.most())
        };
        assert_eq!(outcome(10, 0, EvictionScope::Urgent), (1, 0, 0, 0));
        assert_eq!(outcome(40, 0, EvictionScope::Urgent), (1, 30, 0, 0));
        assert_eq!(outcome(150, 0, EvictionScope::Routine), (1, 30, 1, 10));
        assert_eq!(outcome(150, 0, EvictionScope::Urgent), (1, 40, 1, 0));
        assert_eq!(
            outcome(0, 150, EvictionScope::Urgent),
            (1, 0, 1, 40),
            "the trash does not count for a quota"
        );
    }
}
