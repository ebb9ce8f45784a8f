//! Copies repositories from another cache, also one that jobs use at the moment. Each blob gets its name after its content was
//! checked, files of a commit appear when their blobs are there, and branches move last. So an interrupted import can be
//! repeated, and copies only what is absent.

use super::hashing::{copy, guess, hash, open};
use super::intake::{Intake, origin};
use super::parallel::each;
use super::{PlainRepo, invalid, wait};
use crate::cache::add::{Addition, NewCommit};
use crate::cache::branches::Stay;
use crate::cache::repo::SnapshotEntry;
use crate::layout::etag::Naming;
use crate::layout::origin::CommitSource;
use crate::layout::repo_id::RepoId;
use crate::layout::tree::{RepoFile, Tree};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Error, ErrorKind, Result, Seek};
use std::os::fd::AsRawFd;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Also move branches that exist already.
    pub update_refs: bool,
    /// Take the files of a commit for all of them if there is no list.
    pub complete: bool,
}

/// A file that was not imported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    pub commit: String,
    pub path: String,
    pub reason: String,
}

/// What an import has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// Files that were copied, and their size.
    pub copied: u64,
    pub bytes: u64,
    /// Names of files that are there now, with new or old content.
    pub linked: u64,
    /// Branches that were created or moved.
    pub refs: Vec<String>,
    /// Branches that mean another commit than in the source, and still do.
    pub kept_refs: Vec<String>,
    /// Branches that do not mean the commit of the source, because files of it were refused.
    pub partial_refs: Vec<String>,
    /// Other branches that have not moved.
    pub stayed: Vec<(String, Stay)>,
    /// Commits of which nobody knows whether they have more files.
    pub unlisted: Vec<String>,
    pub refused: Vec<Refused>,
}

/// A file of a commit.
struct PlannedFile {
    commit: String,
    path: String,
    /// The index of its source, or why there is none.
    source: std::result::Result<usize, String>,
}

/// Branches with their new commits, and those to leave alone.
#[derive(Default)]
struct RefChanges {
    new: Vec<(String, String)>,
    kept: Vec<String>,
}

/// Content to copy.
struct Source {
    content: PathBuf,
    size: u64,
    /// The name of the blob, if the source tells.
    etag: Option<String>,
    /// Whether the blob is already there.
    held: bool,
}

/// A repository to import.
pub struct PlainImport {
    from: PlainRepo,
    /// Where that is, with all links resolved.
    source: PathBuf,
    to: PlainRepo,
    sources: Vec<Source>,
    commits: Vec<String>,
    files: Vec<PlannedFile>,
}

impl PlainImport {
    /// Finds out what is in the source and not yet in the target.
    pub fn plan(from: &PlainRepo, to: &PlainRepo) -> Result<Self> {
        let (mut sources, mut files) = (Vec::new(), Vec::new());
        let commits = from.commits()?;
        // Several files can have the same content. It is known by its hash, or else by its inode.
        let mut known: BTreeMap<std::result::Result<String, (u64, u64)>, usize> = BTreeMap::new();
        for commit in &commits {
            let tree = Self::list(from, to, commit)?.unwrap_or_default();
            let expected: BTreeMap<&str, &str> =
                tree.files.iter().map(|file| (file.path.as_str(), file.etag())).collect();
            for SnapshotEntry { path, etag, content } in wait(from.repo.snapshot(commit))? {
                let wanted = expected.get(path.as_str()).map(|etag| (*etag).to_owned());
                let source = match content {
                    None => Err("the link leads nowhere".to_owned()),
                    Some(_) if etag.is_some() && wanted.is_some() && etag != wanted => {
                        Err("it is not the content that the list of files names".to_owned())
                    }
                    Some(content) => {
                        let (etag, size) = (etag.or(wanted), content.stat.size);
                        let key = etag.clone().ok_or(content.stat.inode);
                        Ok(*known.entry(key).or_insert_with(|| {
                            let held = etag.as_ref().is_some_and(|etag| to.has_blob(etag, size));
                            sources.push(Source { content: content.resolved, size, etag, held });
                            sources.len() - 1
                        }))
                    }
                };
                files.push(PlannedFile { commit: commit.clone(), path, source });
            }
        }
        let source = fs::canonicalize(from.dir())?;
        Ok(Self { from: from.clone(), source, to: to.clone(), sources, commits, files })
    }

    /// All files of a commit, if one of the caches knows them.
    fn list(from: &PlainRepo, to: &PlainRepo, commit: &str) -> Result<Option<Tree>> {
        let known =
            wait(to.repo.tree(commit))?.map_or_else(|| wait(from.repo.tree(commit)), |tree| Ok(Some(tree)));
        Ok(known?.map(|tree| tree.as_ref().clone()))
    }

    /// How many files there are to copy.
    pub fn files(&self) -> u64 {
        self.sources.iter().filter(|source| !source.held).count() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.sources.iter().filter(|source| !source.held).map(|source| source.size).sum()
    }

    pub fn repo(&self) -> &RepoId {
        &self.to.id
    }

    fn refs(&self, options: ImportOptions) -> Result<RefChanges> {
        let old: BTreeMap<String, String> = self.to.refs()?.into_iter().collect();
        let mut changes = RefChanges::default();
        for (name, commit) in self.from.refs()? {
            match old.get(&name) {
                // Clients take a branch without files for damage.
                _ if self.files.iter().all(|file| file.commit != commit) => {}
                Some(old) if *old == commit => {}
                Some(_) if !options.update_refs => changes.kept.push(name),
                _ => changes.new.push((name, commit)),
            }
        }
        Ok(changes)
    }

    /// What [`PlainImport::run`] would do if all content is right.
    pub fn preview(&self, options: ImportOptions) -> Result<Imported> {
        let refs = self.refs(options)?;
        let mut imported = Imported { copied: self.files(), bytes: self.bytes(), ..Imported::default() };
        for file in &self.files {
            match &file.source {
                Ok(_) => imported.linked += 1,
                Err(reason) => imported.refused.push(file.refused(reason)),
            }
        }
        imported.sort_refs(refs);
        for commit in self.commits.iter().filter(|_| !options.complete) {
            imported
                .unlisted
                .extend(Self::list(&self.from, &self.to, commit)?.is_none().then(|| commit.clone()));
        }
        Ok(imported)
    }

    /// Imports the repository, durably. `progress` gets the number of bytes of each piece. An error means that it is not complete;
    /// files with wrong content are only left out.
    pub fn run(self, options: ImportOptions, progress: &(dyn Fn(u64) + Sync)) -> Result<Imported> {
        let intake = Intake::begin(&self.to)?;
        let stored = each(&self.sources, |source| self.store(&intake, source, progress));
        let mut imported = Imported::default();
        for (source, stored) in self.sources.iter().zip(&stored) {
            match stored {
                Ok((_, false)) => {}
                Ok((_, true)) => {
                    imported.copied += 1;
                    imported.bytes += source.size;
                }
                Err(e) if is_of_source(e) => {}
                Err(e) => {
                    return Err(Error::new(e.kind(), format!("copy {}: {e}", source.content.display())));
                }
            }
        }
        let mut files: BTreeMap<&str, Vec<RepoFile>> = BTreeMap::new();
        for file in &self.files {
            let blob = file.source.clone().and_then(|index| match &stored[index] {
                Ok((etag, _)) => {
                    Ok(RepoFile::of_blob(file.path.clone(), etag.clone(), self.sources[index].size))
                }
                Err(e) => Err(e.to_string()),
            });
            match blob {
                Ok(blob) => files.entry(&file.commit).or_default().push(blob),
                Err(reason) => imported.refused.push(file.refused(&reason)),
            }
        }
        imported.linked = (self.files.len() - imported.refused.len()) as u64;
        let mut commits = Vec::new();
        for (commit, files) in files {
            let is_whole = options.complete && imported.refused.iter().all(|file| file.commit != commit);
            let links = files.iter().map(|file| (file.path.clone(), file.etag().to_owned())).collect();
            let tree = Self::list(&self.from, &self.to, commit)?
                .or(is_whole.then(|| Tree { files, ..Tree::default() }));
            imported.unlisted.extend(tree.is_none().then(|| commit.to_owned()));
            let absent = wait(self.from.repo.absent(commit))?;
            commits.push(NewCommit { commit: commit.to_owned(), tree, files: links, absent });
        }
        let refs = imported.sort_refs(self.refs(options)?);
        let origin = origin(CommitSource::Import { path: self.from.cache.path().display().to_string() });
        let stayed = intake.finish(&Addition { commits, refs, origin })?;
        imported.refs.retain(|name| !stayed.contains_key(name));
        imported.stayed = stayed.into_iter().collect();
        Ok(imported)
    }

    /// Copies a blob unless it is there. Returns its name, and whether it was copied.
    fn store(
        &self,
        intake: &Intake,
        source: &Source,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(String, bool)> {
        if let Some(etag) = source.etag.as_ref().filter(|_| source.held) {
            return Ok((etag.clone(), false));
        }
        let of_source = |e: Error| Error::new(ErrorKind::InvalidData, e.to_string());
        let from = open(&source.content).map_err(of_source)?;
        let etag = match &source.etag {
            Some(etag) => etag.clone(),
            None => {
                self.require_inside(&from).map_err(of_source)?;
                let etag = hash(&from, guess(&from).map_err(of_source)?, &|_| ())?;
                (&from).rewind()?;
                etag
            }
        };
        if intake.has_blob(&etag, source.size) {
            progress(source.size);
            return Ok((etag, false));
        }
        intake.store(&etag, |file| match copy(&from, file, Naming::of(&etag), progress)? == etag {
            true => Ok(()),
            false => Err(invalid("the content is damaged")),
        })?;
        Ok((etag, true))
    }

    /// Without a hash that proves what the content is, only takes files of the source. Otherwise, its owner could replace a
    /// directory by a link and get files that only the user of this command may read.
    fn require_inside(&self, file: &File) -> Result<()> {
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        if path.starts_with(&self.source) {
            Ok(())
        } else {
            Err(invalid("a link leads out of the repository"))
        }
    }
}

/// Whether an error only concerns the file that was to be imported.
fn is_of_source(e: &Error) -> bool {
    e.kind() == ErrorKind::InvalidData
}

impl PlannedFile {
    fn refused(&self, reason: &str) -> Refused {
        Refused { commit: self.commit.clone(), path: self.path.clone(), reason: reason.to_owned() }
    }
}

impl Imported {
    /// Returns the branches whose commits are imported as a whole. Clients without a network would load others and fail in the
    /// middle.
    fn sort_refs(&mut self, refs: RefChanges) -> Vec<(String, String)> {
        let is_whole =
            |(_, commit): &(String, String)| self.refused.iter().all(|file| file.commit != *commit);
        let (whole, partial): (Vec<_>, Vec<_>) = refs.new.into_iter().partition(is_whole);
        self.refs = whole.iter().map(|(name, _)| name.clone()).collect();
        self.partial_refs = partial.into_iter().map(|(name, _)| name).collect();
        self.kept_refs = refs.kept;
        whole
    }
}
