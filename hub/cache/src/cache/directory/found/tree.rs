//! A tree of folders named `ORG/NAME`, as many sites keep their models. Datasets and spaces are in directories
//! of those names, as in the addresses of the Hub.

use super::is_stray;
use crate::cache::directory::place::DiskPlace;
use hfcache_layout::paths::SNAPSHOTS;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use std::io::Result;
use std::path::{Path, PathBuf};

/// Names that are only at the top of a repository.
const MARKS: [&str; 6] =
    [".git", ".gitattributes", ".cache", "config.json", "adapter_config.json", "model_index.json"];
const WEIGHTS: [&str; 5] = [".safetensors", ".gguf", ".bin", ".onnx", ".pt"];

#[derive(Debug, Default)]
pub struct FoundTree {
    /// With the paths of their folders in the tree.
    pub repos: Vec<(RepoId, PathBuf)>,
    /// The paths of everything else.
    pub others: Vec<PathBuf>,
}

impl FoundTree {
    /// `None` unless a directory has such folders, and is no repository itself.
    pub fn at(dir: &Path) -> Result<Option<Self>> {
        let top = DiskPlace::new(dir)?;
        let is_of_repo = |name: &String| MARKS.contains(&name.as_str()) || name == SNAPSHOTS;
        if !top.is_dir() || top.names()?.iter().any(is_of_repo) {
            return Ok(None);
        }
        let mut tree = Self::default();
        tree.add_organisations(&top, Path::new(""), RepoKind::Model);
        tree.repos.sort();
        Ok((!tree.repos.is_empty()).then_some(tree))
    }

    fn add_organisations(&mut self, top: &DiskPlace, dir: &Path, kind: RepoKind) {
        for org in self.directories(top, dir) {
            let path = dir.join(&org);
            match RepoKind::from_plural(&org).filter(|_| dir.as_os_str().is_empty()) {
                Some(kind) => self.add_organisations(top, &path, kind),
                None if is_model(&top.join(&path)) => self.others.push(path),
                None => self.add_repos(top, &path, &org, kind),
            }
        }
    }

    fn add_repos(&mut self, top: &DiskPlace, dir: &Path, org: &str, kind: RepoKind) {
        for name in self.directories(top, dir) {
            let path = dir.join(&name);
            let place = top.join(&path);
            let is_repo =
                kind != RepoKind::Model || is_model(&place) || place.join("README.md").metadata().is_ok();
            match RepoId::new(kind, &format!("{org}/{name}")).filter(|_| is_repo) {
                Some(id) => self.repos.push((id, path)),
                None => self.others.push(path),
            }
        }
    }

    /// The directories in one. Its files are added to the others, and so is a directory that cannot be read.
    fn directories(&mut self, top: &DiskPlace, dir: &Path) -> Vec<String> {
        let Ok(names) = top.join(dir).names() else {
            self.others.push(dir.to_owned());
            return Vec::new();
        };
        let names = names.into_iter().filter(|name| !name.starts_with('.') && !is_stray(name));
        let (dirs, files): (Vec<_>, Vec<_>) = names.partition(|name| top.join(dir.join(name)).is_dir());
        self.others.extend(files.iter().map(|name| dir.join(name)));
        dirs
    }
}

fn is_model(dir: &DiskPlace) -> bool {
    let is_typical =
        |name: &String| MARKS.contains(&name.as_str()) || WEIGHTS.iter().any(|end| name.ends_with(end));
    dir.names().is_ok_and(|names| names.iter().any(is_typical))
}
