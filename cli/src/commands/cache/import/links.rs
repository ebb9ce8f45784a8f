//! Makes a tree of links with the layout of an imported tree, which can take its place.

use crate::commands::prelude::*;
use hfcache_base::access::{READ, SEARCH};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_cache::FoundTree;
use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, getxattr, lsetxattr};
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Component;

/// The directory in the mount below which each imported tree is at its own absolute path.
const IMPORTED: &str = "imported";
const ACL_MAX: usize = 64 << 10;

pub(super) struct LinkTree<'a> {
    tree: &'a FoundTree,
    top: PathBuf,
    /// Paths in the tree, with where they lead.
    links: Vec<(PathBuf, PathBuf)>,
}

/// Resolves `..` without asking the file system.
fn normalized(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

/// Makes a directory that the same users may enter as the old one. Only its new owner may write there, because anybody
/// else could lead the next import astray with a link.
fn make_like(new: &Path, old: &Path) -> Result<()> {
    if new.symlink_metadata().is_ok_and(|about| !about.is_dir()) {
        fs::remove_file(new)?;
    }
    if !new.exists() {
        fs::DirBuilder::new().mode(0o700).create(new)?;
    }
    let about = old.metadata()?;
    let mut value = Vec::with_capacity(ACL_MAX);
    let has_list = getxattr(old, ACCESS, spare_capacity(&mut value)).is_ok();
    let list = if has_list { Acl::parse(&value).ok().context("invalid access control list")? } else { None };
    let mut list = list.unwrap_or_else(|| Acl::of_mode(about.mode()));
    if about.uid() != new.metadata()?.uid() && about.mode() & 0o005 != 0o005 {
        list = list.with_user(about.uid(), Some(READ | SEARCH));
    }
    let has_group = lchown(new, None, Some(about.gid())).is_ok();
    lsetxattr(new, ACCESS, &list.to_bytes(), XattrFlags::empty())?;
    let group = if has_group { list.mode() & 0o050 } else { (list.mode() & 0o005) << 3 };
    Ok(fs::set_permissions(new, Permissions::from_mode(0o700 | group | list.mode() & 0o005))?)
}

impl<'a> LinkTree<'a> {
    pub(super) fn new(tree: &'a FoundTree, cache: &Path) -> Self {
        let mount = cache.parent().unwrap_or(cache);
        let top = mount.join(IMPORTED).join(tree.path().strip_prefix("/").unwrap_or(tree.path()));
        let follow = |(path, target): &(PathBuf, PathBuf)| {
            let old = normalized(&tree.path().join(path.parent().unwrap_or(path)).join(target));
            (
                path.clone(),
                old.strip_prefix(tree.path()).map_or_else(|_| old.clone(), |inside| top.join(inside)),
            )
        };
        Self { links: tree.links.iter().map(follow).collect(), tree, top }
    }

    pub(super) fn path(&self) -> &Path {
        &self.top
    }

    pub(super) fn add(&mut self, path: PathBuf, target: PathBuf) {
        self.links.push((path, target));
    }

    /// Jobs may be using it, so each link is replaced in one step. If it `is_complete`, what the tree no longer has goes.
    pub(super) fn write(&self, is_complete: bool) -> Result<()> {
        let mut above: Vec<_> = self.top.ancestors().zip(self.tree.path().ancestors()).skip(1).collect();
        above.reverse();
        for (new, old) in above {
            make_like(new, old)?;
        }
        for dir in &self.tree.dirs {
            make_like(&self.top.join(dir), &self.tree.path().join(dir))?;
        }
        for (path, target) in &self.links {
            let link = self.top.join(path);
            if link.read_link().is_ok_and(|old| old == *target) {
                continue;
            }
            if link.symlink_metadata().is_ok_and(|about| about.is_dir()) {
                fs::remove_dir_all(&link)?;
            }
            let temporary = link.with_file_name(format!(".link-{}", std::process::id()));
            symlink(target, &temporary)?;
            fs::rename(&temporary, &link)?;
        }
        if is_complete { self.remove_others() } else { Ok(()) }
    }

    fn remove_others(&self) -> Result<()> {
        let kept: BTreeSet<&PathBuf> =
            self.links.iter().map(|(path, _)| path).chain(&self.tree.dirs).collect();
        for dir in &self.tree.dirs {
            for entry in fs::read_dir(self.top.join(dir))? {
                let entry = entry?;
                if !kept.contains(&dir.join(entry.file_name())) {
                    fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()))?;
                }
            }
        }
        Ok(())
    }
}
