//! Finds repositories in whatever people bring, for imports and bundles: a cache, one of its repositories, a
//! folder from `hf download --local-dir`, a git clone, or any other folder. Changes nothing there.

mod audience;
mod cache;
mod claim;
mod folder;
mod git;
mod limits;
mod records;
mod tree;

pub use audience::importer;
pub use folder::FolderReading;
pub use tree::{FoundTree, PartKind, TreePart};

use super::hashing::true_kind;
use super::place::DiskPlace;
use super::readers::closed_among_neighbours;
use super::{PlainCache, invalid, wait};
use crate::cache::records::RepoRecords;
use hfcache_base::seam::site_files::FileStamp;
use hfcache_layout::etag::{ContentHash, is_etag};
use hfcache_layout::origin::ImportFacts;
use hfcache_layout::paths::{
    BLOBS, INCOMPLETE, NO_EXIST, PINS, REFS, SHARED_BLOBS, SNAPSHOTS, TREES, UNFINISHED,
};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::imported::Restriction;
use hfcache_layout::secrets::{SEARCHED_MAX, has_token};
use hfcache_layout::shards::with_missing_shards;
use hfcache_layout::tree::{FileSizes, Tree};
use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// A repository as it was found.
#[derive(Clone, Debug)]
pub struct FoundRepo {
    pub id: RepoId,
    /// The directory, with all links resolved.
    pub dir: PathBuf,
    pub place: DiskPlace,
    pub commits: Vec<FoundCommit>,
    pub refs: Vec<(String, String)>,
    pub aliases: Vec<RepoId>,
    /// Files that do not belong to it.
    pub skipped: Vec<String>,
    /// Files that contain an access token.
    pub with_tokens: Vec<String>,
    /// `None` if it is public.
    pub restriction: Option<Restriction>,
    /// The path under which the origins of its commits name it.
    pub source: String,
    pub facts: Option<ImportFacts>,
    /// The records, without the readers.
    pub records: RepoRecords,
    is_folder: bool,
}

#[derive(Clone, Debug, Default)]
pub struct FoundCommit {
    pub commit: String,
    pub tree: Option<Tree>,
    /// Whether that list is from the Hub, because the source has none.
    pub is_list_fetched: bool,
    /// Paths with their content, or with why there is none.
    pub files: Vec<(String, std::result::Result<FoundContent, String>)>,
    /// Whether the user says that it has no other files.
    pub is_whole: bool,
    pub absent: Vec<String>,
    /// The files whose content was evicted, or is still in a directory of the site. A backup has them in `left_out`.
    pub dropped: Vec<String>,
    /// The files of which a backup only takes the names.
    pub left_out: FileSizes,
    /// How many files have no hash from their publisher.
    pub unchecked: u64,
}

#[derive(Clone, Debug)]
pub struct FoundContent {
    pub place: DiskPlace,
    pub size: u64,
    pub accessed: SystemTime,
    /// The hash that it must have, if anything tells.
    pub etag: Option<String>,
    pub inode: (u64, u64),
    pub stamp: FileStamp,
}

impl FoundCommit {
    /// Whether it is known to have no files, as after an upload that has deleted all.
    pub fn is_empty(&self) -> bool {
        self.tree.as_ref().is_some_and(|tree| tree.is_local() && tree.files.is_empty())
    }

    /// Whether none of its files is here, as after a question about its repository, or after an eviction.
    pub fn is_only_known(&self) -> bool {
        self.files.is_empty() && !self.is_empty()
    }

    /// Takes the Hub's list for a commit that has none. Returns the paths that do not belong to it.
    pub fn take_list(&mut self, list: Tree) -> Vec<String> {
        let others = self.files.extract_if(.., |(path, _)| list.file(path).is_none());
        let others = others.map(|(path, _)| path).collect();
        for (path, content) in &mut self.files {
            let (Ok(file), Some(listed)) = (content.as_mut(), list.file(path)) else { continue };
            if file.etag.as_ref().is_none_or(|etag| listed.is_named(etag)) {
                // Whoever reads the file checks that.
                file.etag = Some(listed.etag().to_owned());
            } else {
                *content = Err("the Hub has published other content".into());
            }
        }
        self.absent.retain(|path| list.file(path).is_none());
        (self.tree, self.is_list_fetched, self.unchecked) = (Some(list), true, 0);
        others
    }

    /// Where a client has named content by its pointer, takes the hash from the list. Without one, it has none.
    fn replace_ids_of_pointers(&mut self) {
        for (path, content) in &mut self.files {
            let Ok(content) = content else { continue };
            let Some(named) = content.etag.as_deref().map(ContentHash::of_name) else { continue };
            let is_other = || {
                content
                    .place
                    .open()
                    .and_then(|file| true_kind(&file, &named, &|_| ()))
                    .is_ok_and(|kind| kind.is_none())
            };
            match self.tree.as_ref().and_then(|tree| tree.file(path)) {
                Some(listed) if listed.is_named(&named.name) => content.etag = Some(listed.etag().to_owned()),
                None if named.may_be_of_pointer(content.size) && is_other() => {
                    content.etag = None;
                    self.unchecked += 1;
                }
                _ => {}
            }
        }
    }
}

impl FoundContent {
    fn at(place: &DiskPlace, etag: Option<String>) -> Result<Self> {
        let about = place.metadata()?;
        if !about.is_file() {
            return Err(invalid("this is not a regular file"));
        }
        let inode = (about.dev(), about.ino());
        let stamp = FileStamp::from(&about);
        Ok(Self { place: place.clone(), size: about.size(), accessed: about.accessed()?, etag, inode, stamp })
    }

    fn has_token(&self) -> bool {
        self.place.read(SEARCHED_MAX).is_ok_and(|content| has_token(&content))
    }
}

/// What operating systems, tools and downloaders leave behind. Some of them keep the user's token there.
fn is_stray(path: &str) -> bool {
    const NAMES: [&str; 17] = [
        ".DS_Store",
        "Thumbs.db",
        "desktop.ini",
        "__MACOSX",
        "__pycache__",
        ".ipynb_checkpoints",
        "lost+found",
        ".git",
        ".git-credentials",
        ".netrc",
        // huggingface_hub
        ".cache",
        ".huggingface",
        ".locks",
        // hfd.sh, and ModelScope
        ".hfd",
        ".mdl",
        ".msc",
        ".mv",
    ];
    const ENDINGS: [&str; 3] = [":Zone.Identifier", ".aria2", INCOMPLETE];
    path.split('/').any(|name| {
        NAMES.contains(&name) || name.starts_with("._") || ENDINGS.iter().any(|end| name.ends_with(end))
    })
}

/// Whether clients keep something of their own under this name in a cache.
fn belongs_to_clients(name: &str) -> bool {
    name.starts_with('.')
        || is_stray(name)
        || [SHARED_BLOBS, "CACHEDIR.TAG"].contains(&name)
        || name.starts_with("version") && name.ends_with(".txt")
}

impl PlainCache {
    /// The cache that a directory is, or has in `hub`.
    pub fn found_in(dir: &Path) -> Option<Self> {
        let has_repos = |cache: &PlainCache| cache.repos().is_ok_and(|repos| !repos.is_empty());
        [PlainCache::new(dir), PlainCache::new(dir.join("hub"))].into_iter().find(has_repos)
    }

    /// The names in a cache that are neither repositories nor what clients keep there.
    pub fn others(&self) -> Result<Vec<String>> {
        let is_known =
            |name: &str| RepoId::from_directory(name.as_bytes()).is_some() || belongs_to_clients(name);
        Ok(wait(self.io().names(""))?.into_iter().filter(|name| !is_known(name)).collect())
    }
}

enum Reading<'a> {
    /// See [`FoundCache::repo_with`].
    Cache(Option<&'a BTreeMap<String, bool>>),
    Folder(&'a FolderReading<'a>),
}

/// A cache to read repositories from.
pub struct FoundCache {
    place: DiskPlace,
    aliases: Vec<(RepoId, RepoId)>,
}

impl FoundCache {
    /// The path of the cache must be as it was typed, because its links say whose rights count.
    pub fn new(cache: &PlainCache) -> Result<Self> {
        Ok(Self { place: DiskPlace::new(cache.path())?, aliases: cache.aliases()? })
    }

    pub fn repo(&self, id: &RepoId) -> Result<FoundRepo> {
        self.repo_with(id, None)
    }

    /// Reads a repository. For the backup of a cluster, `known` has the commits that its node knows, each
    /// with whether its content is left out. The mount does not list all of them.
    pub fn repo_with(&self, id: &RepoId, known: Option<&BTreeMap<String, bool>>) -> Result<FoundRepo> {
        let aliases =
            self.aliases.iter().filter(|(_, of)| of == id).map(|(alias, _)| alias.clone()).collect();
        Ok(FoundRepo {
            aliases,
            ..FoundRepo::at(self.place.join(id.directory()), Some(id.clone()), Reading::Cache(known))?
        })
    }
}

impl FoundRepo {
    /// Whether it has no content at all, as after a download that was refused.
    pub fn is_empty(&self) -> bool {
        self.commits.iter().all(|commit| commit.files.is_empty())
            && !self.place.join(BLOBS).names().unwrap_or_default().iter().any(|name| is_etag(name))
    }

    /// What somebody has put into its snapshots beside the files of their commits.
    pub fn added_files(&self) -> impl Iterator<Item = &String> {
        self.skipped.iter().filter(|path| !is_stray(path))
    }

    /// Takes the files of each commit for all of them if there is no list. Fails if their names tell otherwise.
    pub fn assume_complete(&mut self) -> Result<()> {
        for found in &mut self.commits {
            let paths = found.files.iter().map(|(path, _)| path).chain(&found.dropped);
            if found.tree.is_none()
                && let Some(path) = with_missing_shards(paths.map(String::as_str))
            {
                return Err(Error::other(format!(
                    "other shards of {path} are missing, so leave out --complete"
                )));
            }
            found.is_whole = true;
        }
        Ok(())
    }

    /// A directory with one repository. Without `name`, that of the directory or its git remote must tell.
    pub fn in_folder(dir: &Path, name: Option<RepoId>) -> Result<Self> {
        Self::read_folder(dir, name, &FolderReading::default())
    }

    pub fn read_folder(dir: &Path, name: Option<RepoId>, reading: &FolderReading<'_>) -> Result<Self> {
        Self::at(DiskPlace::new(dir)?, name, Reading::Folder(reading))
    }

    /// Whether the source was a folder or a clone, which scripts have loaded by its path.
    pub const fn is_folder(&self) -> bool {
        self.is_folder
    }

    fn at(place: DiskPlace, name: Option<RepoId>, reading: Reading<'_>) -> Result<Self> {
        let usual = FolderReading::default();
        let (known, reading) = match reading {
            Reading::Cache(known) => (known, &usual),
            Reading::Folder(reading) => (None, reading),
        };
        let dir = place.resolved()?;
        let names = place.names()?;
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        if has("manifest.json") && has("part-0001.tar") {
            return Err(invalid("this is a bundle; use `hfcache bundle import`"));
        }
        if !place.is_dir() {
            return Err(invalid("this is not a directory; if it is an archive, unpack it first"));
        }
        let is_clone = has(".git");
        let own = || RepoId::from_directory(dir.file_name()?.as_encoded_bytes());
        let id = name.or_else(own).or_else(|| if is_clone { git::remote(&place) } else { None });
        let id = id.ok_or_else(|| {
            invalid(
                "there are no repositories here, such as `models--org--name`; if these are the files of one, name it with \
                 --as ORG/NAME",
            )
        })?;
        let (commits, refs, aliases, skipped, restriction, facts, records) = Default::default();
        let is_folder = false;
        let mut repo = Self {
            id,
            dir,
            source: place.shown(),
            place,
            commits,
            refs,
            aliases,
            skipped,
            with_tokens: Vec::new(),
            restriction,
            facts,
            records,
            is_folder,
        };
        let is_cached = has_layout_of_cache(&repo);
        repo.is_folder = !is_cached;
        // A snapshot or folder has the readers of the repository that it is in.
        let is_repo = |dir: &Path| {
            dir.file_name().is_some_and(|name| RepoId::from_directory(name.as_encoded_bytes()).is_some())
        };
        let top = if is_cached {
            Some(repo.place.clone())
        } else {
            repo.dir.ancestors().position(is_repo).map(|depth| repo.place.join("../".repeat(depth)))
        };
        let before = top.as_ref().map(records::read).transpose()?;
        if is_cached {
            cache::read(&mut repo, known)?;
            repo.commits.iter_mut().for_each(FoundCommit::replace_ids_of_pointers);
            // Somebody has put the files without a hash into a snapshot.
            repo.leave_out_tokens(|content| content.etag.is_none());
        } else {
            let dir = repo.place.clone();
            let branch = folder::read(&mut repo, &dir, reading)?;
            repo.refs.push(branch);
            if repo.is_empty() {
                repo.commits.clear();
                repo.refs.clear();
            }
        }
        if let Some((top, (before, _))) = top.zip(before) {
            (repo.restriction, repo.records) = records::read(&top)?;
            // It may have been opened after a secret was removed, or closed before one was added.
            repo.restriction = repo.restriction.or(before);
        }
        if repo.restriction.is_none() && !is_cached {
            repo.restriction = closed_among_neighbours(&repo.place);
        }
        // Nobody pays for a second copy that somebody else makes under another name.
        if !is_cached || !repo.dir.ends_with(repo.id.directory()) {
            repo.records.origins.clear();
        }
        Ok(repo)
    }

    /// Moves files that contain a token to `with_tokens`. Only reads those that are `in_doubt`.
    pub fn leave_out_tokens(&mut self, in_doubt: impl Fn(&FoundContent) -> bool) {
        for found in &mut self.commits {
            let taken = found.files.extract_if(.., |(_, content)| {
                content.as_ref().is_ok_and(|content| in_doubt(content) && content.has_token())
            });
            self.with_tokens.extend(taken.map(|(path, _)| path));
        }
    }
}

fn has_layout_of_cache(repo: &FoundRepo) -> bool {
    let has = |names: &[&str]| names.iter().any(|name| repo.dir.join(name).is_dir());
    match repo.dir.file_name().and_then(|name| RepoId::from_directory(name.as_encoded_bytes())) {
        Some(_) => has(&[SNAPSHOTS, REFS, BLOBS, TREES, NO_EXIST, PINS, UNFINISHED]),
        None => has(&[SNAPSHOTS]) && has(&[REFS, BLOBS]),
    }
}
