//! Finds the parts of a tree that become repositories: those of caches, and folders.

use super::{FolderReading, FoundCache, FoundRepo, Reading, belongs_to_clients, is_stray};
use crate::cache::directory::PlainCache;
use crate::cache::directory::place::DiskPlace;
use crate::cache::directory::stored::is_in_mount;
use hfcache_layout::mirror::SNAPSHOT_DIRECTORIES;
use hfcache_layout::paths::SNAPSHOTS;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::weights::Format;
use std::io::{Error, Result};
use std::path::{Path, PathBuf};

/// Names that are only at the top of a repository.
const MARKS: [&str; 8] = [
    ".git",
    ".gitattributes",
    ".hfd",
    "config.json",
    "adapter_config.json",
    "model_index.json",
    "modules.json",
    "dataset_dict.json",
];
const DATA: [&str; 4] = [".parquet", ".arrow", ".jsonl", "dataset_info.json"];
/// What clients keep beside their cache `hub`.
const BESIDE_CACHE: [&str; 6] = ["token", "stored_tokens", "xet", "modules", "assets", "accelerate"];
/// Where clients have their cache, below a home directory.
const CACHES: &str = ".cache";
const HOME: &str = "huggingface";
const DEPTH_MAX: usize = 64;
const CARD_MAX: u64 = 1 << 20;

pub struct FoundTree {
    top: DiskPlace,
    /// The shortest paths come first, so that they get the names that several want.
    pub parts: Vec<TreePart>,
    /// The files and directories that are in no part, and that no downloader has left behind.
    pub others: Vec<PathBuf>,
    /// What cannot be read.
    pub failures: Vec<(PathBuf, Error)>,
}

pub struct TreePart {
    /// The path in the tree.
    pub path: PathBuf,
    /// What its path suggests.
    pub name: Option<RepoId>,
    pub kind: PartKind,
}

#[derive(PartialEq, Eq)]
pub enum PartKind {
    /// A repository of a cache.
    Cached,
    Folder,
}

/// How much a directory looks like the top of a repository.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    #[default]
    None,
    /// A directory in a repository can look like this, too.
    Some,
    Certain,
}

#[derive(Default)]
struct Directory {
    path: PathBuf,
    likeness: Likeness,
    is_cached: bool,
    has_data: bool,
    files: Vec<String>,
    children: Vec<Self>,
    /// The most of all directories below.
    likeness_below: Likeness,
    failure: Option<Error>,
}

fn likeness(place: &DiskPlace, names: &[&str], depth: usize) -> Likeness {
    let is_card = || place.join("README.md").read(CARD_MAX).is_ok_and(|text| text.starts_with(b"---"));
    let top = place.below().iter().next().and_then(|top| RepoKind::from_plural(top.to_str()?));
    let has_readme = depth >= 2 && names.contains(&"README.md");
    if names.iter().any(|name| MARKS.contains(name))
        || names.contains(&".cache") && place.join(".cache/huggingface/download").is_dir()
        || depth == 3 && top.is_some_and(|kind| kind != RepoKind::Model)
        || has_readme && is_card()
    {
        Likeness::Certain
    } else if has_readme || names.iter().any(|name| Format::of(name).is_some() || is_data(name)) {
        Likeness::Some
    } else {
        Likeness::None
    }
}

fn is_data(name: &str) -> bool {
    DATA.iter().any(|end| name.ends_with(end))
}

/// Whether a directory has what `datasets` has prepared, and can prepare again.
fn is_prepared(place: &DiskPlace) -> bool {
    place.names().is_ok_and(|names| names.iter().any(|name| name.ends_with(".lock") || name.contains("___")))
}

impl Directory {
    fn scan(top: &DiskPlace, path: PathBuf) -> Self {
        let (place, depth) = (top.join(&path), path.iter().count());
        let mut dir = Self { path, ..Self::default() };
        let is_repo = |name: &str| RepoId::from_directory(name.as_bytes()).is_some();
        if dir.path.file_name().is_some_and(|name| is_repo(&name.to_string_lossy())) {
            return Self { likeness: Likeness::Certain, is_cached: true, ..dir };
        }
        let entries = if depth > DEPTH_MAX { Err(Error::other("it is too deep")) } else { place.entries() };
        let entries = match entries {
            Ok(entries) => entries,
            // It may be a repository, so it must not become a part of another.
            Err(error) => return Self { likeness_below: Likeness::Certain, failure: Some(error), ..dir },
        };
        let names: Vec<&str> = entries.keys().map(String::as_str).collect();
        let is_cache = names.iter().any(|name| is_repo(name));
        dir.has_data = names.iter().any(|name| is_data(name) || *name == "dataset_dict.json")
            && names.iter().all(|name| Format::of(name).is_none() && *name != "config.json");
        dir.likeness = if is_cache { Likeness::None } else { likeness(&place, &names, depth) };
        if dir.likeness == Likeness::Certain {
            return dir;
        }
        let is_home = names.contains(&"hub") && PlainCache::found_in(&top.top().join(&dir.path)).is_some();
        for (name, kind) in &entries {
            let is_of_clients = is_cache && belongs_to_clients(name)
                || is_home
                    && (BESIDE_CACHE.contains(&name.as_str())
                        || name == "datasets" && is_prepared(&place.join(name)));
            let path = dir.path.join(name);
            if name == CACHES && PlainCache::found_in(&top.top().join(&path).join(HOME)).is_some() {
                dir.children.push(Self::scan(top, path.join(HOME)));
            } else if is_stray(name) || is_of_clients || SNAPSHOT_DIRECTORIES.contains(&name.as_str()) {
                continue;
            } else if name.starts_with('.') {
                // Hidden directories have old copies, such as those in a trash.
                dir.files.push(name.clone());
            } else if kind.is_dir() || kind.is_symlink() && !is_cache && is_link_to_repo(&top.join(&path)) {
                dir.children.push(Self::scan(top, path));
            } else if !kind.is_symlink() {
                dir.files.push(name.clone());
            }
        }
        let below = dir.children.iter().map(|child| child.likeness.max(child.likeness_below));
        dir.likeness_below = below.max().unwrap_or_default();
        dir
    }

    fn has_files(&self) -> bool {
        !self.files.is_empty() || self.children.iter().any(Self::has_files)
    }

    /// The last two names of its path, as in `ORG/NAME`, unless its own name has both.
    fn name(&self) -> Option<RepoId> {
        let mut names: Vec<&str> = self.path.iter().map(|name| name.to_str()).collect::<Option<_>>()?;
        let own = names.pop()?;
        if self.is_cached {
            return RepoId::from_directory(own.as_bytes());
        }
        let above = names.iter().rev().take(2).find_map(|name| RepoKind::from_plural(name));
        let has_data =
            self.has_data || self.children.iter().any(|child| child.has_data && child.path.ends_with("data"));
        let kind = above.unwrap_or(if has_data && self.likeness != Likeness::Certain || self.has_data {
            RepoKind::Dataset
        } else {
            RepoKind::Model
        });
        let org = names.pop().filter(|name| RepoKind::from_plural(name).is_none());
        match own.split_once("--").or(org.map(|org| (org, own))) {
            Some((org, name)) => RepoId::new(kind, &format!("{org}/{name}")),
            None => RepoId::new(kind, own),
        }
    }
}

/// Whether it leads to one outside of the tree and the cluster. That is not searched, so no link can lead in a circle.
fn is_link_to_repo(place: &DiskPlace) -> bool {
    place.resolved().is_ok_and(|target| !target.starts_with(place.top()))
        && place.metadata().is_ok_and(|about| !is_in_mount(&about))
        && place.names().is_ok_and(|names| names.iter().any(|name| MARKS.contains(&name.as_str())))
}

impl FoundTree {
    /// Scans a tree of repositories. `None` unless the directory has repositories, and is none itself.
    pub fn at(dir: &Path) -> Result<Option<Self>> {
        let top = DiskPlace::new(dir)?;
        if !top.is_dir() || top.join(SNAPSHOTS).is_dir() {
            return Ok(None);
        }
        let mut root = Directory::scan(&top, PathBuf::new());
        if let Some(error) = root.failure.take() {
            return Err(error);
        }
        let is_one = root.likeness == Likeness::Some && root.likeness_below < Likeness::Certain;
        if root.likeness_below == Likeness::None || is_one {
            return Ok(None);
        }
        let (parts, others, failures) = Default::default();
        let mut tree = Self { top, parts, others, failures };
        tree.divide(root);
        tree.parts.sort_by_key(|part| part.path.iter().count());
        Ok(Some(tree))
    }

    fn add(&mut self, mut dir: Directory) {
        let kind = match (dir.likeness, dir.likeness_below) {
            _ if dir.is_cached => PartKind::Cached,
            (Likeness::Certain, _) | (Likeness::Some, Likeness::None | Likeness::Some) => PartKind::Folder,
            (Likeness::None, Likeness::None) if dir.has_files() => return self.others.push(dir.path),
            _ => {
                return match dir.failure.take() {
                    Some(error) => self.failures.push((dir.path, error)),
                    None => self.divide(dir),
                };
            }
        };
        self.parts.push(TreePart { name: dir.name(), path: dir.path, kind });
    }

    fn divide(&mut self, dir: Directory) {
        self.others.extend(dir.files.iter().map(|name| dir.path.join(name)));
        for child in dir.children {
            self.add(child);
        }
    }

    /// The path of the tree, with links resolved.
    pub fn path(&self) -> &Path {
        self.top.top()
    }

    /// Reads a part as the repository `id`.
    pub fn read(&self, part: &TreePart, id: RepoId, reading: &FolderReading<'_>) -> Result<FoundRepo> {
        match &part.kind {
            PartKind::Cached => {
                let dir = part.path.parent().unwrap_or(&part.path);
                FoundCache { place: self.top.join(dir), aliases: Vec::new() }.repo(&id)
            }
            PartKind::Folder => FoundRepo::at(self.top.join(&part.path), Some(id), Reading::Folder(reading)),
        }
    }
}
