//! Adds the content of a bundle to a cache. Each blob gets its name after its content was checked, files of a
//! commit appear when all blobs are there, and branches move last.

use super::archive::ArchivedParts;
use super::cells::CellIndex;
use super::checksums::BlobChecksum;
use super::manifest::{BlobInfo, BundlePart, BundledRepo, Manifest, Piece};
use super::part::{BLOCK, PartEntry, check_header, entry_name, part_size};
use super::stream::BUFFER;
use super::verify::check_size;
use super::{Bundle, BundleProgress, explain_full, require_space};
use crate::cache::add::{Addition, ImportOutcome, NewCommit, Unpublished};
use crate::cache::branches::NotMovedReason;
use crate::cache::directory::import_session::{ImportSession, origin};
use crate::cache::directory::parallel::each_on;
use crate::cache::directory::place::Place;
use crate::cache::directory::sync::create_dirs;
use crate::cache::directory::{PlainCache, PlainRepo, wait};
use crate::cache::records::Claims;
use crate::layout::origin::CommitSource;
use crate::layout::repo_id::RepoId;
use crate::rules::imported::{Author, Restriction};
use crate::rules::readers::Readers;
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Blobs up to this size are written by many threads, because creating a file takes longer than writing it.
const SMALL: u64 = 4 << 20;
const SMALL_THREADS: usize = 16;
/// One reads while the other writes. More would make a hard disk seek.
const LARGE_THREADS: usize = 2;
/// What a file takes on most disks is a multiple of this.
const DISK_BLOCK: u64 = 4 << 10;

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

/// Where the content of a blob comes from.
enum Source {
    Bundle,
    /// Another repository in the cache has it, at this path.
    Cache(String),
}

struct Job<'a> {
    etag: &'a str,
    info: BlobInfo<'a>,
    source: Source,
    repo: RepoId,
}

type Intakes = BTreeMap<RepoId, ImportSession>;
/// Receives content, piece by piece.
type Sink<'s> = &'s mut dyn FnMut(&[u8]) -> Result<()>;

/// An import that has not started yet.
pub struct BundleImport<'a> {
    dir: &'a Path,
    cache: &'a PlainCache,
    manifest: &'a Manifest,
    repos: Vec<(PlainRepo, &'a BundledRepo)>,
    jobs: Vec<Job<'a>>,
    refs: Vec<RefChange>,
    update_refs: bool,
    /// By the name that the repository has in the cache.
    claims: BTreeMap<RepoId, Claims>,
    unpublished: Vec<(RepoId, Unpublished)>,
    notes: Vec<String>,
    /// For compressed parts, by their numbers.
    indexes: HashMap<usize, CellIndex>,
}

/// The blobs that all users of a cache may read, with their paths in it. Knowing the hash of another one must
/// not be enough to get it.
pub(super) fn public_blobs(cache: &PlainCache) -> Result<HashMap<String, String>> {
    let mut found = HashMap::new();
    for repo in cache.repos()? {
        if !wait(repo.repo.is_restricted())? {
            let blobs = wait(repo.repo.blobs()).unwrap_or_default().into_iter();
            found.extend(blobs.map(|etag| (etag.clone(), repo.id.blob_path(&etag))));
        }
    }
    Ok(found)
}

fn new_commit(bundled: &BundledRepo) -> NewCommit {
    NewCommit {
        commit: bundled.commit.clone(),
        tree: bundled.tree(),
        files: bundled.present().map(|file| (file.path.clone(), file.etag().to_owned())).collect(),
        absent: bundled.absent.clone(),
        unchecked: bundled.unchecked.unwrap_or(0),
        is_from_hub: false,
    }
}

/// What a bundle says about readers and users, as far as its author may.
fn claims(bundle: &Bundle, cache: &PlainCache, manifest: &Manifest) -> Result<BTreeMap<RepoId, Claims>> {
    let author = bundle.author;
    // Going on would lose its payers and origins for good.
    if manifest.backup_of.is_some() && author != Author::Root && rustix::process::geteuid().is_root() {
        let what = "a backup names readers and payers, so it must be in a directory that only root can change; if you \
                    trust it, run `chown -R root DIR; chmod 600 DIR/*` and import DIR";
        return Err(Error::new(Kind::NotPermitted, what));
    }
    let mut all = BTreeMap::new();
    for bundled in &manifest.records {
        let mut records = bundled.records.clone();
        records.limit_to(author);
        let restriction = records
            .readers
            .take()
            .filter(|readers| *readers != Readers::Everybody)
            .map(|readers| Restriction { readers, author });
        let id = cache.find(&bundled.id()?)?.id;
        if all.insert(id.clone(), Claims::new(restriction, records)).is_some() {
            let what = format!("two repositories of the bundle are called {id} here; remove its alias first");
            return Err(Error::new(Kind::Exists, what));
        }
    }
    Ok(all)
}

impl<'a> BundleImport<'a> {
    /// Finds out what the cache lacks. `update_refs` allows to move branches that exist.
    pub fn plan(
        bundle: &'a Bundle,
        cache: &'a PlainCache,
        manifest: &'a Manifest,
        update_refs: bool,
    ) -> Result<Self> {
        let blobs = manifest.blobs()?;
        let mut repos = Vec::new();
        let mut jobs = Vec::new();
        let mut refs = Vec::new();
        let mut seen = HashSet::new();
        let mut absent = Vec::new();
        let mut elsewhere = None;
        for bundled in &manifest.repositories {
            let repo = cache.find(&bundled.id()?)?;
            futures::executor::block_on(repo.repo.writer().admit(&new_commit(bundled)))?;
            for file in bundled.present() {
                let etag = file.etag();
                let Some(info) = blobs.get(etag) else { continue };
                if !seen.insert(repo.blob(etag)) || repo.has_blob(etag, info.size) {
                    continue;
                }
                let source = if info.pieces.is_empty() {
                    if elsewhere.is_none() {
                        elsewhere = Some(public_blobs(cache)?);
                    }
                    let Some(path) = elsewhere.as_ref().and_then(|all| all.get(etag)) else {
                        absent.push(format!("{} of {}", file.path, bundled.name));
                        continue;
                    };
                    Source::Cache(path.clone())
                } else {
                    Source::Bundle
                };
                jobs.push(Job { etag, info: info.clone(), source, repo: repo.id.clone() });
            }
            let old: BTreeMap<String, String> = repo.refs()?.into_iter().collect();
            for name in bundled.refs.iter().filter(|name| old.get(*name) != Some(&bundled.commit)) {
                let repository = repo.id.to_string();
                let name = name.clone();
                let new = bundled.commit.clone();
                let old = old.get(&name).cloned();
                let kept = old.is_some() && !update_refs;
                refs.push(RefChange { repository, name, old, new, kept, reason: None });
            }
            repos.push((repo, bundled));
        }
        if let Some(first) = absent.first() {
            let what = format!(
                "{} files are neither in the bundle nor in the cache, such as {first}; first import the bundle that this one \
                 continues. Files of other restricted repositories do not count",
                absent.len()
            );
            return Err(Error::new(Kind::NotFound, what));
        }
        let claims = claims(bundle, cache, manifest)?;
        let (unpublished, notes, indexes) = Default::default();
        Ok(Self {
            dir: &bundle.dir,
            cache,
            manifest,
            repos,
            jobs,
            refs,
            update_refs,
            claims,
            unpublished,
            notes,
            indexes,
        })
    }

    /// The number of blobs to add.
    pub fn files(&self) -> usize {
        self.jobs.len()
    }

    /// Their size.
    pub fn bytes(&self) -> u64 {
        self.jobs.iter().map(|job| job.info.size).sum()
    }

    pub fn refs(&self) -> &[RefChange] {
        &self.refs
    }

    /// What [`BundleImport::run`] has left out.
    pub fn unpublished(&self) -> &[(RepoId, Unpublished)] {
        &self.unpublished
    }

    /// What else the user should know about it.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Continues where an interrupted import has stopped. Returns when everything is durable.
    pub fn run(&mut self, source: CommitSource, progress: BundleProgress<'_>) -> Result<()> {
        let parts: BTreeSet<usize> = self.jobs.iter().flat_map(|job| job.parts()).collect();
        for number in parts {
            let Some(part) = self.manifest.parts.get(number) else { continue };
            check_size(self.dir, part)?;
            if self.manifest.is_compressed() {
                let file =
                    Place::new(self.dir)?.join(&part.name).open().doing(|| format!("open {}", part.name))?;
                let index = CellIndex::read(&file, part_size(&part.entries));
                let advice = || format!("read {}; copy it again and repeat the import", part.name);
                self.indexes.insert(number, index.doing(advice)?);
            }
        }
        let sessions = self.begin()?;
        self.store_blobs(&sessions, progress)?;
        self.finish(&sessions, &source)
    }

    /// Like [`BundleImport::run`], but one blob after the other, as they arrive.
    pub fn run_from(
        &mut self,
        mut parts: ArchivedParts<'_, impl Read>,
        source: &CommitSource,
        progress: BundleProgress<'_>,
    ) -> Result<()> {
        let sessions = self.begin()?;
        let mut jobs = self.reserve(&sessions, progress)?;
        jobs.sort_by_key(|job| job.info.pieces.first().map(|piece| (piece.part, piece.offset)));
        let is_compressed = self.manifest.is_compressed();
        for same in jobs.chunk_by(|a, b| a.etag == b.etag) {
            let Some((first, others)) = same.split_first() else { continue };
            self.store(&sessions[&first.repo], first, progress, |take| {
                self.read(first, take, |part, piece, take| {
                    parts.read_range(part, is_compressed, piece.offset, BLOCK + piece.size, take)
                })
            })?;
            // A blob of several repositories arrives only once.
            for job in others {
                let file = sessions[&first.repo].open_blob(job.etag)?;
                self.store(&sessions[&job.repo], job, progress, |take| {
                    read_range(&file, job.etag, 0, job.info.size, take)
                })?;
            }
        }
        self.finish(&sessions, source)
    }

    fn begin(&self) -> Result<Intakes> {
        let root = self.cache.path();
        create_dirs(root).doing(|| format!("create {}", root.display()))?;
        let mut ids = BTreeSet::from_iter(self.repos.iter().map(|(repo, _)| &repo.id));
        // A repository without commits may still have a rule.
        ids.extend(self.claims.iter().filter(|(_, claims)| claims.restriction.is_some()).map(|(id, _)| id));
        let begin = |id: &RepoId| {
            let restriction = self.claims.get(id).and_then(|claims| claims.restriction.as_ref());
            Ok((
                id.clone(),
                ImportSession::begin(&self.cache.repo(id.clone()), restriction).doing(|| id.to_string())?,
            ))
        };
        ids.into_iter().map(begin).collect()
    }

    fn finish(&mut self, sessions: &Intakes, source: &CommitSource) -> Result<()> {
        for (id, session) in sessions {
            let name = id.to_string();
            let commits =
                self.repos.iter().filter(|(repo, _)| repo.id == *id).map(|(_, bundled)| new_commit(bundled));
            let changes: Vec<&mut RefChange> =
                self.refs.iter_mut().filter(|change| change.repository == name && !change.kept).collect();
            let refs = changes.iter().map(|change| (change.name.clone(), change.new.clone())).collect();
            let mut aliases = Vec::new();
            for (_, bundled) in self.repos.iter().filter(|(repo, _)| repo.id == *id) {
                aliases.extend(bundled.alias_ids()?.into_iter().chain([bundled.id()?]));
            }
            let claims = self.claims.get(id).cloned().unwrap_or_default();
            let addition = Addition {
                commits: commits.collect(),
                refs,
                keeps_refs: !self.update_refs,
                aliases,
                origin: origin(source.clone()),
                claims,
            };
            let outcome = session.finish(&addition).doing(|| name.clone())?;
            self.notes.extend(session.notes(&outcome).iter().map(|note| format!("{id}: {note}")));
            let ImportOutcome { stayed, unpublished, .. } = outcome;
            self.unpublished.extend(unpublished.into_iter().map(|file| (id.clone(), file)));
            for change in changes {
                change.reason = stayed.get(&change.name).copied();
                change.kept = change.reason.is_some();
            }
        }
        Ok(())
    }

    /// Makes space for the blobs that no earlier attempt has stored, and returns those.
    fn reserve(&self, sessions: &Intakes, progress: BundleProgress<'_>) -> Result<Vec<&Job<'a>>> {
        let (stored, jobs): (Vec<_>, Vec<_>) =
            self.jobs.iter().partition(|job| sessions[&job.repo].has_blob(job.etag, job.info.size));
        for (id, session) in sessions {
            let bytes = jobs.iter().filter(|job| job.repo == *id).map(|job| job.info.size).sum();
            session.reserve(bytes).doing(|| id.to_string())?;
        }
        progress(stored.iter().map(|job| job.info.size).sum());
        require_space(self.cache.path(), jobs.iter().map(|job| job.on_disk()).sum())?;
        Ok(jobs)
    }

    fn store_blobs(&self, sessions: &Intakes, progress: BundleProgress<'_>) -> Result<()> {
        let root = self.cache.path();
        let jobs = self.reserve(sessions, progress)?;
        let left = AtomicU64::new(jobs.iter().map(|job| job.on_disk()).sum());
        let (small, large): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| job.info.size <= SMALL);
        for (threads, jobs) in [(SMALL_THREADS, small), (LARGE_THREADS, large)] {
            let stored = until_error(threads, &jobs, |job| {
                self.store(&sessions[&job.repo], job, progress, |take| {
                    self.read(job, take, |part, piece, take| self.read_piece(part, piece, take))
                })?;
                left.fetch_sub(job.on_disk(), Ordering::Relaxed);
                Ok(())
            });
            stored.map_err(|e| explain_full(e, root, left.load(Ordering::Relaxed)))?;
        }
        Ok(())
    }

    fn store(
        &self,
        session: &ImportSession,
        job: &Job<'_>,
        progress: BundleProgress<'_>,
        read: impl FnOnce(Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        let stored = session.store(job.etag, |file| {
            let mut checksum = BlobChecksum::new(job.etag, job.info.size);
            read(&mut |data| {
                checksum.update(data);
                file.write_all(data).doing(|| format!("write blob {} of {}", job.etag, job.repo))?;
                progress(data.len() as u64);
                Ok(())
            })?;
            let sha256 = checksum.finish(job.etag)?;
            if job.info.sha256.is_some_and(|expected| expected != sha256) {
                return Err(Error::new(
                    Kind::Corrupt,
                    format!("the content of blob {} is damaged", job.etag),
                ));
            }
            Ok(())
        });
        stored.map_err(|e| if e.kind() == Kind::Corrupt { e.context(self.advice(job)) } else { e })
    }

    /// What to do if the content of a blob is wrong.
    fn advice(&self, job: &Job<'_>) -> String {
        if let Source::Cache(path) = &job.source {
            return format!(
                "{} reads as damaged; run `hfcache verify --remove`, which repairs or removes it, and repeat the import",
                self.cache.path().join(path).display()
            );
        }
        let parts = job.parts().filter_map(|number| self.manifest.parts.get(number));
        let parts: Vec<&str> = parts.map(|part| part.name.as_str()).collect();
        format!(
            "{} is damaged; copy it again and repeat the import (`hfcache bundle verify` finds all damage)",
            parts.join(" or ")
        )
    }

    /// Reads a blob from where it is.
    fn read(
        &self,
        job: &Job<'_>,
        take: Sink<'_>,
        mut read_piece: impl FnMut(&BundlePart, &Piece, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        if let Source::Cache(path) = &job.source {
            let name = self.cache.path().join(path).display().to_string();
            let file = Place::new(self.cache.path())?.join(path).open().doing(|| format!("open {name}"))?;
            return read_range(&file, &name, 0, job.info.size, take);
        }
        let pieces = &job.info.pieces;
        for (number, piece) in pieces.iter().enumerate() {
            let Some(part) = self.manifest.parts.get(piece.part) else { continue };
            let name = entry_name(job.etag, (pieces.len() > 1).then_some(number));
            let mut expected = Some(PartEntry { name, size: piece.size, unused: false });
            let mut entry = |data: &[u8]| match expected.take() {
                Some(entry) => {
                    let (header, content) = data.split_at(BLOCK as usize);
                    check_header(header, &entry)?;
                    take(content)
                }
                None => take(data),
            };
            read_piece(part, piece, &mut entry)?;
        }
        Ok(())
    }

    /// Reads a piece with its header from the directory of the bundle.
    fn read_piece(&self, part: &BundlePart, piece: &Piece, take: Sink<'_>) -> Result<()> {
        let file = Place::new(self.dir)?.join(&part.name).open().doing(|| format!("open {}", part.name))?;
        match self.indexes.get(&piece.part) {
            Some(index) => index.read_range(&file, piece.offset, BLOCK + piece.size, take),
            None => read_range(&file, &part.name, piece.offset, BLOCK + piece.size, take),
        }
    }
}

impl Job<'_> {
    fn on_disk(&self) -> u64 {
        self.info.size.next_multiple_of(DISK_BLOCK)
    }

    /// The numbers of the parts that it reads.
    fn parts(&self) -> impl Iterator<Item = usize> {
        self.info.pieces.iter().map(|piece| piece.part)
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

/// Reads a range of a file in pieces. The first one has at least a block.
fn read_range(
    file: &File,
    name: &str,
    mut offset: u64,
    mut size: u64,
    mut take: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut buffer = vec![0; size.min(BUFFER as u64) as usize];
    while size > 0 {
        let now = (buffer.len() as u64).min(size);
        let data = &mut buffer[..now as usize];
        file.read_exact_at(data, offset).map_err(|e| match e.kind() {
            ErrorKind::UnexpectedEof => Error::new(Kind::Corrupt, format!("{name} is too short")),
            _ => Error::io(e).context(format!("read {name}")),
        })?;
        take(data)?;
        offset += now;
        size -= now;
    }
    Ok(())
}
