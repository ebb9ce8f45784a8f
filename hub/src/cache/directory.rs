//! A cache in an ordinary directory: on a laptop, on another file system, or in the mount. Same layout as [`crate::cache::cluster`].
//! All calls block.
//!
//! ```text
//! scan       what is in a repository           pins      revisions to keep
//! verify     damaged and missing files         remove    revisions, and what only they need
//! import     copies from another cache         evict     which revisions to remove
//! hashing    content and its name              parallel  several files at a time
//! beneath    changes that no link leads elsewhere     sync      makes names durable
//! ```

mod beneath;
pub mod evict;
pub(crate) mod hashing;
pub mod import;
pub(crate) mod parallel;
pub mod pins;
mod remove;
pub mod scan;
pub(crate) mod sync;
pub mod verify;

use crate::layout::repo_id::{RepoId, is_hex, split_path};
use crate::layout::revision::{commit_of_entry, find_commit, is_ref, parse_ref, ref_names};
use crate::layout::tree::{RepoFile, Tree, parse_tree, tree_file};
use hfcache_base::meta::Timestamp;
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// Largest `trees/COMMIT.json` to read.
const TREE_MAX: u64 = 64 << 20;
/// Largest file in `refs`.
const REF_MAX: u64 = 4 << 10;
/// Most files of a commit.
const FILES_MAX: usize = 1_000_000;

/// `HF_HUB_CACHE`.
#[derive(Clone, Debug)]
pub struct PlainCache(PathBuf);

/// A file of a commit that is in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainFile {
    /// In the repository.
    pub path: String,
    pub size: u64,
    /// The sha256 of an LFS file, else the git id; `None` if the cache does not tell.
    pub etag: Option<String>,
    /// Where the content is, with all links resolved.
    pub content: PathBuf,
    /// Device and inode number. Files with the same content have the same one.
    pub inode: (u64, u64),
    /// When the content was last read. File systems usually record this once a day.
    pub accessed: Timestamp,
}

/// A name in a snapshot.
pub(crate) struct SnapshotEntry {
    pub(crate) path: String,
    /// As in [`PlainFile`].
    pub(crate) etag: Option<String>,
    /// `None` for a link that leads nowhere.
    pub(crate) content: Option<(PathBuf, Metadata)>,
}

/// Whether this can be the name of a blob: a sha256 or a git id.
fn is_etag(text: &str) -> bool {
    is_hex(text, 40) || is_hex(text, 64)
}

/// `None` if there is no such file or directory.
fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(e),
    }
}

/// The names in a directory, sorted; none if it does not exist. Leaves out names that are not UTF-8.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>> {
    let Some(entries) = if_found(fs::read_dir(dir))? else { return Ok(Vec::new()) };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok());
    }
    names.sort();
    Ok(names)
}

pub(crate) fn read_small(path: &Path, max: u64) -> Result<Option<Vec<u8>>> {
    let Some(file) = if_found(hashing::open(path))? else { return Ok(None) };
    let mut content = Vec::new();
    file.take(max + 1).read_to_end(&mut content)?;
    if content.len() as u64 > max { Err(ErrorKind::FileTooLarge.into()) } else { Ok(Some(content)) }
}

/// All files and links below a directory, sorted, with their paths in it. Does not follow links.
fn names_below(dir: &Path) -> Result<Vec<String>> {
    let (mut found, mut todo) = (Vec::new(), vec![String::new()]);
    while let Some(prefix) = todo.pop() {
        let Some(entries) = if_found(fs::read_dir(dir.join(&prefix)))? else { continue };
        for entry in entries {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            match if_found(entry.file_type())? {
                Some(kind) if kind.is_dir() => todo.push(format!("{prefix}{name}/")),
                Some(_) => found.push(format!("{prefix}{name}")),
                None => {}
            }
            if found.len() + todo.len() > FILES_MAX {
                return Err(invalid(format!("there are more than {FILES_MAX} files in {}", dir.display())));
            }
        }
    }
    found.sort();
    Ok(found)
}

fn timestamp(seconds: i64, nanoseconds: i64) -> Timestamp {
    Timestamp(seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds))
}

/// Resolves all links in a path. `dirs` remembers those of directories, because most files are in the same one.
fn resolve(path: &Path, dirs: &mut HashMap<PathBuf, PathBuf>) -> Result<PathBuf> {
    let is_link = fs::read_link(path).map_or_else(|e| e.kind() != ErrorKind::InvalidInput, |_| true);
    let (Some(dir), Some(name), false) = (path.parent(), path.file_name(), is_link) else {
        return fs::canonicalize(path);
    };
    if let Some(dir) = dirs.get(dir) {
        return Ok(dir.join(name));
    }
    let resolved = fs::canonicalize(dir)?;
    let path = resolved.join(name);
    dirs.insert(dir.to_owned(), resolved);
    Ok(path)
}

/// The files behind the names in a snapshot.
fn with_content(entries: Vec<SnapshotEntry>) -> Result<Vec<PlainFile>> {
    let (mut files, mut dirs) = (Vec::new(), HashMap::new());
    for SnapshotEntry { path, etag, content } in entries {
        let Some((content, about)) = content else { continue };
        let Some(content) = if_found(resolve(&content, &mut dirs))? else { continue };
        let accessed = timestamp(about.atime(), about.atime_nsec());
        let inode = (about.dev(), about.ino());
        files.push(PlainFile { path, size: about.size(), etag, content, inode, accessed });
    }
    Ok(files)
}

/// The regular file at a path, following links; `None` if there is none.
fn regular_file(path: &Path) -> Result<Option<Metadata>> {
    match if_found(fs::metadata(path)) {
        Ok(found) => Ok(found.filter(Metadata::is_file)),
        Err(e) if e.raw_os_error() == Some(libc::ELOOP) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Distinguishes temporary files, also those of other nodes.
fn random() -> Result<u32> {
    let mut random = [0; 4];
    SystemRandom::new().fill(&mut random).map_err(|_| Error::other("get random bytes"))?;
    Ok(u32::from_le_bytes(random))
}

fn invalid(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, what.into())
}

impl PlainCache {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// All repositories, sorted by directory.
    pub fn repos(&self) -> Result<Vec<PlainRepo>> {
        let names = names(&self.0)?;
        let ids = names.iter().filter_map(|name| RepoId::from_directory(name.as_bytes()));
        Ok(ids.map(|id| self.repo(id)).collect())
    }

    /// A repository, whether it exists or not.
    pub fn repo(&self, id: RepoId) -> PlainRepo {
        PlainRepo { dir: self.0.join(id.directory()), id }
    }
}

/// A repository in an ordinary directory.
#[derive(Clone, Debug)]
pub struct PlainRepo {
    pub id: RepoId,
    dir: PathBuf,
}

impl PlainRepo {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Everything in `refs` with its commit, sorted. Clients also store here which commit an abbreviation means.
    pub(crate) fn all_refs(&self) -> Result<Vec<(String, String)>> {
        let dir = self.dir.join("refs");
        let mut found = Vec::new();
        for name in names_below(&dir)? {
            let Some(text) = read_small(&dir.join(&name), REF_MAX)? else { continue };
            found.extend(parse_ref(&text).map(|commit| (name, commit)));
        }
        Ok(found)
    }

    /// Branches and tags with their commits, sorted.
    pub fn refs(&self) -> Result<Vec<(String, String)>> {
        let mut refs = self.all_refs()?;
        refs.retain(|(name, commit)| is_ref(name, commit));
        Ok(refs)
    }

    /// The commit of a branch or tag, or of its own full or short name; `None` if it is not in the cache.
    pub fn commit(&self, revision: &str) -> Result<Option<String>> {
        let refs = self.all_refs()?;
        for wanted in ref_names(revision) {
            if let Some((_, commit)) = refs.iter().find(|(name, _)| name == wanted) {
                return Ok(Some(commit.clone()));
            }
        }
        let commits = self.commits()?;
        Ok(find_commit(revision, commits.iter().map(String::as_str)).map(str::to_owned))
    }

    /// All commits of which something is in the cache, sorted.
    pub fn commits(&self) -> Result<Vec<String>> {
        let mut entries = names(&self.dir.join("snapshots"))?;
        entries.extend(names(&self.dir.join("trees"))?);
        let mut commits: Vec<String> =
            entries.iter().filter_map(|name| commit_of_entry(name).map(str::to_owned)).collect();
        commits.sort();
        commits.dedup();
        Ok(commits)
    }

    pub(crate) fn tree_file(&self, commit: &str) -> PathBuf {
        self.dir.join("trees").join(format!("{commit}.json"))
    }

    /// The complete list of files of a commit, whether they are in the cache or not; `None` if nobody has stored it.
    pub(crate) fn tree(&self, commit: &str) -> Result<Option<Tree>> {
        match read_small(&self.tree_file(commit), TREE_MAX) {
            Ok(json) => Ok(json.and_then(|json| parse_tree(&json))),
            // Clients create it for themselves only, and others do without.
            Err(e) if matches!(e.kind(), ErrorKind::PermissionDenied | ErrorKind::FileTooLarge) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// All names in the snapshot of a commit, sorted, also those of links that lead nowhere.
    pub(crate) fn snapshot(&self, commit: &str) -> Result<Vec<SnapshotEntry>> {
        let snapshot = self.dir.join("snapshots").join(commit);
        let mut found = Vec::new();
        for path in names_below(&snapshot)? {
            let name = snapshot.join(&path);
            // The first link leads to the blob, which may be a link to a shared one with another kind of name.
            let blob = fs::read_link(&name).ok();
            let etag = blob.as_ref().and_then(|blob| blob.file_name()?.to_str().map(str::to_owned));
            let etag = etag.filter(|etag| is_etag(etag));
            // Old clients write absolute links, which lead nowhere after the cache was moved or copied.
            let here = etag.as_ref().map(|etag| self.blob(etag));
            // Clients only write links to blobs. Others may lead to files that are not for everybody.
            let name = Some(name).filter(|_| blob.is_none() || etag.is_some());
            let mut content = None;
            for place in [here, name].into_iter().flatten() {
                if content.is_none() {
                    content = regular_file(&place)?.map(|about| (place, about));
                }
            }
            found.push(SnapshotEntry { path, etag, content });
        }
        Ok(found)
    }

    /// The files of a commit that are in the cache, sorted by path. Links that lead nowhere are left out.
    pub fn files(&self, commit: &str) -> Result<Vec<PlainFile>> {
        with_content(self.snapshot(commit)?)
    }

    /// Files that a client knows not to exist in a commit. Without these marks, clients without a network cannot know.
    pub(crate) fn absent(&self, commit: &str) -> Result<Vec<String>> {
        names_below(&self.dir.join(".no_exist").join(commit))
    }

    pub(crate) fn mark_absent(&self, commit: &str, paths: &[String]) -> Result<()> {
        let mark = |path| self.create_at(&format!(".no_exist/{commit}/{path}"), beneath::create_mark);
        paths.iter().try_for_each(mark)
    }

    /// The names of all complete blobs.
    pub(crate) fn blobs(&self) -> Result<BTreeSet<String>> {
        Ok(names(&self.dir.join("blobs"))?.into_iter().filter(|name| is_etag(name)).collect())
    }

    /// Where a blob is or will be.
    pub fn blob(&self, etag: &str) -> PathBuf {
        self.dir.join("blobs").join(etag)
    }

    /// Like [`PlainRepo::at`], but creates the directories above the name.
    pub(crate) fn create_at<T>(&self, path: &str, create: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        if let Some(dir) = self.dir.join(path).parent() {
            fs::create_dir_all(dir)?;
        }
        let lost =
            || Error::new(ErrorKind::NotFound, format!("a directory above {path} is not there, or a link"));
        self.at(path, create)?.ok_or_else(lost)
    }

    /// Creates or replaces a small file, so that readers see either the old or the new one.
    fn replace(&self, path: &str, content: &[u8]) -> Result<()> {
        let random = random()?;
        self.create_at(path, |path| {
            let temporary = path.with_added_extension(format!("{random:08x}.tmp"));
            let mut file = File::create_new(&temporary)?;
            // Closing a file does not tell whether its content was stored.
            let stored = file.write_all(content).and_then(|()| file.sync_all());
            stored
                .and_then(|()| fs::rename(&temporary, path))
                .inspect_err(|_| drop(fs::remove_file(&temporary)))
        })
    }

    /// Makes a blob, which must be complete and verified, a file of a commit.
    pub fn link(&self, commit: &str, path: &str, etag: &str) -> Result<()> {
        let names =
            split_path(path).ok_or_else(|| invalid(format!("{path:?} is not a path in a repository")))?;
        let target = PathBuf::from(format!("{}blobs/{etag}", "../".repeat(names.len() + 1)));
        self.create_at(&format!("snapshots/{commit}/{path}"), |link| {
            match symlink(&target, link) {
                Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
                linked => return linked,
            }
            if fs::read_link(link).is_ok_and(|old| old == target) {
                return Ok(());
            }
            // Whoever reads the file at the same time finds either the old or the new link.
            let temporary = link.with_added_extension(format!("{:08x}.tmp", random()?));
            symlink(target, &temporary)?;
            fs::rename(&temporary, link).inspect_err(|_| drop(fs::remove_file(&temporary)))
        })
    }

    /// Stores the complete list of files of a commit.
    pub(crate) fn put_tree(&self, commit: &str, tree: &Tree) -> Result<()> {
        self.replace(&format!("trees/{commit}.json"), &tree_file(tree))
    }

    /// Makes a branch or tag refer to a commit. Call this last: from then on, clients use the commit.
    pub fn set_ref(&self, name: &str, commit: &str) -> Result<()> {
        split_path(name).ok_or_else(|| invalid(format!("{name:?} is not the name of a branch")))?;
        self.replace(&format!("refs/{name}"), commit.as_bytes())
    }

    /// The files of a commit that are not in the cache; `None` if nobody knows its complete list.
    pub fn missing(&self, commit: &str) -> Result<Option<Vec<RepoFile>>> {
        let Some(tree) = self.tree(commit)? else { return Ok(None) };
        let held: BTreeSet<String> = self.files(commit)?.into_iter().map(|file| file.path).collect();
        Ok(Some(tree.files.into_iter().filter(|file| !held.contains(&file.path)).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::repo_id::RepoKind;

    const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
    const ETAG: &str = "b6fc4c620b67d95f953a5c1c1230aaab5db5a1b0";

    #[test]
    fn what_is_written_is_found() {
        let dir = std::env::temp_dir().join(format!("hfcache-plain-{}", std::process::id()));
        let cache = PlainCache::new(&dir);
        assert_eq!(cache.repos().unwrap().len(), 0);
        let repo = cache.repo(RepoId::new(RepoKind::Model, "acme/tiny").unwrap());
        fs::create_dir_all(repo.dir().join("blobs")).unwrap();
        fs::write(repo.blob(ETAG), "hello").unwrap();
        for path in ["config.json", "onnx/a/model.onnx"] {
            repo.link(COMMIT, path, ETAG).unwrap();
            repo.link(COMMIT, path, ETAG).unwrap();
        }
        repo.set_ref("refs/pr/1", COMMIT).unwrap();
        assert_eq!(cache.repos().unwrap()[0].id, repo.id);
        assert_eq!(repo.refs().unwrap(), [("refs/pr/1".to_owned(), COMMIT.to_owned())]);
        assert_eq!((repo.commits().unwrap(), repo.missing(COMMIT).unwrap()), (vec![COMMIT.to_owned()], None));
        let found = repo.files(COMMIT).unwrap();
        assert_eq!((found.len(), found[1].path.as_str(), found[1].size), (2, "onnx/a/model.onnx", 5));
        assert_eq!(
            (found[0].etag.as_deref(), fs::read(&found[0].content).unwrap()),
            (Some(ETAG), b"hello".to_vec())
        );
        assert!(repo.link(COMMIT, "../x", ETAG).is_err() && repo.set_ref("../x", COMMIT).is_err());

        let file = |path: &str| RepoFile { path: path.into(), size: 5, oid: ETAG.into(), sha256: None };
        let tree = Tree { files: vec![file("config.json"), file("gone")], ..Tree::default() };
        repo.put_tree(COMMIT, &tree).unwrap();
        assert_eq!(repo.missing(COMMIT).unwrap(), Some(vec![file("gone")]));
        fs::remove_dir_all(dir).unwrap();
    }
}
