//! Keeps the mirror of the tree that root imports, and compares the two in the end.

use crate::commands::cache::managed::changes::ManagedCache;
use crate::commands::prelude::*;
use hfcache_base::meta::FileKind;
use hfcache_cache::{FoundRepo, MirrorNode, MirrorSync, SiteTree, list_mirror};
use hfcache_fuse::kernel::mountinfo;
use hfcache_layout::mirror::plan::{MirrorListing, MirrorOriginal, MirrorPlan, MirrorPlanner, below};
use hfcache_layout::mirror::{MirrorName, MirrorRepoState, decode, encode, in_mount, way_to};
use hfcache_layout::{ReaderList, RepoId, git_oid};
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::cache::mirror::{CheckMirror, GetRepoStates};
use indicatif::ProgressBar;
use rustix::fs::{Mode, OFlags};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Most repositories in one question.
const QUESTION_MAX: usize = 2_000;
/// How often an import takes in what has changed while it ran.
const ROUNDS: usize = 2;
/// Names the staging directory that all imports share. It is no path of a tree.
const SHARED: &str = "shared";
const CHANGED: &str = "it has changed during the import; repeat that";

/// What an import has done to the mirror, or would do.
pub(super) struct Mirrored {
    pub(super) path: PathBuf,
    pub(super) files: u64,
    pub(super) changed: u64,
    pub(super) removed: u64,
    /// The files that stay although the source has lost them.
    pub(super) left: u64,
    /// How many git histories it has. No repository gets those.
    pub(super) histories: u64,
    /// The paths of the source at which the mirror differs, with the reasons.
    pub(super) differences: BTreeMap<PathBuf, String>,
}

pub(super) struct Mirroring<'a> {
    node: &'a ManagedCache,
    tree: SiteTree,
    listing: MirrorListing,
    is_in_place: bool,
    /// The options of the command, as far as they decide about names.
    options: String,
    states: HashMap<RepoId, MirrorRepoState>,
    /// The names that this import has given, each with whether a later one can rely on that.
    named: BTreeMap<String, (MirrorName, bool)>,
    /// The directories whose names are still right.
    unchanged: HashSet<String>,
}

/// Whether an entry below a directory is a link that may lead out of it.
fn may_leave(dir: &str, path: &str, entry: &MirrorOriginal) -> bool {
    let target = &entry.shape.target;
    target.starts_with('/') || target.matches("..").count() >= path[dir.len()..].matches('/').count()
}

/// Reads the tree while the node lists its mirror.
fn survey(node: &ManagedCache, top: &Path) -> Result<(SiteTree, MirrorListing)> {
    let points: Vec<PathBuf> = mountinfo::mounts()?.into_iter().map(|mount| mount.point).collect();
    let mut listing = Ok(MirrorListing::new());
    let tree = std::thread::scope(|scope| {
        scope.spawn(|| listing = list_mirror(node, encode(top).trim_end_matches('/')));
        SiteTree::scan(top, node.mount(), &points)
    });
    Ok((tree?, listing.context("list the mirror")?))
}

impl<'a> Mirroring<'a> {
    /// `None` for a user who is neither root nor runs the node.
    pub(super) fn begin(
        node: &'a ManagedCache,
        top: &Path,
        is_in_place: bool,
        options: String,
    ) -> Result<Option<Self>> {
        match node.client.ask_json(CheckMirror {}, |_| ()) {
            Err(RequestError::Refused(error)) if error.kind == "NotPermitted" => return Ok(None),
            checked => checked?,
        };
        let (tree, listing) = survey(node, top)?;
        let (states, named, unchanged) = Default::default();
        let mut mirroring = Self { node, tree, listing, is_in_place, options, states, named, unchanged };
        let names = mirroring.listing.values().filter_map(|entry| entry.note.as_ref()?.name.as_ref());
        mirroring.learn_states(names.map(|name| name.repo.clone()).collect())?;
        Ok(Some(mirroring))
    }

    fn learn_states(&mut self, repos: Vec<RepoId>) -> Result<()> {
        for repos in repos.chunks(QUESTION_MAX) {
            let states = self
                .node
                .client
                .ask(GetRepoStates { repos: repos.to_vec(), with_bytes: !self.is_in_place })?;
            self.states
                .extend(repos.iter().cloned().zip(states).filter_map(|(id, state)| Some((id, state?))));
        }
        Ok(())
    }

    /// Stands for all that decides what an import of a directory does to a repository. `None` if that includes files
    /// elsewhere, or if anything is unknown. Another program may compute another one, which only costs time.
    fn fingerprint(&self, dir: &str, repo: &RepoId) -> Option<String> {
        let entries = &self.tree.source.entries;
        let mut hasher = DefaultHasher::new();
        (&self.options, &self.states.get(repo)?.state).hash(&mut hasher);
        for above in way_to(dir) {
            entries
                .get(above)
                .filter(|above| above.shape.kind == FileKind::Directory)?
                .rights
                .hash(&mut hasher);
        }
        for (path, entry) in below(entries, dir) {
            if may_leave(dir, path, entry) {
                return None;
            }
            (path, entry).hash(&mut hasher);
        }
        Some(git_oid(&hasher.finish().to_le_bytes()))
    }

    fn earlier_name(&self, dir: &str) -> Option<&MirrorName> {
        self.listing.get(dir)?.note.as_ref().filter(|note| note.source == dir)?.name.as_ref()
    }

    /// The repository of a directory with its readers, if neither has changed since the last import.
    pub(super) fn keep_name(&mut self, dir: &Path) -> Option<(MirrorName, Option<ReaderList>)> {
        let dir = encode(dir);
        let name = self.earlier_name(&dir)?.clone();
        if self.fingerprint(&dir, &name.repo)? != name.fingerprint {
            return None;
        }
        self.unchanged.insert(dir);
        let readers = self.states[&name.repo].readers.clone();
        Some((name, readers))
    }

    /// Takes over the hashes of a folder, so that its files need not be read again.
    pub(super) fn note_hashes(&mut self, found: &FoundRepo) {
        // The names of a cache's blobs are only claims.
        if found.is_folder() {
            let contents =
                found.commits.iter().flat_map(|commit| &commit.files).flat_map(|(_, content)| content);
            let hashes = contents.filter_map(|file| Some((file.inode, (file.stamp, file.etag.clone()?))));
            self.tree.hashes.extend(hashes);
        }
    }

    pub(super) fn note_name(&mut self, dir: &Path, name: MirrorName, is_final: bool) {
        let dir = encode(dir);
        let former = self.earlier_name(&dir).map(|earlier| earlier.former.clone()).unwrap_or_default();
        self.named.insert(dir, (MirrorName { former, ..name }, is_final));
    }

    /// Whether an earlier import has given a directory a name.
    pub(super) fn had_name(&self, dir: &Path) -> bool {
        self.earlier_name(&encode(dir)).is_some()
    }

    /// Whether a directory is new, and another one, which had a name, has left the source.
    pub(super) fn has_replaced(&self, dir: &Path, old: &Path) -> bool {
        !self.had_name(dir) && self.had_name(old) && matches!(old.try_exists(), Ok(false))
    }

    fn names(&mut self) -> Result<BTreeMap<String, MirrorName>> {
        // The others may no longer be their commits. A withdrawal of their names still closes them.
        let others = self
            .listing
            .keys()
            .filter(|dir| dir.len() >= self.tree.source.top.len() && !self.unchanged.contains(*dir));
        let others = others.filter_map(|dir| Some((dir.clone(), self.earlier_name(dir)?.clone())));
        for (dir, name) in others.collect::<Vec<_>>() {
            self.named.entry(dir).or_insert((MirrorName { commit: None, ..name }, false));
        }
        self.learn_states(self.named.values().map(|(name, _)| name.repo.clone()).collect())?;
        let finish = |(dir, (name, is_final)): (&String, &(MirrorName, bool))| {
            let fingerprint = if *is_final { self.fingerprint(dir, &name.repo) } else { None };
            (dir.clone(), MirrorName { fingerprint: fingerprint.unwrap_or_default(), ..name.clone() })
        };
        Ok(self.named.iter().map(finish).collect())
    }

    /// The names whose directories the source no longer has.
    fn lost_names(&self) -> Vec<MirrorName> {
        let source = &self.tree.source;
        let gone = below(&self.listing, &source.top).filter(|(dir, _)| !source.entries.contains_key(*dir));
        let mut old: Vec<_> = gone.filter_map(|(dir, _)| Some((dir, self.earlier_name(dir)?))).collect();
        if !old.is_empty() {
            // The others are only unseen.
            let removed = self.planner(&BTreeMap::new()).plan().removed;
            old.retain(|(dir, _)| removed.contains_key(*dir));
        }
        old.into_iter().map(|(_, name)| name.clone()).collect()
    }

    /// Returns the names that have lost their directories. One whose files have moved becomes a former name of
    /// their new directory.
    pub(super) fn adopt_orphans(&mut self) -> Vec<RepoId> {
        let kept = self.unchanged.iter().filter_map(|dir| self.earlier_name(dir));
        let all = self.named.values().map(|(name, _)| name).chain(kept);
        let given: HashSet<RepoId> = all.map(|name| name.repo.clone()).collect();
        let mut orphans = Vec::new();
        let mut by_commit: HashMap<String, Vec<(RepoId, String)>> = HashMap::new();
        for MirrorName { repo, commit, former, .. } in self.lost_names() {
            if self.states.contains_key(&repo) && !given.contains(&repo) {
                orphans.push(repo.clone());
            }
            if let Some(commit) = commit {
                by_commit
                    .entry(commit.clone())
                    .or_default()
                    .extend(former.into_iter().chain([(repo, commit)]));
            }
        }
        for (name, _) in self.named.values_mut() {
            name.former
                .extend(name.commit.as_ref().and_then(|commit| by_commit.remove(commit)).unwrap_or_default());
            name.former.retain(|(repo, _)| !given.contains(repo));
        }
        orphans
    }

    /// The names that this import has given or renewed.
    pub(super) fn given_names(&self) -> impl Iterator<Item = &MirrorName> {
        self.named.values().map(|(name, _)| name)
    }

    fn planner<'b>(&'b self, names: &'b BTreeMap<String, MirrorName>) -> MirrorPlanner<'b> {
        let (importer, is_in_place) = (rustix::process::geteuid().as_raw(), self.is_in_place);
        MirrorPlanner { source: &self.tree.source, mirror: &self.listing, names, is_in_place, importer }
    }

    fn in_mount(&self, path: &str) -> PathBuf {
        self.node.mount().join(in_mount(path))
    }

    /// The relative links that work in the source, but lead to a place that the mirror lacks.
    fn links_that_leave(&self, top: &Path) -> Vec<(String, String)> {
        let source = &self.tree.source;
        let leaves = |(path, link): (&String, &MirrorOriginal)| {
            if link.shape.target.starts_with('/') || !may_leave(&source.top, path, link) {
                return None;
            }
            let target = decode(path).canonicalize().ok().filter(|target| !target.starts_with(top))?;
            let reason =
                format!("this link leads out of the tree, to {}; import that, too", target.display());
            (!self.in_mount(&encode(&target)).exists()).then(|| (path.clone(), reason))
        };
        below(&source.entries, &source.top).filter_map(leaves).collect()
    }

    fn is_file(&self, path: &str) -> bool {
        let kind = self.tree.source.entries.get(path).map(|new| new.shape.kind);
        kind.or(self.listing.get(path).map(|old| old.shape.kind)) != Some(FileKind::Directory)
    }

    /// Makes the directories above the tree. Other imports may need the same ones, so they take turns.
    fn make_way(&mut self, names: &BTreeMap<String, MirrorName>) -> Result<()> {
        let top = self.tree.source.top.clone();
        if way_to(&top).skip(1).all(|dir| self.listing.get(dir).is_some_and(|dir| dir.note.is_some())) {
            return Ok(());
        }
        let turn = std::fs::File::create(self.node.open_staging(SHARED)?.join("lock"))?;
        turn.lock()?;
        self.listing = list_mirror(self.node, &top)?;
        let planner = self.planner(names);
        let MirrorPlan { mut directories, mut described, .. } = planner.plan();
        directories.retain(|path| path.len() < top.len());
        described.retain(|path| path.len() < top.len());
        let plan = MirrorPlan { directories, described, ..MirrorPlan::default() };
        // What fails here fails again for the whole tree, which reports it.
        MirrorSync::new(self.node, &self.tree, &planner, &|_, _| ()).run(&plan)?;
        self.listing = list_mirror(self.node, &top)?;
        Ok(())
    }

    /// Makes the mirror equal to the source. It ends with a comparison, which is all that it does if they agree.
    pub(super) fn finish(mut self, is_dry_run: bool, bar: &ProgressBar) -> Result<Mirrored> {
        let names = self.names()?;
        let top: PathBuf = decode(&format!("{}/", self.tree.source.top)).components().collect();
        bar.set_message("mirroring");
        if !is_dry_run {
            self.make_way(&names).context("write the mirror")?;
        }
        let mut plan = self.planner(&names).plan();
        let changed = plan.put.iter().chain(&plan.described).filter(|path| self.is_file(path)).count();
        let gone: Vec<_> = plan.removed.clone().into_iter().filter(|(path, _)| self.is_file(path)).collect();
        let mut faults = BTreeMap::new();
        for round in 0..if is_dry_run { 0 } else { ROUNDS } {
            let has_changed = faults.values().any(|reason| reason == CHANGED);
            if plan.changes().next().is_none() || round > 0 && !has_changed {
                break;
            }
            let failures = self.follow(&plan, &names, bar).context("write the mirror")?;
            (self.tree, self.listing) = survey(self.node, &top)?;
            plan = self.planner(&names).plan();
            faults = self.faults(&plan, failures);
        }
        faults.extend(plan.obstacles.clone().into_iter().chain(self.links_that_leave(&top)));
        let source = &self.tree.source;
        // Only the node knows whether the cluster has the bytes of a file that may stay.
        let is_removed = |(path, may_stay): &&(String, bool)| {
            if is_dry_run { !may_stay } else { !self.listing.contains_key(path) }
        };
        Ok(Mirrored {
            path: self.in_mount(&source.top),
            files: below(&source.entries, &source.top).filter(|(path, _)| self.is_file(path)).count() as u64,
            changed: changed as u64,
            removed: gone.iter().filter(is_removed).count() as u64,
            left: plan.removed.iter().filter(|(path, stays)| **stays && self.is_file(path)).count() as u64,
            histories: source.entries.keys().filter(|path| path.ends_with("/.git")).count() as u64,
            differences: faults.into_iter().map(|(path, reason)| (decode(&path), reason)).collect(),
        })
    }

    /// Returns the paths for which it has failed, with the reasons.
    fn follow(
        &self,
        plan: &MirrorPlan,
        names: &BTreeMap<String, MirrorName>,
        bar: &ProgressBar,
    ) -> std::io::Result<BTreeMap<String, String>> {
        for path in &plan.kept {
            // Opening it brings it. If that fails, the node says so.
            let _brought = rustix::fs::open(self.in_mount(path), OFlags::NONBLOCK, Mode::empty());
        }
        let progress = |more, copied| {
            bar.inc_length(more);
            bar.inc(copied);
        };
        MirrorSync::new(self.node, &self.tree, &self.planner(names), &progress).run(plan)
    }

    /// The `failures` that a new plan still has work for, and the differences that none of them explains.
    fn faults(&self, plan: &MirrorPlan, mut failures: BTreeMap<String, String>) -> BTreeMap<String, String> {
        let undone: HashSet<&String> = plan.changes().collect();
        failures.retain(|path, _| undone.contains(path));
        // A directory stays closed for a failure in it, and what is below a failure has the same cause.
        let is_explained = |path: &str| {
            below(&failures, path).next().is_some() || way_to(path).any(|above| failures.contains_key(above))
        };
        let others = undone.into_iter().filter(|path| self.differs(plan, path) && !is_explained(path));
        let others: Vec<_> = others.map(|path| (path.clone(), CHANGED.to_owned())).collect();
        failures.extend(others);
        failures
    }

    /// Whether a planned change is a difference that counts. The time of a directory does not, and neither does one that
    /// only remains for what somebody has added to it, or a file that the cluster keeps.
    fn differs(&self, plan: &MirrorPlan, path: &str) -> bool {
        let rights = self.tree.source.entries.get(path).map(|new| &new.rights);
        let has_other_rights = rights.is_some() && rights != self.listing.get(path).map(|old| &old.rights);
        self.is_file(path) && plan.removed.get(path) != Some(&true)
            || plan.directories.contains(path)
            || has_other_rights
    }
}
