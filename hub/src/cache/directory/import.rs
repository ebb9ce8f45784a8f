//! Copies repositories from another cache, also one that jobs use at the moment. Each blob gets its name after its content was
//! checked, files of a commit appear when their blobs are there, and branches move last. So an interrupted import can be
//! repeated, and copies only what is absent.

use super::hashing::{copy, guess, hash, open};
use super::parallel::each;
use super::{PlainRepo, SnapshotEntry, invalid, names, random};
use crate::layout::etag::Naming;
use crate::layout::repo_id::RepoId;
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{Error, ErrorKind, Result, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

/// Ends the name of a blob that is being imported.
pub(crate) const TEMPORARY: &str = ".import.incomplete";

#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Also move branches that exist already.
    pub update_refs: bool,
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
            let tree = from.tree(commit)?.unwrap_or_default();
            let expected: BTreeMap<&str, &str> =
                tree.files.iter().map(|file| (file.path.as_str(), file.etag())).collect();
            for SnapshotEntry { path, etag, content } in from.snapshot(commit)? {
                let wanted = expected.get(path.as_str()).map(|etag| (*etag).to_owned());
                let source = match content {
                    None => Err("the link leads nowhere".to_owned()),
                    Some(_) if etag.is_some() && wanted.is_some() && etag != wanted => {
                        Err("it is not the content that the list of files names".to_owned())
                    }
                    Some((content, about)) => {
                        let etag = etag.or(wanted);
                        let key = etag.clone().ok_or((about.dev(), about.ino()));
                        Ok(*known.entry(key).or_insert_with(|| {
                            let held = etag.as_ref().is_some_and(|etag| {
                                // Too short if the machine lost power.
                                fs::metadata(to.blob(etag)).is_ok_and(|old| old.size() == about.size())
                            });
                            sources.push(Source { content, size: about.size(), etag, held });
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
        imported.kept_refs = refs.kept;
        imported.sort_refs(refs.new, |_, _| Ok(()))?;
        Ok(imported)
    }

    /// Imports the repository, durably. `progress` gets the number of bytes of each piece. An error means that it is not complete;
    /// files with wrong content are only left out.
    pub fn run(self, options: ImportOptions, progress: &(dyn Fn(u64) + Sync)) -> Result<Imported> {
        fs::create_dir_all(self.to.dir().join("blobs"))?;
        let _lock = self.to.lock()?;
        let stored = each(&self.sources, |source| self.store(source, progress));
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
        if stored.iter().all(Result::is_err) {
            // The same for an empty repository. Removes nothing that has content.
            let _ = fs::remove_dir(self.to.dir().join("blobs")).and_then(|()| fs::remove_dir(self.to.dir()));
        } else {
            self.import_lists()?;
        }
        let linked = each(&self.files, |file| {
            let etag = match &file.source {
                Ok(index) => stored[*index].as_ref().map(|(etag, _)| etag).map_err(ToString::to_string),
                Err(reason) => Err(reason.clone()),
            };
            match etag {
                Ok(etag) => self.to.link(&file.commit, &file.path, etag).map(|()| None),
                Err(reason) => Ok(Some(file.refused(&reason))),
            }
        });
        for refused in linked {
            match refused? {
                Some(refused) => imported.refused.push(refused),
                None => imported.linked += 1,
            }
        }
        for commit in &self.commits {
            let files = self.files.iter().filter(|file| file.commit == *commit).map(|file| &file.path);
            self.to.sync_commit(commit, files, &self.to.absent(commit)?)?;
        }
        let refs = self.refs(options)?;
        imported.kept_refs = refs.kept;
        imported.sort_refs(refs.new, |name, commit| self.to.set_ref(name, commit))?;
        self.to.sync_refs()?;
        Ok(imported)
    }

    /// Copies a blob unless it is there. Returns its name, and whether it was copied.
    fn store(&self, source: &Source, progress: &(dyn Fn(u64) + Sync)) -> Result<(String, bool)> {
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
                if self.to.blob(&etag).exists() {
                    progress(source.size);
                    return Ok((etag, false));
                }
                (&from).rewind()?;
                etag
            }
        };
        // Two files without a known hash can turn out to have the same content.
        let temporary = format!("{etag}.{:08x}{TEMPORARY}", random()?);
        self.to.create_at(&format!("blobs/{etag}"), |blob| {
            let temporary = blob.with_file_name(&temporary);
            let write = || {
                let mut file = File::options().read(true).write(true).create_new(true).open(&temporary)?;
                if copy(&from, &mut file, Naming::of(&etag), progress)? != etag {
                    return Err(invalid("the content is damaged"));
                }
                // Closing a file does not tell whether its content was stored.
                file.sync_all()?;
                drop(file);
                fs::rename(&temporary, blob)
            };
            write().inspect_err(|_| drop(fs::remove_file(&temporary)))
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

    /// Copies the lists of files, and the marks of files that do not exist.
    fn import_lists(&self) -> Result<()> {
        for commit in &self.commits {
            if let Some(tree) = self.from.tree(commit)?
                && self.to.tree(commit)?.is_none()
            {
                self.to.put_tree(commit, &tree)?;
            }
            self.to.mark_absent(commit, &self.from.absent(commit)?)?;
        }
        Ok(())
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
    /// Sets the branches whose commits were imported as a whole. Clients without a network would load others and fail in the
    /// middle.
    fn sort_refs(
        &mut self,
        refs: Vec<(String, String)>,
        set: impl Fn(&str, &str) -> Result<()>,
    ) -> Result<()> {
        for (name, commit) in refs {
            if self.refused.iter().any(|refused| refused.commit == commit) {
                self.partial_refs.push(name);
            } else {
                set(&name, &commit)?;
                self.refs.push(name);
            }
        }
        Ok(())
    }
}

impl PlainRepo {
    /// Lets only one import write to a repository. So temporary files of others are left by interrupted ones.
    pub(crate) fn lock(&self) -> Result<File> {
        let dir = self.dir().with_file_name(".locks").join(self.id.directory());
        fs::create_dir_all(&dir)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        let file = options.open(dir.join("import.lock"))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(e)) => return Err(e),
            Err(TryLockError::WouldBlock) => {
                let busy =
                    "another import is writing to this repository; repeat the command when that has finished";
                return Err(Error::new(ErrorKind::ResourceBusy, busy));
            }
        }
        for name in names(&self.dir().join("blobs"))? {
            if name.ends_with(TEMPORARY) {
                self.at(&format!("blobs/{name}"), |blob| fs::remove_file(blob))?;
            }
        }
        Ok(file)
    }
}
