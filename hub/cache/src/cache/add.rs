//! Adds commits and files. Whoever reads the cache at the same time, on any node, finds complete files and
//! links that lead somewhere: a blob is stored first, under a hash that was checked, then the links to it,
//! and a branch moves last.

use super::branches::NotMovedReason;
use super::content_check::ContentCheck;
use super::io::{Locked, random_suffix};
use super::pulls::pull_ref;
use super::records::{Charge, Claims, bringer};
use super::repo::{Repo, require_path};
use futures::FutureExt;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::etag::is_etag;
use hfcache_layout::in_place::Stamps;
use hfcache_layout::origin::{CommitSource, Origin};
use hfcache_layout::paths::{BLOBS, RECORD_MAX, TREE_MAX, link_target};
use hfcache_layout::pins::{Pin, Pinned};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::tree::{FileSizes, RepoFile, Tree, directories_above, tree_file};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// What an import or upload adds to a repository, once its blobs are stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Addition {
    pub commits: Vec<NewCommit>,
    /// Branches and tags to create or move, with their commits.
    pub refs: Vec<(String, String)>,
    /// Whether they are only created. Somebody else may have done that since the caller has looked.
    pub keeps_refs: bool,
    /// Other names, which are added unless they are taken.
    pub aliases: Vec<RepoId>,
    /// The origin of the commits that do not keep their own.
    pub origin: Origin,
    pub claims: Claims,
    /// Whether more commits follow, whose blobs are stored already.
    pub continues: bool,
    /// Whether the source is in the cluster, so that the blobs have the same data on the disks.
    #[serde(default)]
    pub shares_data: bool,
    /// The stamps of the files in the directory of the source. They only count in an import by root.
    pub stamps: Stamps,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NewCommit {
    pub commit: String,
    pub tree: Option<Tree>,
    /// Paths with the names of their blobs.
    pub files: Vec<(String, String)>,
    pub absent: Vec<String>,
    /// The files that get their names without their content. Only a backup and an import in place have them.
    pub left_out: FileSizes,
    /// See [`Origin::unchecked`].
    pub unchecked: u64,
    /// Whether `tree` has just come from the Hub. No import can claim that.
    #[serde(skip)]
    pub is_from_hub: bool,
}

/// The branches that have not moved.
pub type NotMoved = BTreeMap<String, NotMovedReason>;

/// What has become of an import.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportOutcome {
    pub stayed: NotMoved,
    pub unpublished: Vec<Unpublished>,
    /// How many blobs count for nobody, because they do not fit into the quotas of their payers.
    pub unpaid: u64,
}

/// A file that was left out, usually because the upstream Hub has published its commit without it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unpublished {
    pub commit: String,
    pub path: String,
    /// The Hub has other content at this path.
    pub differs: bool,
    /// Set if it is a rule of the cluster that has left the file out.
    pub denial: Option<String>,
}

impl NewCommit {
    /// One with all of its files.
    pub fn complete(commit: &str, tree: Tree) -> Self {
        let files = tree.files.iter().map(|file| (file.path.clone(), file.etag().to_owned())).collect();
        Self { commit: commit.to_owned(), tree: Some(tree), files, ..Self::default() }
    }

    /// All paths besides those in its list.
    fn paths(&self) -> impl Iterator<Item = &String> {
        self.files.iter().map(|(path, _)| path).chain(&self.absent).chain(self.left_out.keys())
    }

    /// Takes the list of the Hub instead of its own. Returns the files that do not match it, and drops them.
    pub fn conform(&mut self, list: Tree) -> Vec<Unpublished> {
        let is_other =
            |(path, etag): &mut (String, String)| list.file(path).is_none_or(|file| file.etag() != etag);
        let describe = |(path, _): (String, String)| Unpublished {
            commit: self.commit.clone(),
            differs: list.file(&path).is_some(),
            denial: None,
            path,
        };
        let dropped = self.files.extract_if(.., is_other).map(describe).collect();
        self.tree = Some(list);
        self.is_from_hub = true;
        self.unchecked = 0;
        dropped
    }
}

impl Addition {
    pub fn blobs(&self) -> BTreeSet<&str> {
        self.commits.iter().flat_map(|new| &new.files).map(|(_, etag)| etag.as_str()).collect()
    }

    /// Divides it into additions of about so many bytes of JSON, or of one commit. Those with branches come last.
    pub(crate) fn in_steps(&self, size_max: usize) -> Vec<Self> {
        let mut commits: Vec<_> = self.commits.iter().collect();
        let named: BTreeSet<_> = self.refs.iter().map(|(_, commit)| commit).collect();
        commits.sort_by_key(|new| named.contains(&new.commit));
        let mut size = 0;
        let is_last = |new: &&NewCommit| {
            let listed = new.tree.iter().flat_map(|tree| &tree.files).map(|file| &file.path);
            let paths = listed.chain(new.paths());
            size = if size >= size_max { 0 } else { size }
                + 1_000
                + paths.map(|path| path.len() + 200).sum::<usize>();
            size >= size_max
        };
        let step = |commits: &[&NewCommit]| {
            let names: BTreeSet<_> = commits.iter().map(|new| &new.commit).collect();
            let mut claims = self.claims.clone();
            claims.records.origins.retain(|commit, _| names.contains(commit));
            Self {
                commits: commits.iter().copied().cloned().collect(),
                refs: self.refs.iter().filter(|(_, commit)| names.contains(commit)).cloned().collect(),
                keeps_refs: self.keeps_refs,
                aliases: self.aliases.clone(),
                origin: self.origin.clone(),
                claims,
                continues: true,
                shares_data: self.shares_data,
                stamps: Stamps::new(),
            }
        };
        let mut steps: Vec<_> = commits.split_inclusive(is_last).map(step).collect();
        if let Some(last) = steps.last_mut() {
            last.continues = false;
            last.stamps.clone_from(&self.stamps);
        }
        steps
    }

    /// The blobs that count for somebody other than the importer. Unless a backup names their payers, that is
    /// whoever brought the oldest commit that has them.
    pub fn charges(&self) -> Vec<(String, Charge)> {
        let records = &self.claims.records;
        if let Some(payers) = &records.payers {
            let named = |etag: &str| Some((etag.to_owned(), Charge::Named(payers.of(etag)?)));
            return self.blobs().into_iter().filter_map(named).collect();
        }
        let mut commits: Vec<_> =
            self.commits.iter().map(|new| (records.origins.get(&new.commit), new)).collect();
        commits.sort_by_key(|(origin, _)| origin.map(|origin| origin.time));
        let mut first = BTreeMap::new();
        for (origin, new) in commits {
            for (_, etag) in &new.files {
                first.entry(etag).or_insert(origin.and_then(bringer));
            }
        }
        first.into_iter().filter_map(|(etag, uid)| Some((etag.clone(), Charge::BroughtBy(uid?)))).collect()
    }

    /// Fails unless all names are valid. They become paths in the cache.
    pub fn check(&self) -> Result<()> {
        let is_added = |commit: &String| self.commits.iter().any(|new| new.commit == *commit);
        let are_valid = self.commits.iter().all(|new| is_commit(&new.commit))
            && self.refs.iter().all(|(_, commit)| is_added(commit))
            && self.blobs().into_iter().all(is_etag);
        if !are_valid {
            return Err(Error::new(Kind::Invalid, "invalid name of a commit or blob"));
        }
        let files = self.commits.iter().flat_map(NewCommit::paths);
        files.chain(self.refs.iter().map(|(name, _)| name)).try_for_each(|path| require_path(path))
    }
}

/// Adds to one repository.
#[derive(Clone, Copy)]
pub struct RepoWriter<'a> {
    repo: &'a Repo,
}

impl Repo {
    pub const fn writer(&self) -> RepoWriter<'_> {
        RepoWriter { repo: self }
    }
}

impl RepoWriter<'_> {
    /// Returns when everything is durable. The lock is that for commits, so that nobody removes the blobs
    /// meanwhile.
    pub async fn add(self, lock: &Locked, addition: &Addition) -> Result<NotMoved> {
        addition.check()?;
        for etag in addition.blobs() {
            if self.repo.io.stat(&self.repo.id.blob_path(etag)).await?.is_none() {
                let what =
                    format!("somebody has removed blob {etag} of {} meanwhile; try again", self.repo.id);
                return Err(Error::new(Kind::Changed, what));
            }
        }
        for new in &addition.commits {
            let origin = addition.claims.records.kept_origin(&new.commit).unwrap_or(&addition.origin);
            self.add_commit(lock, new, origin).await?;
        }
        if addition.origin.moved_from().is_some() {
            self.follow_move(&addition.origin).await?;
        }
        let mut stayed = NotMoved::new();
        for (name, commit) in &addition.refs {
            let is_kept =
                addition.keeps_refs && self.repo.read_ref(name).await?.is_some_and(|old| old != *commit);
            let reason = if is_kept {
                Some(NotMovedReason::Exists)
            } else {
                self.repo.branches().move_ref(lock, name, commit).await?
            };
            stayed.extend(reason.map(|reason| (name.clone(), reason)));
        }
        for alias in &addition.aliases {
            self.repo.add_alias(alias).await?;
        }
        let mut paths = self.add_records(addition).await?;
        // An import also syncs those that an interrupted attempt has moved.
        let refs = match addition.origin.source {
            CommitSource::Upload => addition.refs.clone(),
            _ => self.repo.all_refs().await?,
        };
        paths.extend(refs.iter().map(|(name, _)| self.repo.id.ref_path(name)));
        self.sync(paths.into_iter()).await?;
        Ok(stayed)
    }

    /// Gives the new path of a source also to the commits that it no longer has.
    async fn follow_move(self, new: &Origin) -> Result<()> {
        for commit in self.repo.commits().await? {
            let Some(first) = self.repo.origin(&commit).await? else { continue };
            let now = first.clone().repeated_as(new);
            if now != first {
                self.repo.records().replace_origin(&commit, &now).await?;
            }
        }
        Ok(())
    }

    /// Stores the pull requests, pins and lists of an addition, once its branches are there. Returns their paths.
    async fn add_records(self, addition: &Addition) -> Result<Vec<String>> {
        let records = &addition.claims.records;
        let mut paths = Vec::new();
        if let Some(refs) = &records.published_refs {
            paths.extend(self.repo.put_published_refs(refs).await?);
        }
        for (number, pull) in &records.pulls {
            let path = self.repo.pulls().pull_path(*number);
            let json = json!(pull).to_string();
            // A backup also brings those of closed ones, so that their numbers are not used again.
            let is_open = addition.refs.iter().any(|(name, _)| *name == pull_ref(*number));
            if (is_open || records.payers.is_some())
                && json.len() as u64 <= RECORD_MAX
                && self.repo.io.stat(&path).await?.is_none()
            {
                self.repo.io.put(&path, json.as_bytes()).await?;
                paths.push(path);
            }
        }
        for pin in records.pins.iter().filter_map(|name| Pin::parse(name)).filter(|pin| pin.pod.is_none()) {
            let exists = match &pin.what {
                Pinned::All => true,
                Pinned::Commit(commit) => self.repo.commit(commit).await?.is_some(),
                Pinned::Branch(name) => self.repo.read_ref(name).await?.is_some(),
            };
            if exists {
                self.repo.io.mark(&self.repo.pin_path(&pin)).await?;
                paths.push(self.repo.pin_path(&pin));
            }
        }
        Ok(paths)
    }

    /// Fails if a commit contradicts the cache. Changes nothing.
    pub async fn admit(self, new: &NewCommit) -> Result<ContentCheck> {
        let mut content_check = self.repo.content_check(&new.commit).await?;
        if let Some(tree) = &new.tree {
            content_check.admit_list(tree)?;
        }
        new.files.iter().try_for_each(|(path, etag)| content_check.admit_file(path, etag))?;
        Ok(content_check)
    }

    /// Stores the list of the Hub, and moves away what others have brought against it. `origin` counts if the
    /// commit is new.
    pub async fn put_hub_list(self, _: &Locked, commit: &str, list: &Tree, origin: &Origin) -> Result<()> {
        self.record_origin(commit, origin).await?;
        self.put_tree(commit, list).await?;
        self.repo.inspector().take_away_unlisted(commit).await?;
        self.repo.records().make(commit).await?;
        // Last, so that an interrupted change is repeated.
        match self.repo.origin(commit).await? {
            Some(first) if !first.is_download() => {
                self.repo
                    .records()
                    .replace_origin(commit, &Origin { confirmed: true, unchecked: 0, ..first })
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Stores a commit of the Hub without its list. Of the given files, it gets those whose content is here.
    pub async fn put_unlisted(
        self,
        _: &Locked,
        commit: &str,
        files: &[RepoFile],
        origin: &Origin,
    ) -> Result<()> {
        self.record_origin(commit, origin).await?;
        self.repo.io.make_dir(&self.repo.id.snapshot_path(commit)).await?;
        self.repo.records().make(commit).await?;
        self.link_all_here(commit, files.iter().collect()).await
    }

    async fn add_commit(self, lock: &Locked, new: &NewCommit, origin: &Origin) -> Result<()> {
        let NewCommit { commit, tree, files, absent, left_out, unchecked, is_from_hub } = new;
        if *is_from_hub && let Some(list) = tree {
            self.put_hub_list(lock, commit, list, origin).await?;
        }
        let content_check = self.admit(new).await?;
        self.record_origin(commit, &Origin { unchecked: *unchecked, ..origin.clone() }).await?;
        if let Some(first) = self.repo.origin(commit).await? {
            let mut now = first.clone();
            if origin.in_place.is_some() || origin.moves_in(&first) {
                now.in_place.clone_from(&origin.in_place);
            }
            let now = now.repeated_as(origin);
            if now != first {
                self.repo.records().replace_origin(commit, &now).await?;
            }
        }
        // Before the files, so that nobody takes the first ones for all.
        if let Some(tree) = tree
            && self.repo.tree(commit).await?.is_none()
        {
            self.put_tree(commit, tree).await?;
        }
        self.repo.records().make(commit).await?;
        if content_check.list().is_some_and(|list| list.files.is_empty()) {
            self.repo.io.make_dir(&self.repo.id.snapshot_path(commit)).await?;
        }
        let links = files.iter().filter(|(path, _)| !content_check.has_unchecked(path));
        let links: Vec<_> = links.map(|(path, etag)| (path.as_str(), etag.as_str())).collect();
        if let Some(index) = self.repo.io.index() {
            index.try_links(&self.repo.id, commit, &links).await?;
        }
        self.repo
            .io
            .all(links.iter().map(|(path, etag)| self.link(commit, path, etag).boxed()).collect())
            .await?;
        if !files.is_empty() {
            self.mark_stored(commit).await?;
        }
        if !left_out.is_empty()
            && let Some(index) = self.repo.io.index()
        {
            index.add_left_out(&self.repo.id, commit, left_out).await?;
        }
        let linked: BTreeSet<&String> = files.iter().map(|(path, _)| path).collect();
        let absent = absent.iter().filter(|path| !content_check.has(path) && !linked.contains(path));
        let marks: Vec<String> =
            absent.map(|path| format!("{}/{path}", self.repo.id.no_exist_path(commit))).collect();
        self.repo.io.all(marks.iter().map(|mark| self.repo.io.mark(mark)).collect()).await?;
        let others =
            [self.repo.id.blob_path(""), self.repo.id.tree_path(commit), self.repo.id.origin_path(commit)];
        let mut named: Vec<_> = linked.into_iter().collect();
        if self.repo.io.index().is_some() {
            named.extend(left_out.keys());
        }
        let paths: Vec<_> = named.into_iter().map(|path| self.repo.id.file_path(commit, path)).collect();
        self.sync(paths.into_iter().chain(marks).chain(others)).await
    }

    /// Makes these paths durable, with all directories above them. Their content must be durable already.
    pub async fn sync(self, paths: impl Iterator<Item = String>) -> Result<()> {
        let mut dirs = BTreeSet::from([String::new()]);
        for path in paths {
            dirs.extend(directories_above(&path).map(str::to_owned));
        }
        self.repo.io.sync(&dirs.into_iter().rev().collect::<Vec<_>>()).await
    }

    /// Does nothing if the commit has an origin.
    pub async fn record_origin(self, commit: &str, origin: &Origin) -> Result<()> {
        if self.repo.origin(commit).await?.is_some() {
            return Ok(());
        }
        let path = self.repo.id.origin_path(commit);
        self.repo.io.put(&path, &origin.to_json()).await?;
        self.repo.io.mark_untouched(&path).await
    }

    /// Stores the complete list of files of a commit.
    pub async fn put_tree(self, commit: &str, tree: &Tree) -> Result<()> {
        let json = tree_file(tree);
        if json.len() as u64 > TREE_MAX {
            let what = format!("the list of files of {} is larger than {} MiB", self.repo.id, TREE_MAX >> 20);
            return Err(Error::new(Kind::TooLarge, what));
        }
        self.repo.io.put(&self.repo.id.tree_path(commit), &json).await?;
        // Clients believe these marks before they look for a file.
        for path in self.repo.nonexistent(commit).await?.iter().filter(|path| tree.file(path).is_some()) {
            self.repo.io.remove(&format!("{}/{path}", self.repo.id.no_exist_path(commit))).await?;
        }
        Ok(())
    }

    /// Makes a blob, which must be complete and checked, a file of a commit.
    pub async fn link(self, commit: &str, path: &str, etag: &str) -> Result<()> {
        require_path(path)?;
        let link = self.repo.id.file_path(commit, path);
        let target = link_target(path, etag);
        if self.repo.io.symlink(&link, &target).await?
            || self.repo.io.read_link(&link).await?.as_ref() == Some(&target)
        {
            return Ok(());
        }
        // Whoever reads the file at the same time finds either the old or the new link.
        let temporary = self.repo.id.path(&format!("{BLOBS}/link.{}.tmp", random_suffix()?));
        self.repo.io.symlink(&temporary, &target).await?;
        let renamed = self.repo.io.rename(&temporary, &link).await;
        if renamed.is_err() {
            self.repo.io.remove(&temporary).await?;
        }
        renamed
    }

    /// Links a blob after work that has taken a while. Fails unless the list of the commit still names the
    /// file.
    pub async fn link_listed(self, commit: &str, path: &str, etag: &str) -> Result<()> {
        if !self.repo.lists(commit, path, etag).await? {
            return Err(Error::new(
                Kind::Changed,
                format!("{path} of {} was removed meanwhile; try again", self.repo.id),
            ));
        }
        self.link(commit, path, etag).await?;
        self.mark_stored(commit).await
    }

    pub async fn mark_stored(self, commit: &str) -> Result<()> {
        match self.repo.io.index() {
            Some(index) => index.mark_stored(&self.repo.id, commit).await,
            None => Ok(()),
        }
    }

    /// Links a file if its content is here, or empty: clients download neither. Returns whether it is linked.
    pub async fn link_if_here(self, commit: &str, file: &RepoFile) -> Result<bool> {
        let etag = file.etag();
        if self.repo.blob(etag).await?.is_none() {
            if !file.hash.kind.hash(0).finish().has(etag) {
                return Ok(false);
            }
            self.repo.io.mark(&self.repo.id.blob_path(etag)).await?;
        }
        self.link(commit, &file.path, etag).await.map(|()| true)
    }

    /// Links each of these files whose content is here.
    pub async fn link_all_here(self, commit: &str, files: Vec<&RepoFile>) -> Result<()> {
        let link = |file| self.link_if_here(commit, file).map(|linked| linked.map(drop)).boxed();
        self.repo.io.all(files.into_iter().map(link).collect()).await
    }
}
