//! The files of a repository at one commit, and how the Hub's API describes them. Pure.

use crate::etag::{ContentHash, HashKind, git_oid, hex};
use crate::paths::split_last;
use crate::repo_id::{is_hex, split_path};
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

/// The key in [`Tree::about`] under which the import of a bundle notes what the Hub has called the repository.
pub const VISIBILITY: &str = "visibility";

/// The sizes of files, by their paths in a commit.
pub type FileSizes = BTreeMap<String, u64>;

/// The version of [`KnownTree`] that clients write.
const TREE_VERSION: u32 = 1;

/// A file, as the Hub describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepoFile {
    pub path: String,
    pub size: u64,
    /// The id of its git object. For a large file, this is its pointer.
    pub oid: String,
    pub hash: ContentHash,
}

/// The size and the blob of each file of a commit, by its path.
pub type PublishedFiles = BTreeMap<String, (u64, String)>;

/// All files of a commit, sorted by path, and what else is known about it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "KnownTree", into = "KnownTree")]
pub struct Tree {
    pub files: Vec<RepoFile>,
    /// `info`: the description of the repository by the Hub that the commit comes from. `commit`: title, date
    /// and parent of a commit that was made in this cluster. `null` if nothing is known.
    pub about: Value,
    /// Indexes into `files`, sorted by their blobs.
    by_blob: OnceLock<Vec<usize>>,
}

impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        self.files == other.files && self.about == other.about
    }
}

impl Tree {
    pub fn new(files: Vec<RepoFile>, about: Value) -> Self {
        Self { files, about, by_blob: OnceLock::new() }
    }

    /// One of which only the files are known.
    pub fn of(files: Vec<RepoFile>) -> Self {
        Self::new(files, Value::Null)
    }

    /// The files with this content.
    pub fn with_blob<'a>(&'a self, etag: &'a str) -> impl Iterator<Item = &'a RepoFile> {
        let sorted = self.by_blob.get_or_init(|| {
            let mut indexes: Vec<_> = (0..self.files.len()).collect();
            indexes.sort_by_key(|at| self.files[*at].etag());
            indexes
        });
        let first = sorted.partition_point(|at| self.files[*at].etag() < etag);
        sorted[first..].iter().map(|at| &self.files[*at]).take_while(move |file| file.etag() == etag)
    }

    /// The number of files and directories in a complete snapshot.
    pub fn names(&self) -> u64 {
        let directories: BTreeSet<&str> =
            self.files.iter().flat_map(|file| directories_above(&file.path)).collect();
        (self.files.len() + directories.len()) as u64
    }

    /// Whether the commit was made in this cluster.
    pub fn is_local(&self) -> bool {
        !self.about["commit"].is_null()
    }

    /// Whether `about` has more than the note of a bundle.
    pub fn is_described(&self) -> bool {
        let is_only_note = self.about.as_object().is_some_and(|about| about.keys().eq([VISIBILITY]));
        !self.about.is_null() && !is_only_note
    }

    pub fn file(&self, path: &str) -> Option<&RepoFile> {
        let at = self.files.binary_search_by(|file| file.path.as_str().cmp(path)).ok()?;
        Some(&self.files[at])
    }
}

/// `trees/COMMIT.json`: the complete list of files, which `huggingface_hub` stores since version 2. It
/// ignores other keys.
#[derive(Serialize, Deserialize)]
struct KnownTree {
    format_version: u32,
    files: BTreeMap<String, KnownFile>,
    #[serde(default, rename = "hfcache", skip_serializing_if = "Value::is_null")]
    about: Value,
}

#[derive(Serialize, Deserialize)]
struct KnownFile {
    size: u64,
    blob_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    lfs_sha256: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lfs_size: Option<u64>,
    /// The Xet hash, which is only written without a sha256. With both, clients would ask for the file in
    /// Xet's way.
    #[serde(skip_serializing_if = "Option::is_none")]
    xet_hash: Option<String>,
}

impl TryFrom<KnownTree> for Tree {
    type Error = &'static str;

    fn try_from(tree: KnownTree) -> Result<Self, Self::Error> {
        if tree.format_version != TREE_VERSION {
            return Err("unknown version of a list of files");
        }
        let file = |(path, file): (String, KnownFile)| {
            split_path(&path).ok_or("invalid path in a list of files")?;
            let size = file.lfs_size.unwrap_or(file.size);
            let hash =
                ContentHash::of_fields(&file.blob_id, file.lfs_sha256.as_deref(), file.xet_hash.as_deref());
            Ok::<_, Self::Error>(RepoFile { path, size, oid: file.blob_id, hash })
        };
        Ok(Self::new(tree.files.into_iter().map(file).collect::<Result<_, _>>()?, tree.about))
    }
}

impl From<Tree> for KnownTree {
    fn from(tree: Tree) -> Self {
        let known = |file: RepoFile| {
            let (lfs_sha256, xet_hash) =
                (file.sha256().map(str::to_owned), file.xet_hash().map(str::to_owned));
            let lfs_size = lfs_sha256.as_ref().map(|_| file.size);
            (file.path, KnownFile { size: file.size, blob_id: file.oid, lfs_sha256, lfs_size, xet_hash })
        };
        Self {
            format_version: TREE_VERSION,
            files: tree.files.into_iter().map(known).collect(),
            about: tree.about,
        }
    }
}

/// Parses `trees/COMMIT.json`; `None` if it is damaged or has another version.
pub fn parse_tree(json: &[u8]) -> Option<Tree> {
    serde_json::from_slice(json).ok()
}

/// The content of `trees/COMMIT.json`.
pub fn tree_file(tree: &Tree) -> Vec<u8> {
    // Text, numbers and JSON always have a JSON form.
    serde_json::to_vec(tree).unwrap_or_default()
}

/// The commit of an imported folder. The same files always give the same one, so that an import can be
/// repeated.
pub fn folder_commit(files: &[RepoFile]) -> String {
    let listed: String = files.iter().map(|file| format!("{} {}\0", file.etag(), file.path)).collect();
    git_oid(listed.as_bytes())
}

/// What git stores instead of an LFS file.
pub fn lfs_pointer(sha256: &str, size: u64) -> String {
    format!("version https://git-lfs.github.com/spec/v1\noid sha256:{sha256}\nsize {size}\n")
}

/// The hash and size in such a pointer.
pub fn parse_lfs_pointer(text: &[u8]) -> Option<(String, u64)> {
    let mut lines = std::str::from_utf8(text).ok()?.strip_prefix("version https://git-lfs.")?.lines().skip(1);
    let sha256 = lines.next()?.strip_prefix("oid sha256:").filter(|sha256| is_hex(sha256, 64))?;
    Some((sha256.to_owned(), lines.next()?.strip_prefix("size ")?.parse().ok()?))
}

impl RepoFile {
    /// A file of which only the hash is known.
    pub fn of_hash(path: String, hash: ContentHash, size: u64) -> Self {
        let oid = match hash.kind {
            HashKind::Sha256 => git_oid(lfs_pointer(&hash.name, size).as_bytes()),
            // The Hub does not say what such a pointer looks like.
            HashKind::Xet => git_oid(hash.name.as_bytes()),
            HashKind::GitSha1 | HashKind::GitSha256 => hash.name.clone(),
        };
        Self { path, size, oid, hash }
    }

    pub fn lfs_file(path: String, sha256: String, size: u64) -> Self {
        Self::of_hash(path, ContentHash::new(HashKind::Sha256, sha256), size)
    }

    /// A file of which only the name of its blob is known.
    pub fn of_blob(path: String, etag: String, size: u64) -> Self {
        let kind = ContentHash::of_name(&etag).kind;
        Self::of_hash(path, ContentHash::new(kind, etag), size)
    }

    /// The name of its blob.
    pub fn etag(&self) -> &str {
        &self.hash.name
    }

    /// Whether a client may have given its blob this name. For want of a sha256, some take the id of the pointer.
    pub fn is_named(&self, etag: &str) -> bool {
        etag == self.etag() || self.hash.kind == HashKind::Xet && etag == self.oid
    }

    pub const fn is_large(&self) -> bool {
        self.hash.kind.is_large()
    }

    /// The sha256 of a file in LFS; `None` for other files.
    pub fn sha256(&self) -> Option<&str> {
        (self.hash.kind == HashKind::Sha256).then(|| self.etag())
    }

    fn xet_hash(&self) -> Option<&str> {
        (self.hash.kind == HashKind::Xet).then(|| self.etag())
    }

    fn lfs(&self, id: &str) -> Option<Value> {
        let sha256 = self.sha256()?;
        Some(json!({ id: sha256, "size": self.size, "pointerSize": lfs_pointer(sha256, self.size).len() }))
    }

    /// The file as JSON, as in the description of a repository.
    pub fn sibling(&self, with_blobs: bool) -> Value {
        let mut sibling = json!({ "rfilename": self.path });
        if with_blobs {
            sibling["size"] = self.size.into();
            sibling["blobId"] = self.oid.clone().into();
            sibling["lfs"] = self.lfs("sha256").unwrap_or_default();
            if let Some(hash) = self.xet_hash() {
                sibling["xetHash"] = hash.into();
            }
        }
        sibling
    }
}

/// All directories above a path, the nearest first.
pub fn directories_above(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(path.rsplit_once('/'), |(dir, _)| dir.rsplit_once('/')).map(|(dir, _)| dir)
}

/// The directories of a repository, with ids that change with their content, as git's do.
fn directories(files: &[RepoFile]) -> BTreeMap<&str, String> {
    let mut found: BTreeMap<&str, Context> = BTreeMap::new();
    for file in files {
        for dir in directories_above(&file.path) {
            let hash = found.entry(dir).or_insert_with(|| Context::new(&SHA1_FOR_LEGACY_USE_ONLY));
            hash.update(file.path.as_bytes());
            hash.update(file.oid.as_bytes());
        }
    }
    found.into_iter().map(|(dir, hash)| (dir, hex(hash.finish()))).collect()
}

/// What is at a path.
#[derive(Clone, Debug)]
pub enum RepoEntry<'a> {
    File(&'a RepoFile),
    Directory { path: &'a str, oid: String },
}

impl RepoEntry<'_> {
    /// The entry as JSON, as in the answers to `tree` and `paths-info`.
    pub fn to_json(&self) -> Value {
        match self {
            Self::Directory { path, oid } => {
                json!({ "type": "directory", "oid": oid, "size": 0, "path": path })
            }
            Self::File(file) => {
                let RepoFile { path, size, oid, .. } = file;
                let mut entry = json!({ "type": "file", "oid": oid, "size": size, "path": path });
                if let Some(lfs) = file.lfs("oid") {
                    entry["lfs"] = lfs;
                }
                if let Some(hash) = file.xet_hash() {
                    entry["xetHash"] = hash.into();
                }
                entry
            }
        }
    }
}

/// The files below a directory (`""`: the whole repository).
pub fn below<'a>(files: &'a [RepoFile], dir: &str) -> &'a [RepoFile] {
    let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
    let rest = &files[files.partition_point(|file| file.path < prefix)..];
    &rest[..rest.partition_point(|file| file.path.starts_with(&prefix))]
}

/// The entries of a directory, or everything below it. `None` if there is no such directory.
pub fn tree<'a>(files: &'a [RepoFile], under: &str, recursive: bool) -> Option<Vec<RepoEntry<'a>>> {
    let files = Some(below(files, under)).filter(|files| under.is_empty() || !files.is_empty())?;
    let is_listed = |path: &str| path.len() > under.len() && (recursive || split_last(path).0 == under);
    let directories = directories(files).into_iter().filter(|(path, _)| is_listed(path));
    let directories = directories.map(|(path, oid)| RepoEntry::Directory { path, oid });
    Some(directories.chain(files.iter().filter(|file| is_listed(&file.path)).map(RepoEntry::File)).collect())
}

/// The files and directories at these paths; others are left out.
pub fn entries_at<'a>(tree: &'a Tree, paths: impl Iterator<Item = &'a str>) -> Vec<RepoEntry<'a>> {
    // Once for all paths, and only if one of them is a directory.
    let all = LazyCell::new(|| directories(&tree.files));
    let entry = |path: &'a str| match tree.file(path) {
        Some(file) => Some(RepoEntry::File(file)),
        None if below(&tree.files, path).is_empty() => None,
        None => all.get(path).map(|oid| RepoEntry::Directory { path, oid: oid.clone() }),
    };
    paths.filter_map(|path| entry(path.trim_matches('/'))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, sha256: Option<&str>) -> RepoFile {
        let oid = git_oid(path.as_bytes());
        RepoFile { path: path.into(), size: 5, hash: ContentHash::of_fields(&oid, sha256, None), oid }
    }

    fn files() -> Vec<RepoFile> {
        let big = "ab".repeat(32);
        vec![
            file("README.md", None),
            file("data/a/1.parquet", Some(&big)),
            file("data/b.txt", None),
            file("database", None),
        ]
    }

    fn paths(entries: Option<Vec<RepoEntry<'_>>>) -> Vec<String> {
        entries.unwrap().iter().map(|entry| entry.to_json()["path"].as_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn ids_are_those_of_git() {
        // `printf hello | git hash-object --stdin`, and the same for a pointer.
        assert_eq!(git_oid(b"hello"), "b6fc4c620b67d95f953a5c1c1230aaab5db5a1b0");
        let pointer = lfs_pointer(&"0".repeat(64), 123_456_789);
        assert_eq!(pointer.len(), 134);
        assert!(pointer.ends_with("\nsize 123456789\n"));
    }

    #[test]
    fn a_tree_is_listed_by_level_or_as_a_whole() {
        let files = files();
        assert_eq!(paths(tree(&files, "", false)), ["data", "README.md", "database"]);
        assert_eq!(paths(tree(&files, "data", false)), ["data/a", "data/b.txt"]);
        assert_eq!(paths(tree(&files, "data", true)), ["data/a", "data/a/1.parquet", "data/b.txt"]);
        assert_eq!(tree(&files, "", true).unwrap().len(), 6);
        assert!(tree(&files, "dat", true).is_none() && tree(&files, "README.md", true).is_none());
        let entries = tree(&files, "data/a", false).unwrap();
        let entry = entries[0].to_json();
        let lfs = json!({ "oid": "ab".repeat(32), "size": 5, "pointerSize": 126 });
        assert_eq!((&entry["type"], &entry["lfs"]), (&json!("file"), &lfs));
    }

    #[test]
    fn a_directory_has_another_id_when_a_file_in_it_changes() {
        let before = files();
        let mut after = files();
        after[1].oid = git_oid(b"new");
        let before = directories(&before);
        let after = directories(&after);
        assert!(before["data"] != after["data"] && before["data/a"] != after["data/a"]);
        assert!(before["data"].len() == 40);
    }

    #[test]
    fn files_are_found_by_their_content() {
        let big = "ab".repeat(32);
        let tree = Tree::of([files(), vec![file("twin", Some(&big))]].concat());
        let found = |etag| tree.with_blob(etag).map(|file| file.path.as_str()).collect::<Vec<_>>();
        assert_eq!((found(&big), found("0")), (vec!["data/a/1.parquet", "twin"], vec![]));
        assert_eq!(tree.names(), 7);
    }

    #[test]
    fn unknown_paths_are_left_out() {
        let tree = Tree::of(files());
        let found = entries_at(&tree, ["data", "gone", "/README.md", "data/a/"].into_iter());
        assert_eq!(paths(Some(found)), ["data", "README.md", "data/a"]);
    }

    #[test]
    fn the_list_of_a_client_is_read_without_xet() {
        let json = json!({ "format_version": 1, "files": {
            "a.bin": { "size": 7, "blob_id": "b1", "lfs_sha256": "s1", "lfs_size": 7, "xet_hash": "x1" },
            "b/c": { "size": 2, "blob_id": "b2" },
        }});
        let tree = parse_tree(json.to_string().as_bytes()).unwrap();
        let found = &tree.files;
        assert_eq!((found[0].sha256(), found[1].path.as_str()), (Some("s1"), "b/c"));
        assert!(!RepoEntry::File(&found[0]).to_json().to_string().contains("xet"));
        assert!(!found[0].sibling(true).to_string().contains("xet"));
        assert_eq!(parse_tree(json.to_string().replace("_version\":1", "_version\":2").as_bytes()), None);
        assert_eq!(parse_tree(json.to_string().replace("b/c", "../c").as_bytes()), None);
        assert_eq!(parse_tree(b"{"), None);
        let with_more = Tree::new(tree.files, json!({ "tags": ["gguf"] }));
        assert_eq!(parse_tree(&tree_file(&with_more)), Some(with_more));
    }
}
