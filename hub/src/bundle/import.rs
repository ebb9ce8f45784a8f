//! Adds the content of a bundle to a cache. Each blob gets its name after its content was checked, files of a commit appear
//! when all blobs are there, and branches move last.

use super::manifest::{BlobFacts, BundledFile, BundledRepo, Manifest};
use super::part::{BLOCK, PartEntry, check_header, entry_name};
use super::stream::BUFFER;
use super::sums::BlobSum;
use super::verify::check_size;
use super::{BundleProgress, explain_full, require_space};
use crate::cache::directory::hashing::open;
use crate::cache::directory::import::TEMPORARY;
use crate::cache::directory::parallel::each_on;
use crate::cache::directory::sync::create_dirs;
use crate::cache::directory::{PlainCache, PlainRepo};
use crate::layout::repo_id::RepoId;
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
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
}

/// Where the content of a blob comes from.
enum Source {
    Bundle,
    /// Another repository in the cache has it.
    Cache(PathBuf),
}

struct Job<'a> {
    etag: &'a str,
    facts: BlobFacts<'a>,
    source: Source,
    target: PathBuf,
}

/// An import that has not started yet.
pub struct BundleImport<'a> {
    dir: &'a Path,
    cache: &'a PlainCache,
    manifest: &'a Manifest,
    repos: Vec<(PlainRepo, &'a BundledRepo)>,
    jobs: Vec<Job<'a>>,
    refs: Vec<RefChange>,
}

/// All blobs in a cache.
fn index(cache: &PlainCache) -> Result<HashMap<String, PathBuf>> {
    let mut found = HashMap::new();
    for repo in cache.repos()? {
        found.extend(repo.blobs()?.into_iter().map(|etag| (etag.clone(), repo.blob(&etag))));
    }
    Ok(found)
}

impl<'a> BundleImport<'a> {
    /// Finds out what the cache lacks. `update_refs` allows to move branches that exist.
    pub fn plan(
        dir: &'a Path,
        cache: &'a PlainCache,
        manifest: &'a Manifest,
        update_refs: bool,
    ) -> Result<Self> {
        let blobs = manifest.blobs()?;
        let (mut repos, mut jobs, mut refs) = (Vec::new(), Vec::new(), Vec::new());
        let (mut seen, mut absent, mut elsewhere) = (HashSet::new(), Vec::new(), None);
        for bundled in &manifest.repositories {
            let repo = cache.repo(bundled.id()?);
            let held = repo.blobs()?;
            for file in bundled.present() {
                let (etag, target) = (file.etag(), repo.blob(file.etag()));
                let Some(facts) = blobs.get(etag) else { continue };
                // An interrupted import on a machine that lost power can leave a blob that is too short.
                let is_held =
                    || fs::metadata(&target).is_ok_and(|old| old.is_file() && old.len() == facts.size);
                if !seen.insert(target.clone()) || (held.contains(etag) && is_held()) {
                    continue;
                }
                let source = if facts.pieces.is_empty() {
                    if elsewhere.is_none() {
                        elsewhere = Some(index(cache)?);
                    }
                    let Some(path) = elsewhere.as_ref().and_then(|all| all.get(etag)) else {
                        absent.push(format!("{} of {}", file.path, bundled.name));
                        continue;
                    };
                    Source::Cache(path.clone())
                } else {
                    Source::Bundle
                };
                jobs.push(Job { etag, facts: facts.clone(), source, target });
            }
            let old: BTreeMap<String, String> = repo.refs()?.into_iter().collect();
            for name in bundled.refs.iter().filter(|name| old.get(*name) != Some(&bundled.commit)) {
                let (repository, name, new) = (repo.id.to_string(), name.clone(), bundled.commit.clone());
                let old = old.get(&name).cloned();
                let kept = old.is_some() && !update_refs;
                refs.push(RefChange { repository, name, old, new, kept });
            }
            repos.push((repo, bundled));
        }
        if let Some(first) = absent.first() {
            let what = format!(
                "{} files are neither in the bundle nor in the cache, such as {first}; first import the bundle that this one \
                 continues",
                absent.len()
            );
            return Err(Error::new(Kind::NotFound, what));
        }
        Ok(Self { dir, cache, manifest, repos, jobs, refs })
    }

    /// The number of blobs to add.
    pub fn files(&self) -> usize {
        self.jobs.len()
    }

    /// Their size.
    pub fn bytes(&self) -> u64 {
        self.jobs.iter().map(|job| job.facts.size).sum()
    }

    pub fn refs(&self) -> &[RefChange] {
        &self.refs
    }

    /// Continues where an interrupted import has stopped. Returns when everything is durable.
    pub fn run(&self, progress: BundleProgress<'_>) -> Result<()> {
        let parts: BTreeSet<usize> = self.jobs.iter().flat_map(|job| job.parts()).collect();
        for part in parts.into_iter().filter_map(|number| self.manifest.parts.get(number)) {
            check_size(self.dir, part)?;
        }
        let root = self.cache.path();
        create_dirs(root).doing(|| format!("create {}", root.display()))?;
        let _locks = self.lock()?;
        self.store_blobs(progress)?;
        let files: Vec<_> = self
            .repos
            .iter()
            .flat_map(|(repo, bundled)| bundled.present().map(move |file| (repo, bundled, file)))
            .collect();
        let link = |(repo, bundled, file): &(&PlainRepo, &&BundledRepo, &BundledFile)| {
            Ok(repo.link(&bundled.commit, &file.path, file.etag())?)
        };
        until_error(SMALL_THREADS, &files, link)?;
        for (repo, bundled) in &self.repos {
            repo.mark_absent(&bundled.commit, &bundled.absent)?;
            // The files of a commit never change, so an older list is as good.
            let known = repo.tree_file(&bundled.commit).exists();
            if let Some(tree) = bundled.tree().filter(|_| !known) {
                repo.put_tree(&bundled.commit, &tree)?;
            }
            repo.sync_commit(&bundled.commit, bundled.present().map(|file| &file.path), &bundled.absent)?;
        }
        for (repo, bundled) in &self.repos {
            let id = repo.id.to_string();
            let of_repo =
                self.refs.iter().filter(|change| change.repository == id && change.new == bundled.commit);
            for change in of_repo.filter(|change| !change.kept) {
                repo.set_ref(&change.name, &change.new)?;
            }
            repo.sync_refs()?;
        }
        Ok(())
    }

    /// Lets only one import write to each repository.
    fn lock(&self) -> Result<Vec<File>> {
        let repos: BTreeMap<&RepoId, &PlainRepo> =
            self.repos.iter().map(|(repo, _)| (&repo.id, repo)).collect();
        repos.into_iter().map(|(id, repo)| repo.lock().doing(|| format!("lock {id}"))).collect()
    }

    fn store_blobs(&self, progress: BundleProgress<'_>) -> Result<()> {
        let root = self.cache.path();
        let on_disk = |job: &Job<'_>| job.facts.size.next_multiple_of(DISK_BLOCK);
        let left = AtomicU64::new(self.jobs.iter().map(on_disk).sum());
        require_space(root, left.load(Ordering::Relaxed))?;
        for (repo, _) in &self.repos {
            fs::create_dir_all(repo.dir().join("blobs"))?;
        }
        let (small, large): (Vec<&Job<'_>>, Vec<_>) =
            self.jobs.iter().partition(|job| job.facts.size <= SMALL);
        for (threads, jobs) in [(SMALL_THREADS, small), (LARGE_THREADS, large)] {
            let stored = until_error(threads, &jobs, |job| {
                self.store(job, progress)?;
                left.fetch_sub(on_disk(job), Ordering::Relaxed);
                Ok(())
            });
            stored.map_err(|e| explain_full(e, root, left.load(Ordering::Relaxed)))?;
        }
        Ok(())
    }

    fn store(&self, job: &Job<'_>, progress: BundleProgress<'_>) -> Result<()> {
        // Nobody else uses this name, because the repository is locked.
        let temporary = job.target.with_file_name(format!("{}{TEMPORARY}", job.etag));
        let write = || {
            let mut file = File::create(&temporary)?;
            let mut sum = BlobSum::new(job.etag, job.facts.size);
            self.read(job, |data| {
                sum.update(data);
                file.write_all(data).doing(|| format!("write {}", temporary.display()))?;
                progress(data.len() as u64);
                Ok(())
            })?;
            let sha256 = sum.finish(job.etag)?;
            if job.facts.sha256.is_some_and(|expected| expected != sha256) {
                return Err(Error::new(
                    Kind::Corrupt,
                    format!("the content of blob {} is damaged", job.etag),
                ));
            }
            file.sync_all()?;
            drop(file);
            Ok(fs::rename(&temporary, &job.target)?)
        };
        write().map_err(|e| {
            drop(fs::remove_file(&temporary));
            if e.kind() == Kind::Corrupt { e.context(self.advice(job)) } else { e }
        })
    }

    /// What to do if the content of a blob is wrong.
    fn advice(&self, job: &Job<'_>) -> String {
        if let Source::Cache(path) = &job.source {
            return format!(
                "{} reads as damaged; run `hfcache verify --remove`, which repairs or removes it, and repeat the import",
                path.display()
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
    fn read(&self, job: &Job<'_>, mut take: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        if let Source::Cache(path) = &job.source {
            let name = path.display().to_string();
            let file = open(path).doing(|| format!("open {name}"))?;
            return read_range(&file, &name, 0, job.facts.size, take);
        }
        let pieces = &job.facts.pieces;
        for (number, piece) in pieces.iter().enumerate() {
            let Some(part) = self.manifest.parts.get(piece.part) else { continue };
            let file = File::open(self.dir.join(&part.name)).doing(|| format!("open {}", part.name))?;
            let name = entry_name(job.etag, (pieces.len() > 1).then_some(number));
            let mut expected = Some(PartEntry { name, size: piece.size });
            read_range(&file, &part.name, piece.offset, BLOCK + piece.size, |data| match expected.take() {
                Some(entry) => {
                    let (header, content) = data.split_at(BLOCK as usize);
                    check_header(header, &entry)?;
                    take(content)
                }
                None => take(data),
            })?;
        }
        Ok(())
    }
}

impl Job<'_> {
    /// The numbers of the parts that it reads.
    fn parts(&self) -> impl Iterator<Item = usize> {
        self.facts.pieces.iter().map(|piece| piece.part)
    }
}

/// Works on several items at a time, and starts no more after an error.
fn until_error<T: Sync>(threads: usize, items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let failed = AtomicBool::new(false);
    let done = each_on(threads, items, |item| match failed.load(Ordering::Relaxed) {
        true => Ok(()),
        false => work(item).inspect_err(|_| failed.store(true, Ordering::Relaxed)),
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
        (offset, size) = (offset + now, size - now);
    }
    Ok(())
}
