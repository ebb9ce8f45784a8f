//! Adds the content of a bundle to a cache. Each blob gets its name after its content was checked, files of a
//! commit appear when all blobs are there, and branches move last.
//!
//! A bundle can be made again, so its import stops at the first error. A backup may be the last copy: all of it
//! that is sound comes back, a few repositories at a time, and the rest is named.

mod readers;
mod scope;

pub use readers::ImportedReaders;
pub use scope::ImportScope;

use super::archive::ArchivedParts;
use super::content::{Contents, Job, PartReader, Sink, Source, read_range};
use super::have::public_blobs;
use super::manifest::{BundledRepo, Manifest};
use super::part::BLOCK;
use super::restored::RestoredSoFar;
use super::sessions::{OPEN_MAX, Sessions};
use super::{Bundle, BundleProgress, explain_full, require_space};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::add::{Addition, ImportOutcome, NewCommit, Unpublished};
use hfcache_cache::cache::branches::NotMovedReason;
use hfcache_cache::cache::directory::import_session::origin;
use hfcache_cache::cache::directory::parallel::each_on;
use hfcache_cache::cache::directory::sync::create_dirs;
use hfcache_cache::cache::directory::{PlainCache, PlainRepo, wait};
use hfcache_cache::cache::records::{Claims, RepoRecords};
use hfcache_layout::origin::CommitSource;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::units::first_names;
use parking_lot::Mutex;
use readers::{Arrival, claims, has_own_readers};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Blobs up to this size are written by many threads, because creating a file takes longer than writing it.
const SMALL: u64 = 4 << 20;
const SMALL_THREADS: usize = 16;
/// One reads while the other writes. More would make a hard disk seek.
const LARGE_THREADS: usize = 2;

/// What happens to a branch or tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RefChange {
    pub repository: String,
    pub name: String,
    /// `None` for a new branch.
    pub old: Option<String>,
    pub new: String,
    /// Whether it keeps its old commit, because it may not be moved.
    pub kept: bool,
    /// Why it was kept although it was allowed to move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<NotMovedReason>,
}

/// What an import adds to one repository.
#[derive(Default)]
struct Planned<'a> {
    commits: Vec<&'a BundledRepo>,
    jobs: Vec<Job<'a>>,
    /// Whether the repository only gets files, and no names.
    is_repair: bool,
}

/// What has not come back from a backup.
#[derive(Default)]
struct Losses {
    failed: BTreeMap<RepoId, String>,
    /// The names of the blobs.
    damaged: BTreeMap<RepoId, BTreeSet<String>>,
}

/// An import that has not started yet.
pub struct BundleImport<'a> {
    contents: Contents<'a>,
    sessions: Sessions<'a>,
    /// By their names in the cache.
    repos: BTreeMap<RepoId, Planned<'a>>,
    readers: BTreeMap<RepoId, ImportedReaders>,
    refs: Vec<RefChange>,
    update_refs: bool,
    restored: Option<RestoredSoFar>,
    withheld: BTreeSet<RepoId>,
    losses: Mutex<Losses>,
    unpublished: Vec<(RepoId, Unpublished)>,
    notes: Vec<String>,
}

impl Losses {
    fn has(&self, job: &Job<'_>) -> bool {
        self.failed.contains_key(&job.repo)
            || self.damaged.get(&job.repo).is_some_and(|blobs| blobs.contains(job.etag))
    }
}

fn new_commit(bundled: &BundledRepo, damaged: &BTreeSet<String>) -> NewCommit {
    let files = bundled.present().filter(|file| !damaged.contains(file.etag()));
    NewCommit {
        commit: bundled.commit.clone(),
        tree: bundled.tree(),
        files: files.map(|file| (file.path.clone(), file.etag().to_owned())).collect(),
        absent: bundled.absent.clone(),
        left_out: bundled.left_out.clone(),
        unchecked: bundled.unchecked.unwrap_or(0),
        is_from_hub: false,
    }
}

/// The mount does not list the branches of absent commits, so this also tries those of the bundle.
fn has_refs(repo: &PlainRepo, commits: &[&BundledRepo]) -> bool {
    let is_here = |name: &String| wait(repo.repo.read_ref(name)).is_ok_and(|commit| commit.is_some());
    repo.refs().is_ok_and(|refs| !refs.is_empty())
        || commits.iter().flat_map(|bundled| &bundled.refs).any(is_here)
}

impl<'a> BundleImport<'a> {
    /// Finds out what the cache lacks. `update_refs` allows to move branches that exist.
    pub fn plan(
        bundle: &'a Bundle,
        cache: &'a PlainCache,
        manifest: &'a Manifest,
        update_refs: bool,
    ) -> Result<Self> {
        Self::plan_some(bundle, cache, manifest, update_refs, &ImportScope::default())
    }

    pub fn plan_some(
        bundle: &'a Bundle,
        cache: &'a PlainCache,
        manifest: &'a Manifest,
        update_refs: bool,
        scope: &ImportScope,
    ) -> Result<Self> {
        let mut import = Self {
            contents: Contents { cache, manifest, parts: PartReader::new(&bundle.dir, manifest) },
            sessions: Sessions::new(cache, claims(bundle, cache, manifest, scope)?),
            repos: BTreeMap::new(),
            readers: BTreeMap::new(),
            refs: Vec::new(),
            update_refs,
            restored: scope.restored.clone(),
            withheld: BTreeSet::new(),
            losses: Mutex::default(),
            unpublished: Vec::new(),
            notes: Vec::new(),
        };
        let mut by_name: BTreeMap<RepoId, Vec<&BundledRepo>> = BTreeMap::new();
        for bundled in &manifest.repositories {
            by_name.entry(bundled.id()?).or_default().push(bundled);
        }
        for name in manifest.repos()?.into_iter().filter(|name| scope.has(name)) {
            let commits = by_name.remove(&name).unwrap_or_default();
            let id = cache.find(&name)?.id;
            let was_whole =
                || scope.restored.as_ref().map_or(Ok(true), |all| all.has(&(&manifest.created, &name)));
            let is_repair = scope.removed.contains(&name)
                || scope.removed.contains(&id)
                || scope.is_repair && was_whole()? && has_refs(&cache.repo(id.clone()), &commits);
            let planned = import.plan_commits(&id, commits, is_repair);
            import.tolerate(&id, planned)?;
        }
        import.plan_blobs()?;
        import.plan_readers(scope)?;
        for (id, _) in import.repos.iter().filter(|(_, planned)| planned.is_repair && planned.jobs.is_empty())
        {
            // Its owner may have let others in since, and it gets no content.
            import.sessions.claims.entry(id.clone()).or_default().restriction = None;
        }
        Ok(import)
    }

    fn plan_commits(
        &mut self,
        id: &RepoId,
        mut commits: Vec<&'a BundledRepo>,
        is_repair: bool,
    ) -> Result<()> {
        let repo = self.contents.cache.repo(id.clone());
        if is_repair {
            for bundled in std::mem::take(&mut commits) {
                if repo.commit(&bundled.commit)?.is_none() {
                    self.withheld.insert(id.clone());
                } else if !bundled.has_only_names() {
                    commits.push(bundled);
                }
            }
            if commits.is_empty() {
                return Ok(());
            }
            if let Some(Claims { records, .. }) = self.sessions.claims.get_mut(id) {
                let RepoRecords { payers, folders, .. } = std::mem::take(records);
                *records = RepoRecords { payers, folders, ..RepoRecords::default() };
            }
        }
        for bundled in &commits {
            futures::executor::block_on(repo.repo.writer().admit(&new_commit(bundled, &BTreeSet::new())))?;
        }
        if !is_repair {
            for bundled in &commits {
                for name in &bundled.refs {
                    let old = wait(repo.repo.read_ref(name))?;
                    if old.as_ref() == Some(&bundled.commit) {
                        continue;
                    }
                    let kept = old.is_some() && !self.update_refs;
                    let (repository, name, new) = (id.to_string(), name.clone(), bundled.commit.clone());
                    self.refs.push(RefChange { repository, name, old, new, kept, reason: None });
                }
            }
        }
        // A repository without commits may still have a rule.
        if !commits.is_empty()
            || self.sessions.claims.get(id).is_some_and(|claims| claims.restriction.is_some())
        {
            let planned = self.repos.entry(id.clone()).or_default();
            planned.commits.extend(commits);
            planned.is_repair = is_repair;
        }
        Ok(())
    }

    fn plan_blobs(&mut self) -> Result<()> {
        let Contents { cache, manifest, .. } = self.contents;
        let blobs = manifest.blobs()?;
        let mut absent = Vec::new();
        let mut elsewhere = None;
        for (id, Planned { commits, jobs, .. }) in &mut self.repos {
            let repo = cache.repo(id.clone());
            let mut seen = HashSet::new();
            for file in commits.iter().copied().flat_map(BundledRepo::present) {
                let etag = file.etag();
                let Some(info) = blobs.get(etag) else { continue };
                if !seen.insert(etag) || repo.has_blob(etag, info.size) {
                    continue;
                }
                let source = if info.pieces.is_empty() {
                    if elsewhere.is_none() {
                        elsewhere = Some(public_blobs(cache)?);
                    }
                    let Some(path) = elsewhere.as_ref().and_then(|all| all.get(etag)) else {
                        absent.push(format!("{} of {}", file.path, id.name));
                        continue;
                    };
                    Source::Cache(path.clone())
                } else {
                    Source::Bundle
                };
                jobs.push(Job { etag, info: info.clone(), source, repo: id.clone() });
            }
        }
        let Some(first) = absent.first() else { return Ok(()) };
        let what = format!(
            "{} files are neither in the bundle nor in the cache, such as {first}; first import the bundle that this one \
             continues. Files of other restricted repositories do not count",
            absent.len()
        );
        Err(Error::new(Kind::NotFound, what))
    }

    fn plan_readers(&mut self, scope: &ImportScope) -> Result<()> {
        let Contents { cache, manifest, .. } = self.contents;
        let has_own_readers = has_own_readers(manifest, cache);
        for (id, Planned { commits, jobs, .. }) in &self.repos {
            let repo = cache.repo(id.clone());
            let arrival = Arrival { repo, commits, has_new_blobs: !jobs.is_empty(), has_own_readers, scope };
            match arrival.choose(&mut self.sessions.claims.entry(id.clone()).or_default().restriction) {
                Ok(readers) => drop(self.readers.insert(id.clone(), readers)),
                Err(error) => self.tolerate(id, Err(error.context(id.to_string())))?,
            }
        }
        Ok(())
    }

    /// Who can read each repository once it is imported.
    pub fn readers(&self) -> BTreeMap<RepoId, ImportedReaders> {
        let mut all = self.readers.clone();
        all.retain(|id, _| !self.has_failed(id));
        all
    }

    /// The sizes of the blobs that are added.
    fn sizes(&self) -> Vec<u64> {
        let losses = self.losses.lock();
        let jobs = self.repos.values().flat_map(|planned| &planned.jobs);
        jobs.filter(|job| !losses.has(job)).map(|job| job.info.size).collect()
    }

    /// The number of blobs to add.
    pub fn files(&self) -> usize {
        self.sizes().len()
    }

    /// Their size.
    pub fn bytes(&self) -> u64 {
        self.sizes().iter().sum()
    }

    pub fn refs(&self) -> &[RefChange] {
        &self.refs
    }

    /// The repositories whose removed commits stay removed.
    pub const fn withheld(&self) -> &BTreeSet<RepoId> {
        &self.withheld
    }

    /// The repositories of a backup that are missing or incomplete, each with the reason.
    pub fn failed(&self) -> BTreeMap<RepoId, String> {
        let losses = self.losses.lock();
        let mut failed = losses.failed.clone();
        for (id, blobs) in &losses.damaged {
            let files = self
                .repos
                .get(id)
                .into_iter()
                .flat_map(|planned| &planned.commits)
                .flat_map(|bundled| bundled.present());
            let paths: BTreeSet<_> =
                files.filter(|file| blobs.contains(file.etag())).map(|file| file.path.as_str()).collect();
            failed
                .entry(id.clone())
                .or_insert_with(|| format!("the backup has no sound copy of {}", first_names(paths)));
        }
        failed
    }

    /// What [`BundleImport::run`] has left out.
    pub fn unpublished(&self) -> &[(RepoId, Unpublished)] {
        &self.unpublished
    }

    /// What else the user should know about it.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns what is wrong with the parts that it needs, as far as that shows without reading them.
    pub fn open_parts(&mut self) -> Vec<Error> {
        let jobs = self.repos.values().flat_map(|planned| &planned.jobs);
        let numbers: BTreeSet<_> = jobs.flat_map(Job::parts).collect();
        numbers.into_iter().filter_map(|number| self.contents.parts.open_part(number).err()).collect()
    }

    /// Continues where an interrupted import has stopped. Returns when everything is durable.
    pub fn run(&mut self, source: CommitSource, progress: BundleProgress<'_>) -> Result<()> {
        // What is left of a part in a backup may still be sound.
        if let Some(error) = self.open_parts().into_iter().next()
            && !self.is_backup()
        {
            return Err(error);
        }
        let ids: Vec<_> = self.repos.keys().cloned().collect();
        for some in ids.chunks(if self.is_backup() { OPEN_MAX } else { usize::MAX }) {
            self.store_blobs(some, progress)?;
            self.finish(some, &source)?;
        }
        Ok(())
    }

    /// Like [`BundleImport::run`], but one blob after the other, as they arrive.
    pub fn run_from(
        &mut self,
        mut parts: ArchivedParts<'_, impl Read>,
        source: &CommitSource,
        progress: BundleProgress<'_>,
    ) -> Result<()> {
        let ids: Vec<_> = self.repos.keys().cloned().collect();
        let mut jobs = self.reserve(&ids, progress)?;
        jobs.sort_by_key(|job| job.info.pieces.first().map(|piece| (piece.part, piece.offset)));
        let is_compressed = self.contents.manifest.is_compressed();
        for same in jobs.chunk_by(|a, b| a.etag == b.etag) {
            // A blob of several repositories arrives only once.
            let mut first: Option<&RepoId> = None;
            for job in same {
                self.store(job, progress, |take| match first {
                    Some(first) => read_range(
                        &self.sessions.of(first)?.open_blob(job.etag)?,
                        job.etag,
                        0,
                        job.info.size,
                        take,
                    ),
                    None => self.contents.read(job, take, |part, piece, take| {
                        parts.read_range(part, is_compressed, piece.offset, BLOCK + piece.size, take)
                    }),
                })?;
                if !self.losses.lock().has(job) {
                    first = first.or(Some(&job.repo));
                }
            }
        }
        self.finish(&ids, source)
    }

    const fn is_backup(&self) -> bool {
        self.contents.manifest.backup_of.is_some()
    }

    /// With a backup, an error only ends the import of its repository, unless all would wait for the same cause.
    fn tolerate(&self, id: &RepoId, result: Result<()>) -> Result<()> {
        match result {
            Err(error) if self.is_backup() && !error.kind().is_transient() => {
                let reason = error.to_string().trim_start_matches(&format!("{id}: ")).to_owned();
                self.losses.lock().failed.entry(id.clone()).or_insert(reason);
                Ok(())
            }
            result => result,
        }
    }

    fn has_failed(&self, id: &RepoId) -> bool {
        self.losses.lock().failed.contains_key(id)
    }

    fn finish(&mut self, ids: &[RepoId], source: &CommitSource) -> Result<()> {
        for id in ids {
            if !self.has_failed(id) {
                let finished = self.finish_repo(id, source);
                self.tolerate(id, finished)?;
            }
            if self.has_failed(id) {
                let name = id.to_string();
                self.refs.retain(|change| change.repository != name);
            }
        }
        self.sessions.close_all();
        Ok(())
    }

    fn finish_repo(&mut self, id: &RepoId, source: &CommitSource) -> Result<()> {
        let name = id.to_string();
        let damaged = self.losses.lock().damaged.get(id).cloned().unwrap_or_default();
        let mut commits = Vec::new();
        let mut aliases = BTreeSet::new();
        let mut has_all_names = !self.repos[id].is_repair;
        for bundled in &self.repos[id].commits {
            let new = new_commit(bundled, &damaged);
            // Without a list, nobody could tell that files are missing.
            if new.tree.is_none() && new.files.len() < bundled.present().count() {
                has_all_names = false;
                self.refs.retain(|change| change.repository != name || change.new != new.commit);
                if new.files.is_empty() {
                    continue;
                }
            }
            commits.push(new);
            if !self.repos[id].is_repair {
                aliases.extend(bundled.alias_ids()?.into_iter().chain([bundled.id()?]));
            }
        }
        let changes: Vec<_> =
            self.refs.iter_mut().filter(|change| change.repository == name && !change.kept).collect();
        let addition = Addition {
            commits,
            refs: changes.iter().map(|change| (change.name.clone(), change.new.clone())).collect(),
            keeps_refs: !self.update_refs,
            aliases: aliases.into_iter().collect(),
            origin: origin(source.clone()),
            claims: self.sessions.claims.get(id).cloned().unwrap_or_default(),
            continues: false,
            shares_data: false,
            stamps: Default::default(),
        };
        let outcome = self.sessions.of(id)?.finish(&addition).doing(|| name.clone())?;
        self.notes.extend(outcome.quota_note().map(|note| format!("{id}: {note}")));
        let ImportOutcome { stayed, unpublished, .. } = outcome;
        self.unpublished.extend(unpublished.into_iter().map(|file| (id.clone(), file)));
        for change in changes {
            change.reason = stayed.get(&change.name).copied();
            change.kept = change.reason.is_some();
        }
        if has_all_names
            && let Some(restored) = &self.restored
            && let Some(bundled) = self.repos[id].commits.first()
        {
            // Another run of the same backup has other commits.
            restored.add(&(&self.contents.manifest.created, bundled.id()?))?;
        }
        Ok(())
    }

    /// Makes space for the blobs that no earlier attempt has stored, and returns those.
    fn reserve(&self, ids: &[RepoId], progress: BundleProgress<'_>) -> Result<Vec<&Job<'a>>> {
        let root = self.contents.cache.path();
        create_dirs(root).doing(|| format!("create {}", root.display()))?;
        let mut all = Vec::new();
        for id in ids {
            let reserved = self.sessions.of(id).and_then(|session| {
                let (stored, jobs): (Vec<&Job<'a>>, Vec<_>) =
                    self.repos[id].jobs.iter().partition(|job| session.has_blob(job.etag, job.info.size));
                session.reserve(jobs.iter().map(|job| job.info.size).sum()).doing(|| id.to_string())?;
                progress(stored.iter().map(|job| job.info.size).sum());
                require_space(root, jobs.iter().map(|job| job.on_disk()).sum())?;
                all.extend(jobs);
                Ok(())
            });
            self.tolerate(id, reserved)?;
        }
        if !self.is_backup() {
            require_space(root, all.iter().map(|job| job.on_disk()).sum())?;
        }
        Ok(all)
    }

    fn store_blobs(&self, ids: &[RepoId], progress: BundleProgress<'_>) -> Result<()> {
        let jobs = self.reserve(ids, progress)?;
        let left = AtomicU64::new(jobs.iter().map(|job| job.on_disk()).sum());
        let (small, large): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| job.info.size <= SMALL);
        let contents = &self.contents;
        for (threads, jobs) in [(SMALL_THREADS, small), (LARGE_THREADS, large)] {
            let stored = until_error(threads, &jobs, |job| {
                self.store(job, progress, |take| {
                    contents.read(job, take, |part, piece, take| contents.parts.read_piece(part, piece, take))
                })?;
                left.fetch_sub(job.on_disk(), Ordering::Relaxed);
                Ok(())
            });
            stored.map_err(|e| explain_full(e, contents.cache.path(), left.load(Ordering::Relaxed)))?;
        }
        Ok(())
    }

    fn store(
        &self,
        job: &Job<'_>,
        progress: BundleProgress<'_>,
        read: impl FnOnce(Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        if self.has_failed(&job.repo) {
            return Ok(());
        }
        let stored = self
            .sessions
            .of(&job.repo)
            .and_then(|session| self.contents.store(&session, job, progress, read));
        if matches!(stored, Ok(false)) {
            self.losses.lock().damaged.entry(job.repo.clone()).or_default().insert(job.etag.to_owned());
        }
        self.tolerate(&job.repo, stored.map(drop))
    }
}

/// Works on several items at a time, and starts no more after an error.
fn until_error<T: Sync>(threads: usize, items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let failed = AtomicBool::new(false);
    let done = each_on(threads, items, |item| {
        if failed.load(Ordering::Relaxed) {
            Ok(())
        } else {
            work(item).inspect_err(|_| failed.store(true, Ordering::Relaxed))
        }
    });
    done.into_iter().collect()
}
