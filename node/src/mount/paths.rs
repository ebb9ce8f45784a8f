//! Paths on this machine and in the tree.

use anyhow::bail;
use hfcache_base::access::{READ, SEARCH, User, depends_on_acl, may};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::outside_view;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::{HUB, RepoId};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// Translates between paths in the mount and paths in the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountPaths {
    /// The mount point, with symbolic links resolved.
    pub mount: PathBuf,
    /// Path from the root of the tree to the root of the mount.
    pub subdir: Vec<Vec<u8>>,
}

impl MountPaths {
    pub fn new(mount: &Path, subdir: &Path) -> Self {
        Self { mount: real(mount), subdir: names(subdir).unwrap_or_default() }
    }

    /// Translates a path on this machine to one from the root of the tree. Fails outside the mount.
    pub fn names(&self, path: &Path) -> Result<Vec<Vec<u8>>> {
        let outside = || {
            let path = path.display();
            let mount = self.mount.display();
            Error::new(Kind::Invalid, format!("{path} is not in this node's mount, {mount}"))
        };
        let below = path.strip_prefix(&self.mount).map_err(|_| outside())?;
        let mut all = self.subdir.clone();
        all.extend(names(below).ok_or_else(outside)?);
        Ok(all)
    }

    /// Looks up a path on this machine without following symbolic links.
    pub fn find(&self, view: &dyn MetaView, path: &Path) -> Result<Attr> {
        look_up(view, &self.names(path)?).map_err(|e| match e.kind() {
            kind @ Kind::NotFound => does_not_exist(kind, path),
            kind @ Kind::NotDirectory => Error::new(kind, format!("{} is below a file", path.display())),
            _ => e,
        })
    }

    /// Finds a path for an ordinary user, who must have permission to see it. A directory must be readable.
    pub fn find_for(&self, view: &dyn MetaView, path: &Path, user: Option<&User>) -> Result<Attr> {
        let Some(user) = user else { return self.find(view, path) };
        let found = self.look_up_for(view, &self.names(path)?, user).and_then(|attr| {
            if attr.kind == FileKind::Directory {
                require(view, user, &attr, READ)?;
            }
            Ok(attr)
        });
        found.map_err(|e| match e.kind() {
            kind @ Kind::AccessDenied => {
                Error::new(kind, format!("you do not have permission to read {}", path.display()))
            }
            kind @ (Kind::NotFound | Kind::NotDirectory) => does_not_exist(kind, path),
            _ => e,
        })
    }

    /// Looks up a path from the root of the tree as an ordinary user, who sees nothing outside the mount, and
    /// must be able to search all directories above.
    pub fn look_up_for(&self, view: &dyn MetaView, names: &[Vec<u8>], user: &User) -> Result<Attr> {
        let below = names.strip_prefix(self.subdir.as_slice()).ok_or(Kind::AccessDenied)?;
        below.iter().try_fold(look_up(view, &self.subdir)?, |at, name| {
            require(view, user, &at, SEARCH)?;
            view.lookup(at.ino, name)
        })
    }

    /// Translates a path from the root of the tree to one from the root of the mount; `None` if it is
    /// outside.
    fn below<'a>(&self, path: &'a [u8]) -> Option<&'a Path> {
        let shown: PathBuf = self.subdir.iter().map(|name| OsStr::from_bytes(name)).collect();
        Path::new(OsStr::from_bytes(path)).strip_prefix(shown).ok()
    }

    /// Formats a path from the root of the tree for users: as a path on this machine if it is in the mount.
    pub fn describe(&self, path: &[u8]) -> String {
        match self.below(path) {
            // Joining an empty path would add a slash.
            Some(below) if below.as_os_str().is_empty() => self.mount.display().to_string(),
            Some(below) => self.mount.join(below).display().to_string(),
            None => format!("(tree)/{}", OsStr::from_bytes(path).display()),
        }
    }
}

fn does_not_exist(kind: Kind, path: &Path) -> Error {
    Error::new(kind, uncached(path).unwrap_or_else(|| format!("{} does not exist", path.display())))
}

/// What to say if the directory of a repository is missing. Commands take its name, so the user may not know the path.
pub fn uncached(path: &Path) -> Option<String> {
    let id = RepoId::from_directory(path.file_name()?.as_bytes())?;
    let is_in_cache = path.parent()?.ends_with(HUB);
    is_in_cache.then(|| format!("{id} is not in the cache: {} does not exist", path.display()))
}

/// Fails if the user may not do all of `want` with an inode.
pub fn require(view: &dyn MetaView, user: &User, attr: &Attr, want: u32) -> Result<()> {
    let acl = if depends_on_acl(Some(user), attr) {
        view.xattr(attr.ino, ACCESS)?.map(|value| Acl::parse(&value)).transpose()?.flatten()
    } else {
        None
    };
    if may(Some(user), attr, acl.as_ref(), want) { Ok(()) } else { Err(Kind::AccessDenied.into()) }
}

/// Looks up a path from the root of the tree.
pub fn look_up(view: &dyn MetaView, names: &[Vec<u8>]) -> Result<Attr> {
    names.iter().try_fold(view.attr(InodeId::ROOT)?, |at, name| view.lookup(at.ino, name))
}

/// Splits a path into names, ignoring a leading slash; `None` if it contains `..`.
pub fn names(path: &Path) -> Option<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => names.push(name.as_bytes().to_vec()),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return None,
        }
    }
    Some(names)
}

/// Resolves a path that a user typed: the node has another working directory.
pub fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    as_text(real(path))
}

/// Resolves the parent of a path, but not the path itself: there may now be a symbolic link where something
/// else was deleted.
pub fn resolve_parent(path: &Path) -> anyhow::Result<PathBuf> {
    as_text(real_parent(path))
}

/// Requests are JSON.
fn as_text(path: PathBuf) -> anyhow::Result<PathBuf> {
    if path.to_str().is_none() {
        bail!("{} is not valid UTF-8; use a parent directory", path.display());
    }
    Ok(path)
}

fn real_parent(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => real(parent).join(name),
        _ => absolute,
    }
}

/// Resolves symbolic links and `..` in the part of a path that exists.
fn real(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for above in absolute.ancestors() {
        if let (Ok(real), Ok(rest)) = (std::fs::canonicalize(above), absolute.strip_prefix(above)) {
            let real = outside_view(&real);
            // Joining an empty path would add a slash.
            return if rest.as_os_str().is_empty() { real } else { real.join(rest) };
        }
    }
    absolute
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(subdir: &str) -> MountPaths {
        MountPaths { mount: "/mnt/hf".into(), subdir: names(subdir.as_ref()).unwrap() }
    }

    #[test]
    fn a_path_in_the_mount_becomes_names_from_the_root() {
        let list = |names: &[&str]| -> Vec<Vec<u8>> { names.iter().map(|n| n.as_bytes().to_vec()).collect() };
        assert_eq!(paths("").names("/mnt/hf".as_ref()).unwrap(), list(&[]));
        assert_eq!(paths("").names("/mnt/hf/hub/x".as_ref()).unwrap(), list(&["hub", "x"]));
        assert_eq!(paths("/team/a/").names("/mnt/hf/hub".as_ref()).unwrap(), list(&["team", "a", "hub"]));
        for outside in ["/mnt", "/mnt/hfx", "/mnt/hf/../x", "mnt/hf"] {
            let error = paths("").names(outside.as_ref()).unwrap_err();
            assert!(error.to_string().contains("/mnt/hf"), "{outside}: {error}");
        }
        assert_eq!(names("a/../b".as_ref()), None);
    }

    #[test]
    fn names_from_the_root_become_a_path_where_the_mount_shows_them() {
        assert_eq!(paths("").describe(b"team/hub"), "/mnt/hf/team/hub");
        assert_eq!(paths("").describe(b""), "/mnt/hf");
        assert_eq!(paths("team").describe(b"team/hub"), "/mnt/hf/hub");
        assert_eq!(paths("team").describe(b"team"), "/mnt/hf");
        assert_eq!(paths("other").describe(b"team/hub"), "(tree)/team/hub");
    }

    #[test]
    fn the_part_of_a_path_that_exists_is_resolved() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = std::fs::canonicalize(temporary.path()).unwrap();
        std::fs::create_dir(dir.join("a")).unwrap();
        std::os::unix::fs::symlink("a", dir.join("link")).unwrap();
        assert_eq!(real(&dir.join("link")), dir.join("a"));
        assert_eq!(real(&dir.join("link/gone/x")), dir.join("a/gone/x"));
        assert_eq!(real_parent(&dir.join("link")), dir.join("link"));
        assert_eq!(real_parent(&dir.join("link/x/y")), dir.join("a/x/y"));
        assert_eq!(real_parent("/".as_ref()), PathBuf::from("/"));
    }

    #[test]
    fn paths_are_those_of_what_the_mount_shows() {
        for (shown, path, wanted) in [
            ("", "a/b", Some("a/b")),
            ("", "", Some("")),
            ("a", "a/b", Some("b")),
            ("a", "a", Some("")),
            ("a", "ab/c", None),
            ("a/b", "a", None),
        ] {
            assert_eq!(paths(shown).below(path.as_bytes()), wanted.map(Path::new), "{shown} {path}");
        }
    }
}
