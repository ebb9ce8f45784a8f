//! A directory tree: each name with its attributes and content.

use crate::pattern::hex;
use crate::xattr;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Descriptions by path.
pub(super) type Tree = BTreeMap<String, String>;

/// Creates a directory that is open to all users.
pub(super) fn fresh(dir: &Path) {
    fs::create_dir(dir).unwrap_or_else(|error| panic!("create {}: {error}", dir.display()));
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).expect("open it to all users");
}

pub(super) fn remove(dir: &Path) {
    fs::remove_dir_all(dir).unwrap_or_else(|error| panic!("remove {}: {error}", dir.display()));
}

/// Short content as it is, long content as a hash.
pub(super) fn digest(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=8 => format!("{:?}", String::from_utf8_lossy(bytes)),
        len => format!("{len} bytes {}", &hex(&Sha256::digest(bytes))[..16]),
    }
}

fn kind(found: &fs::Metadata) -> &'static str {
    let kind = found.file_type();
    match () {
        () if kind.is_dir() => "directory",
        () if kind.is_file() => "file",
        () if kind.is_symlink() => "link",
        () if kind.is_fifo() => "pipe",
        () if kind.is_socket() => "socket",
        () => "device",
    }
}

/// The attributes of an inode, except for its times.
pub(super) fn described(found: &fs::Metadata) -> String {
    let size = if found.is_dir() { 0 } else { found.size() };
    let mode = found.mode() & 0o7777;
    let links = found.nlink();
    let uid = found.uid();
    let gid = found.gid();
    format!("{} {mode:04o} {links} {uid}:{gid} {size}", kind(found))
}

/// Everything below a directory.
pub(super) fn of(dir: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut inodes = BTreeMap::new();
    walk(dir, "", &mut tree, &mut inodes);
    tree
}

fn walk(dir: &Path, name: &str, tree: &mut Tree, inodes: &mut BTreeMap<u64, String>) {
    let mut entries: Vec<fs::DirEntry> =
        fs::read_dir(dir).expect("list").map(|entry| entry.expect("list")).collect();
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let path = format!("{name}/{}", entry.file_name().to_string_lossy());
        let found = fs::symlink_metadata(entry.path()).expect("stat an entry");
        let mut text = described(&found);
        if found.is_file() {
            text += &format!(" {}", digest(&fs::read(entry.path()).expect("read a file")));
        } else if found.is_symlink() {
            text += &format!(" -> {:?}", fs::read_link(entry.path()).expect("read a link"));
        }
        for name in xattr::list(&entry.path()).expect("list attributes") {
            let value = xattr::get(&entry.path(), &name).expect("read an attribute");
            text += &format!(" {name}={}", digest(&value));
        }
        if !found.is_dir() {
            // Hard links show the first name of their inode.
            let first = inodes.entry(found.ino()).or_insert_with(|| path.clone());
            text += &format!(" = {first}");
        }
        tree.insert(path.clone(), text);
        if found.is_dir() {
            walk(&entry.path(), &path, tree, inodes);
        }
    }
}

/// One line for each path that differs.
pub(super) fn difference(seen: &Tree, native: &Tree) -> Vec<String> {
    let names = seen.keys().chain(native.keys());
    let mut lines: Vec<String> = names
        .filter(|name| seen.get(*name) != native.get(*name))
        .map(|name| {
            let show = |tree: &Tree| tree.get(name).cloned().unwrap_or_else(|| "nothing".into());
            format!("{name} is {}, but {} on ext4", show(seen), show(native))
        })
        .collect();
    lines.sort();
    lines.dedup();
    lines
}
