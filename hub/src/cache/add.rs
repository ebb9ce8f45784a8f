//! Adds commits and files. Whoever reads the cache at the same time, on any node, finds complete files and links that lead
//! somewhere: a blob is stored first, under a hash that was checked, then the links to it, and a branch moves last.

use super::branches::Stay;
use super::io::{Locked, random_suffix};
use super::repo::{Repo, require_path};
use crate::layout::etag::{Naming, is_etag};
use crate::layout::origin::Origin;
use crate::layout::paths::{BLOBS, TREE_MAX, link_target};
use crate::layout::repo_id::{RepoId, is_commit};
use crate::layout::tree::{RepoFile, Tree, directories_above, tree_file};
use futures::FutureExt;
use hfcache_base::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What an import or upload adds to a repository, once its blobs are stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Addition {
    pub(crate) commits: Vec<NewCommit>,
    /// Branches and tags to create or move, with their commits.
    pub(crate) refs: Vec<(String, String)>,
    /// Other names, which are added unless they are taken.
    #[serde(default)]
    pub(crate) aliases: Vec<RepoId>,
    pub(crate) origin: Origin,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NewCommit {
    pub(crate) commit: String,
    pub(crate) tree: Option<Tree>,
    /// Paths with the names of their blobs.
    pub(crate) files: Vec<(String, String)>,
    pub(crate) absent: Vec<String>,
    /// See [`Origin::unchecked`].
    #[serde(default)]
    pub(crate) unchecked: u64,
}

/// The branches that have not moved.
pub(crate) type Stayed = BTreeMap<String, Stay>;

impl NewCommit {
    /// One with all of its files.
    pub(crate) fn complete(commit: &str, tree: Tree) -> Self {
        let files = tree.files.iter().map(|file| (file.path.clone(), file.etag().to_owned())).collect();
        Self { commit: commit.to_owned(), tree: Some(tree), files, ..Self::default() }
    }
}

impl Addition {
    pub(crate) fn blobs(&self) -> BTreeSet<&str> {
        self.commits.iter().flat_map(|new| &new.files).map(|(_, etag)| etag.as_str()).collect()
    }

    /// Fails unless all names are valid. They become paths in the cache.
    pub(crate) fn check(&self) -> Result<()> {
        let is_added = |commit: &String| self.commits.iter().any(|new| new.commit == *commit);
        let are_valid = self.commits.iter().all(|new| is_commit(&new.commit))
            && self.refs.iter().all(|(_, commit)| is_added(commit))
            && self.blobs().into_iter().all(is_etag);
        if !are_valid {
            return Err(Error::new(Kind::Invalid, "invalid name of a commit or blob"));
        }
        let files =
            self.commits.iter().flat_map(|new| new.files.iter().map(|(path, _)| path).chain(&new.absent));
        files.chain(self.refs.iter().map(|(name, _)| name)).try_for_each(|path| require_path(path))
    }
}

impl Repo {
    /// Returns when everything is durable. The lock is that for commits, so that nobody removes the blobs meanwhile.
    pub(crate) async fn add(&self, lock: &Locked, addition: &Addition) -> Result<Stayed> {
        addition.check()?;
        let blobs = self.blobs().await?;
        if let Some(gone) = addition.blobs().into_iter().find(|etag| !blobs.contains(*etag)) {
            let what = format!("somebody has removed blob {gone} of {} meanwhile; try again", self.id);
            return Err(Error::new(Kind::Changed, what));
        }
        for new in &addition.commits {
            self.add_commit(new, &addition.origin).await?;
        }
        let mut stayed = Stayed::new();
        for (name, commit) in &addition.refs {
            stayed.extend(self.move_ref(lock, name, commit).await?.map(|why| (name.clone(), why)));
        }
        for alias in &addition.aliases {
            self.add_alias(alias).await?;
        }
        // Also those that an interrupted command has moved.
        self.sync(self.all_refs().await?.iter().map(|(name, _)| self.id.ref_path(name))).await?;
        Ok(stayed)
    }

    async fn add_commit(&self, new: &NewCommit, origin: &Origin) -> Result<()> {
        let NewCommit { commit, tree, files, absent, unchecked } = new;
        // The files of a commit never change, so an older list is as good.
        let known = self.tree(commit).await?;
        let list = known.as_deref().or(tree.as_ref());
        let is_other = |(path, etag): &&(String, String)| {
            list.and_then(|list| list.file(path)).is_some_and(|file| file.etag() != etag)
        };
        if let Some((path, _)) = files.iter().find(is_other) {
            let what =
                format!("{path} of {}@{commit} has other content in the cache's list of files", self.id);
            return Err(Error::new(Kind::Corrupt, what));
        }
        self.record_origin(commit, &Origin { unchecked: *unchecked, ..origin.clone() }).await?;
        // Before the files, so that nobody takes the first ones for all.
        if let Some(tree) = tree.as_ref().filter(|_| known.is_none()) {
            self.put_tree(commit, tree).await?;
        }
        if list.is_some_and(|list| list.files.is_empty()) {
            self.io.make_dir(&self.id.snapshot_path(commit)).await?;
        }
        self.io.all(files.iter().map(|(path, etag)| self.link(commit, path, etag).boxed()).collect()).await?;
        let absent = absent.iter().filter(|path| list.is_none_or(|list| list.file(path).is_none()));
        let marks: Vec<String> =
            absent.map(|path| format!("{}/{path}", self.id.absent_path(commit))).collect();
        self.io.all(marks.iter().map(|mark| self.io.mark(mark)).collect()).await?;
        let others = [self.id.blob_path(""), self.id.tree_path(commit), self.id.origin_path(commit)];
        self.sync(files.iter().map(|(path, _)| self.id.file_path(commit, path)).chain(marks).chain(others))
            .await
    }

    /// Makes these paths durable, with all directories above them. Their content must be durable already.
    pub(crate) async fn sync(&self, paths: impl Iterator<Item = String>) -> Result<()> {
        let mut dirs = BTreeSet::from([String::new()]);
        for path in paths {
            dirs.extend(directories_above(&path).map(str::to_owned));
        }
        self.io.sync(&dirs.into_iter().rev().collect::<Vec<_>>()).await
    }

    /// Does nothing if the commit has an origin.
    pub(crate) async fn record_origin(&self, commit: &str, origin: &Origin) -> Result<()> {
        match self.origin(commit).await? {
            Some(_) => Ok(()),
            None => self.io.put(&self.id.origin_path(commit), &origin.to_json()).await,
        }
    }

    /// Stores the complete list of files of a commit.
    pub(crate) async fn put_tree(&self, commit: &str, tree: &Tree) -> Result<()> {
        let json = tree_file(tree);
        if json.len() as u64 > TREE_MAX {
            let what = format!("the list of files of {} is larger than {} MiB", self.id, TREE_MAX >> 20);
            return Err(Error::new(Kind::TooLarge, what));
        }
        self.io.put(&self.id.tree_path(commit), &json).await
    }

    /// Makes a blob, which must be complete and checked, a file of a commit.
    pub(crate) async fn link(&self, commit: &str, path: &str, etag: &str) -> Result<()> {
        require_path(path)?;
        let (link, target) = (self.id.file_path(commit, path), link_target(path, etag));
        if self.io.symlink(&link, &target).await? || self.io.read_link(&link).await?.as_ref() == Some(&target)
        {
            return Ok(());
        }
        // Whoever reads the file at the same time finds either the old or the new link.
        let temporary = self.id.path(&format!("{BLOBS}/link.{}.tmp", random_suffix()?));
        self.io.symlink(&temporary, &target).await?;
        let renamed = self.io.rename(&temporary, &link).await;
        if renamed.is_err() {
            self.io.remove(&temporary).await?;
        }
        renamed
    }

    /// Links a file if its content is here, or empty: clients download neither. Returns whether it is linked.
    pub(crate) async fn link_if_here(&self, commit: &str, file: &RepoFile) -> Result<bool> {
        let etag = file.etag();
        if self.blob(etag).await?.is_none() {
            if Naming::of(etag).hash(0).finish() != etag {
                return Ok(false);
            }
            self.io.mark(&self.id.blob_path(etag)).await?;
        }
        self.link(commit, &file.path, etag).await.map(|()| true)
    }

    /// The same for many files.
    pub(crate) async fn link_all_here(&self, commit: &str, files: Vec<&RepoFile>) -> Result<()> {
        let link = |file| self.link_if_here(commit, file).map(|linked| linked.map(drop)).boxed();
        self.io.all(files.into_iter().map(link).collect()).await
    }
}
