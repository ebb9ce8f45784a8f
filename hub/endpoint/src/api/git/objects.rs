//! Git's objects for a list of files, and their form in a pack. Pure.

use super::attributes::{Attributes, complete, is_attributes};
use crate::upload::attributes::ATTRIBUTES;
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use data_encoding::HEXLOWER;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use hfcache_layout::etag::{HashKind, hex};
use hfcache_layout::paths::split_last;
use hfcache_layout::tree::{RepoFile, Tree, lfs_pointer};
use std::collections::BTreeMap;
use std::io::Write;

/// With their numbers in a pack.
#[derive(Clone, Copy)]
pub(super) enum ObjectKind {
    Commit = 1,
    Tree = 2,
    Blob = 3,
}

#[derive(Clone)]
pub(super) struct Object {
    pub(super) id: String,
    kind: ObjectKind,
    content: Vec<u8>,
}

impl Object {
    fn new(kind: ObjectKind, content: Vec<u8>) -> Self {
        let name = match kind {
            ObjectKind::Commit => "commit",
            ObjectKind::Tree => "tree",
            ObjectKind::Blob => "blob",
        };
        let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hash.update(format!("{name} {}\0", content.len()).as_bytes());
        hash.update(&content);
        Self { id: hex(hash.finish()), kind, content }
    }

    /// Any change to this text, or to the titles, keeps all clones from pulling.
    pub(super) fn commit(title: &str, tree: &str, parent: Option<&str>, seconds: u64) -> Self {
        let parent = parent.map(|id| format!("parent {id}\n")).unwrap_or_default();
        let who = format!("hfcache <hfcache@localhost> {seconds} +0000");
        let text = format!("tree {tree}\n{parent}author {who}\ncommitter {who}\n\n{title}\n");
        Self::new(ObjectKind::Commit, text.into_bytes())
    }

    pub(super) fn packed(&self) -> std::io::Result<Vec<u8>> {
        let mut entry = pack_entry(self.kind, self.content.len() as u64);
        entry.write_all(&self.content)?;
        entry.finish()
    }
}

/// Begins an object in a pack. It is not compressed, because most clients are on the machine of their node.
pub(super) fn pack_entry(kind: ObjectKind, size: u64) -> ZlibEncoder<Vec<u8>> {
    // The size has four bits in the first byte, and seven in the others. The top bit says that more follow.
    let (mut header, mut byte, mut rest) = (Vec::new(), ((kind as u8) << 4) | (size & 0x0f) as u8, size >> 4);
    while rest > 0 {
        header.push(byte | 0x80);
        (byte, rest) = ((rest & 0x7f) as u8, rest >> 7);
    }
    header.push(byte);
    ZlibEncoder::new(header, Compression::none())
}

/// The files whose content goes into a pack as the cache has it.
pub(super) fn small_files(list: &Tree) -> impl Iterator<Item = &RepoFile> {
    list.files.iter().filter(|file| !file.is_large() && file.size > 0 && !is_attributes(file))
}

/// The objects of a commit, apart from itself and its [`small_files`].
pub(super) struct Snapshot {
    /// The id of its top directory.
    pub(super) root: String,
    pub(super) objects: Vec<Object>,
}

impl Snapshot {
    /// Fails with the reason why git cannot have these files.
    pub(super) fn of(list: &Tree, mut attributes: Attributes) -> Result<Self, String> {
        complete(list, &mut attributes);
        let mut objects = Vec::new();
        let mut add = |kind, content| {
            let object = Object::new(kind, content);
            let id = object.id.clone();
            objects.push(object);
            id
        };
        // The names of directories end with a slash, because git sorts them so.
        let mut dirs: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
        for (dir, text) in &attributes {
            dirs.entry(dir).or_default().insert(ATTRIBUTES.into(), add(ObjectKind::Blob, text.clone()));
        }
        for file in list.files.iter().filter(|file| !is_attributes(file)) {
            let id = match file.hash.kind {
                _ if file.size == 0 => add(ObjectKind::Blob, Vec::new()),
                HashKind::GitSha1 if file.hash.is_valid() => file.etag().to_owned(),
                HashKind::Sha256 if file.hash.is_valid() => {
                    add(ObjectKind::Blob, lfs_pointer(file.etag(), file.size).into_bytes())
                }
                _ => return Err(format!("{} has no hash that git or git-lfs can use here", file.path)),
            };
            let (dir, name) = split_last(&file.path);
            dirs.entry(dir).or_default().insert(name.to_owned(), id);
        }
        // A directory sorts after its parent, so it is finished before that.
        loop {
            let (dir, entries) = dirs.pop_last().unwrap_or_default();
            let id = add(ObjectKind::Tree, tree_content(&entries));
            if dir.is_empty() {
                return Ok(Self { root: id, objects });
            }
            let (parent, name) = split_last(dir);
            let parent = dirs.entry(parent).or_default();
            if parent.contains_key(name) {
                return Err(format!("{dir} is both a file and a directory"));
            }
            parent.insert(format!("{name}/"), id);
        }
    }
}

fn tree_content(entries: &BTreeMap<String, String>) -> Vec<u8> {
    let mut content = Vec::new();
    for (name, id) in entries {
        let (mode, name) = name.strip_suffix('/').map_or(("100644", name.as_str()), |name| ("40000", name));
        content.extend_from_slice(format!("{mode} {name}\0").as_bytes());
        content.extend(HEXLOWER.decode(id.as_bytes()).unwrap_or_default());
    }
    content
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_layout::etag::{ContentHash, git_oid};

    fn root(files: Vec<RepoFile>) -> Result<String, String> {
        Snapshot::of(&Tree::of(files), Attributes::new()).map(|snapshot| snapshot.root)
    }

    fn hello(path: &str) -> RepoFile {
        RepoFile::of_blob(path.into(), git_oid(b"hello"), 5)
    }

    #[test]
    fn ids_are_those_of_git_and_never_change() {
        // From `git write-tree` and `git commit-tree`.
        assert_eq!(root(Vec::new()).unwrap(), "4b825dc642cb6eb9a060e54bf8d69288fbee4904");
        let tree = root(["a.b", "a/b/c", "a0"].map(hello).into()).unwrap();
        assert_eq!(tree, "d226cf0a06394f2a971af9aae08dbf76a386a76a");
        assert_eq!(
            Object::commit("Revision c0", &tree, None, 7).id,
            "b02c7577471c8658b3b2ba4f4f1b67f214dfa73d"
        );
    }

    #[test]
    fn no_file_is_left_out() {
        let xet = RepoFile::of_hash("x".into(), ContentHash::new(HashKind::Xet, "0".repeat(64)), 5);
        assert!(root(vec![hello("a"), xet]).unwrap_err().starts_with("x has no hash"));
        assert!(root(vec![hello("a"), hello("a/b")]).unwrap_err().starts_with("a is both"));
    }
}
