//! Copies repositories from another cache or a folder, also one that jobs use at the moment. Each blob gets
//! its name after its content was checked, files of a commit appear when their blobs are there, and branches
//! move last. So an interrupted import can be repeated, and copies only what is absent.

use super::found::{FoundCommit, FoundContent, FoundRepo};
use super::hashing::{copy, guess, hash, require_inside, true_kind};
use super::import_session::{ImportSession, origin};
use super::parallel::each;
use super::{PlainRepo, invalid, wait};
use crate::cache::add::{Addition, ImportOutcome, NewCommit, Unpublished};
use crate::cache::branches::NotMovedReason;
use crate::cache::records::Claims;
use hfcache_layout::card::README;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::in_place::{InPlace, Stamps};
use hfcache_layout::origin::CommitSource;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::{RepoFile, Tree};
use std::collections::BTreeMap;
use std::fs::FileTimes;
use std::io::{Error, ErrorKind, Result};

const HAS_TOKEN: &str = "contains an access token; take that out, and repeat the import";

#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Whether to move branches that exist already.
    pub update_refs: bool,
    /// Whether to store only names and hashes, and leave the content where it is.
    pub in_place: bool,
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
    pub stayed: Vec<(String, NotMovedReason)>,
    /// Commits of which nobody knows whether they have more files.
    pub unlisted: Vec<String>,
    /// How many files had no hash to check.
    pub unchecked: u64,
    /// Files that do not belong to the repository.
    pub skipped: Vec<String>,
    /// The skipped files that no tool has left behind.
    pub left_out: Vec<String>,
    pub refused: Vec<Refused>,
    /// Files that were left out because they contain a token. Their commit is complete without them.
    pub with_tokens: Vec<Refused>,
    /// What else the user should know.
    pub notes: Vec<String>,
}

/// A file of a commit.
struct PlannedFile {
    commit: String,
    path: String,
    /// The index of its source and its own content, or why there is none.
    source: std::result::Result<(usize, FoundContent), String>,
}

/// Branches with their new commits, and those to leave alone.
#[derive(Default)]
struct RefChanges {
    new: Vec<(String, String)>,
    kept: Vec<String>,
}

/// Content to copy.
struct Source {
    content: FoundContent,
    /// The hash that it must have, if anything tells.
    hash: Option<ContentHash>,
    /// Whether the blob is already there.
    held: bool,
}

/// A repository to import.
pub struct PlainImport {
    from: FoundRepo,
    to: PlainRepo,
    sources: Vec<Source>,
    files: Vec<PlannedFile>,
}

impl PlainImport {
    /// Finds out what is in the source and not yet in the target. Fails if the source has no files.
    pub fn plan(mut from: FoundRepo, to: &PlainRepo) -> Result<Self> {
        let mut sources = Vec::new();
        let mut files = Vec::new();
        // Several files can have the same content. It is known by its hash, or else by its inode.
        let mut known: BTreeMap<std::result::Result<String, (u64, u64)>, usize> = BTreeMap::new();
        for found in &mut from.commits {
            let mut content_check = wait(to.repo.content_check(&found.commit))?;
            let is_listed = found.tree.is_some();
            if let Some(tree) = &found.tree {
                content_check.admit_list(tree).map_err(Error::other)?;
            }
            found.tree = content_check.list().cloned();
            for (path, content) in std::mem::take(&mut found.files) {
                if content_check.lacks(&path) && !is_listed {
                    let is_unchecked = content.is_ok_and(|content| content.etag.is_none());
                    found.unchecked = found.unchecked.saturating_sub(is_unchecked.into());
                    from.skipped.push(path);
                    continue;
                }
                let listed = content_check.blob_at(&path).map(str::to_owned);
                let source = content.and_then(|content| {
                    if let Some(etag) = &content.etag {
                        content_check.admit_file(&path, etag).map_err(|e| e.to_string())?;
                    }
                    let content = FoundContent { etag: content.etag.or(listed), ..content };
                    let index =
                        *known.entry(content.etag.clone().ok_or(content.inode)).or_insert_with(|| {
                            let held =
                                content.etag.as_ref().is_some_and(|etag| to.has_blob(etag, content.size));
                            let listed = content_check
                                .list()
                                .and_then(|list| list.file(&path))
                                .map(|file| file.hash.clone());
                            let hash = listed.or_else(|| content.etag.as_deref().map(ContentHash::of_name));
                            sources.push(Source { content: content.clone(), hash, held });
                            sources.len() - 1
                        });
                    Ok((index, content))
                });
                files.push(PlannedFile { commit: found.commit.clone(), path, source });
            }
        }
        if files.is_empty()
            && let Some(path) = from.with_tokens.first()
        {
            return Err(invalid(format!("{path} in {} {HAS_TOKEN}", from.dir.display())));
        }
        if files.is_empty() {
            return Err(invalid(format!(
                "{} has no files to import; if its links were lost, copy it again with `rsync -a` or `tar`",
                from.dir.display()
            )));
        }
        Ok(Self { from, to: to.clone(), sources, files })
    }

    /// What is known before anything is copied.
    fn outcome(&self) -> Imported {
        let unchecked = self.from.commits.iter().map(|found| found.unchecked).sum();
        let token = |path: &String| Refused {
            commit: self.from.commits.first().map(|found| found.commit.clone()).unwrap_or_default(),
            path: path.clone(),
            reason: format!("it {HAS_TOKEN}"),
        };
        Imported {
            unchecked,
            skipped: self.from.skipped.clone(),
            left_out: self.from.added_files().cloned().collect(),
            with_tokens: self.from.with_tokens.iter().map(token).collect(),
            ..Imported::default()
        }
    }

    /// How many files there are to copy.
    pub fn files(&self) -> u64 {
        self.sources.iter().filter(|source| !source.held).count() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.sources.iter().filter(|source| !source.held).map(|source| source.content.size).sum()
    }

    pub fn repo(&self) -> &RepoId {
        &self.to.id
    }

    fn refs(&self, options: ImportOptions) -> Result<RefChanges> {
        let old: BTreeMap<String, String> = self.to.refs()?.into_iter().collect();
        let mut changes = RefChanges::default();
        for (name, commit) in self.from.refs.iter().cloned() {
            let is_empty = self.from.commits.iter().any(|found| found.commit == commit && found.is_empty());
            match old.get(&name) {
                // Clients take a branch without files for damage.
                _ if !is_empty && self.files.iter().all(|file| file.commit != commit) => {}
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
        let mut imported = self.outcome();
        if !options.in_place {
            (imported.copied, imported.bytes) = (self.files(), self.bytes());
        }
        for file in &self.files {
            match &file.source {
                Ok(_) => imported.linked += 1,
                Err(reason) => imported.refused.push(file.refused(reason)),
            }
        }
        imported.sort_refs(refs);
        let unlisted = self.from.commits.iter().filter(|found| found.tree.is_none() && !found.is_whole);
        imported.unlisted = unlisted.map(|found| found.commit.clone()).collect();
        Ok(imported)
    }

    /// Imports the repository, durably. `progress` gets the number of bytes of each piece. An error means
    /// that it is not complete; files with wrong content are only left out.
    pub fn run(self, options: ImportOptions, progress: &(dyn Fn(u64) + Sync)) -> Result<Imported> {
        let session = ImportSession::begin(&self.to, self.from.restriction.as_ref())?;
        let is_staged =
            |new: &FoundContent| new.etag.as_ref().is_some_and(|etag| session.has_blob(etag, new.size));
        let missing = self.sources.iter().filter(|source| !source.held && !is_staged(&source.content));
        let stored = if options.in_place {
            self.stage_cards(&session);
            each(&self.sources, |source| Ok((self.hash_of(source)?, false)))
        } else {
            session.reserve(missing.map(|source| source.content.size).sum())?;
            each(&self.sources, |source| self.store(&session, source, progress))
        };
        let mut imported = self.outcome();
        for (source, stored) in self.sources.iter().zip(&stored) {
            match stored {
                Ok((_, false)) => {}
                Ok((_, true)) => {
                    imported.copied += 1;
                    imported.bytes += source.content.size;
                }
                Err(e) if is_of_source(e) => {}
                Err(e) => {
                    return Err(Error::new(e.kind(), format!("copy {}: {e}", source.content.place.shown())));
                }
            }
        }
        let mut files: BTreeMap<&str, Vec<RepoFile>> = BTreeMap::new();
        let mut stamps = Stamps::new();
        for file in &self.files {
            let blob = file.source.clone().and_then(|(index, content)| {
                let (hash, _) = stored[index].as_ref().map_err(Error::to_string)?;
                let place = content.place.below().strip_prefix(self.from.place.below());
                let place = place.map(|place| place.display().to_string()).unwrap_or_default();
                if options.in_place && !InPlace::places(&file.commit, &file.path, &hash.name).contains(&place)
                {
                    return Err("its content is not at its path; import it without --in-place".to_owned());
                }
                if options.in_place || self.from.is_folder() {
                    stamps.insert(place, (content.stamp, hash.name.clone()));
                }
                Ok(RepoFile::of_hash(file.path.clone(), hash.clone(), content.size))
            });
            match blob {
                Ok(blob) => files.entry(&file.commit).or_default().push(blob),
                Err(reason) => imported.refused.push(file.refused(&reason)),
            }
        }
        imported.linked = (self.files.len() - imported.refused.len()) as u64;
        let mut commits = Vec::new();
        for found in &self.from.commits {
            let files = match files.remove(found.commit.as_str()) {
                Some(files) => files,
                None if found.is_empty() => Vec::new(),
                None => continue,
            };
            let FoundCommit { commit, tree, is_whole, absent, unchecked, .. } = found.clone();
            let is_whole = is_whole && imported.refused.iter().all(|file| file.commit != commit);
            let links = files.iter().map(|file| (file.path.clone(), file.etag().to_owned())).collect();
            let sizes = files.iter().map(|file| (file.path.clone(), file.size));
            let left_out = if options.in_place { sizes.collect() } else { BTreeMap::new() };
            let tree = if tree.is_none() && is_whole { Some(Tree::of(files)) } else { tree };
            if tree.is_none() && !self.from.is_folder() {
                imported.unlisted.push(commit.clone());
            }
            commits.push(NewCommit {
                commit,
                tree,
                files: links,
                absent,
                left_out,
                unchecked,
                is_from_hub: false,
            });
        }
        let refs = imported.sort_refs(self.refs(options)?);
        let mut origin = origin(CommitSource::Import { path: self.from.source.clone() });
        origin.import.clone_from(&self.from.facts);
        origin.in_place = options.in_place.then(|| InPlace {
            tree: self.from.place.top().display().to_string(),
            path: self.from.place.below().components().as_path().display().to_string(),
        });
        let claims = Claims::new(self.from.restriction.clone(), self.from.records.clone());
        let outcome = session.finish(&Addition {
            continues: false,
            shares_data: self.sources.iter().any(|source| session.can_share(&source.content)),
            stamps,
            commits,
            refs,
            keeps_refs: !options.update_refs,
            aliases: self.from.aliases.clone(),
            origin,
            claims,
        })?;
        imported.notes = session.notes(&outcome);
        let ImportOutcome { stayed, unpublished, .. } = outcome;
        imported.refs.retain(|name| !stayed.contains_key(name));
        imported.stayed = stayed.into_iter().collect();
        imported.unlisted.retain(|commit| {
            !wait(self.to.repo.records().of(commit)).is_ok_and(|record| record.has_hub_list())
        });
        for Unpublished { commit, path, differs, denial } in unpublished {
            imported.linked -= 1;
            if differs {
                imported.refused.push(Refused {
                    commit,
                    path,
                    reason: denial.unwrap_or_else(|| "the Hub has published other content".into()),
                });
            } else {
                imported.left_out.push(path.clone());
                imported.skipped.push(path);
            }
        }
        Ok(imported)
    }

    /// Returns the hash of a file. Only reads the content if nothing else tells the hash.
    fn hash_of(&self, source: &Source) -> Result<ContentHash> {
        if let Some(hash) = &source.hash {
            return Ok(hash.clone());
        }
        let from = source.content.place.open().map_err(of_source)?;
        require_inside(&from, &self.from.dir).map_err(of_source)?;
        let kind = guess(&from).map_err(of_source)?;
        Ok(ContentHash::new(kind, hash(&from, kind, &|_| ())?.name))
    }

    /// Shows the node the cards of new commits, because the rules of the site may ask for their licence.
    fn stage_cards(&self, session: &ImportSession) {
        let is_new = |commit: &str| !matches!(self.to.commit(commit), Ok(Some(_)));
        for file in self.files.iter().filter(|file| file.path == README && is_new(&file.commit)) {
            if let Ok((index, _)) = &file.source {
                // Without it, the licence is unknown.
                let _may_fail = self.store(session, &self.sources[*index], &|_| ());
            }
        }
    }

    /// Copies a blob unless it is there. Returns its hash, and whether it was copied.
    fn store(
        &self,
        session: &ImportSession,
        source: &Source,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(ContentHash, bool)> {
        let FoundContent { place, size, accessed, .. } = &source.content;
        if source.held
            && let Some(hash) = &source.hash
        {
            return Ok((hash.clone(), false));
        }
        let wanted = self.hash_of(source)?;
        let from = place.open().map_err(of_source)?;
        if session.has_blob(&wanted.name, *size) {
            progress(*size);
            return Ok((wanted, false));
        }
        let mut kind = wanted.kind;
        session.store(&wanted.name, |file| {
            if !copy(&from, file, kind, progress)?.has(&wanted.name) {
                kind = true_kind(file, &wanted, &|_| ())?.ok_or_else(|| invalid("the content is damaged"))?;
            }
            // Eviction goes by the last use in the other cache.
            file.set_times(FileTimes::new().set_accessed(*accessed))
        })?;
        Ok((ContentHash { kind, ..wanted }, true))
    }
}

fn of_source(e: Error) -> Error {
    Error::new(ErrorKind::InvalidData, e.to_string())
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
    /// Returns the branches whose commits are imported as a whole. Clients without a network would load
    /// others and fail in the middle.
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
