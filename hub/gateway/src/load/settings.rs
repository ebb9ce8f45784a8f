//! Lets weights only be opened once their `generation_config.json` is here. transformers reads that file after the
//! weights, and goes on with defaults after any error. So a job can only be stopped before.

use super::FileLoader;
use super::absent::{Requester, unreadable};
use super::remembered::Remembered;
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::mirror::mirror_entry;
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::paths::{beside, split_last};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use hfcache_layout::weights::roles::{GENERATION_CONFIG, is_for_transformers};
use std::time::Duration;

/// The longest time between looking for weights and opening them.
const NOTE_AGE_MAX: Duration = Duration::from_secs(30);

/// Most links on the way to a file of the mirror.
const LINKS_MAX: usize = 8;

/// The weights that each thread has last looked for, if their settings are not here. Commits share blobs, so a blob
/// alone does not tell which settings are meant.
pub(super) type NotedWeights = Remembered<u32, Option<Weights>>;

#[derive(Clone)]
pub(super) enum Weights {
    InCommit { id: RepoId, commit: String, path: String },
    InMirror { file: InodeId, settings: InodeId },
}

/// The file to which a name of the mirror leads, also through links, as in a cache. An absolute link names an old
/// path, which leads to the mirror once the tree has moved in.
fn follow(view: &dyn MetaView, root: InodeId, mut dir: InodeId, name: &str) -> Result<Attr> {
    let mut path = name.as_bytes().to_vec();
    for _ in 0..LINKS_MAX {
        let mut found = view.attr(dir)?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b".")) {
            dir = found.ino;
            found = if name == b".." { view.attr(view.parent(dir)?)? } else { view.lookup(dir, name)? };
        }
        if found.kind != FileKind::Symlink {
            return Ok(found);
        }
        path = view.readlink(found.ino)?;
        if path.starts_with(b"/") {
            dir = view.lookup(root, IMPORTED.as_bytes())?.ino;
        }
    }
    Err(Kind::NotFound.into())
}

/// The settings of the weights at a path, if the commit has some and their bytes are not here.
pub async fn missing_settings(repo: &ExistingRepo, commit: &str, weights: &str) -> Result<Option<RepoFile>> {
    if repo.id.kind != RepoKind::Model || !is_for_transformers(weights) {
        return Ok(None);
    }
    let path = beside(weights, GENERATION_CONFIG);
    let tree = match repo.tree(commit).await? {
        Some(tree) => tree,
        None if repo.entry(commit, path.clone()).await?.presence != Presence::Present => {
            repo.known_files(commit).await?
        }
        None => return Ok(None),
    };
    let Some(file) = tree.file(&path) else { return Ok(None) };
    Ok(repo.blobs_among(&[file.etag()]).await?.is_empty().then(|| file.clone()))
}

impl FileLoader {
    /// Notes that a thread looks for a file. Returns whether that has weights whose settings are not here.
    pub(super) async fn note_weights(
        &self,
        thread: u32,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<bool> {
        if !is_for_transformers(path) {
            return Ok(false);
        }
        let is_missing = missing_settings(repo, commit, path).await?.is_some();
        let weights = || Weights::InCommit { id: repo.id.clone(), commit: commit.into(), path: path.into() };
        self.note(thread, is_missing.then(weights));
        Ok(is_missing)
    }

    /// The same for a name in a directory of the mirror. Returns whether its settings may be absent, now or later.
    pub(super) async fn note_mirrored_weights(&self, thread: u32, dir: InodeId, name: &str) -> Result<bool> {
        if !is_for_transformers(name) {
            return Ok(false);
        }
        let (root, name) = (self.store.root, name.to_owned());
        let find = move |view: &dyn MetaView| {
            let weights = follow(view, root, dir, &name)?.ino;
            Ok((weights, mirror_entry(view, &follow(view, root, dir, GENERATION_CONFIG)?)?))
        };
        let (file, settings) = match self.store.files.view(find).await {
            Err(error) if matches!(error.kind(), Kind::NotFound | Kind::NotDirectory) => return Ok(false),
            found => found?,
        };
        let Some(note) = settings.note else { return Ok(false) };
        self.note(thread, settings.is_absent.then_some(Weights::InMirror { file, settings: settings.ino }));
        Ok(settings.is_absent || note.is_in_place)
    }

    fn note(&self, thread: u32, weights: Option<Weights>) {
        if weights.is_some() || self.noted_weights(thread).is_some() {
            self.noted_weights.put(thread, self.store.files.clock().now(), weights);
        }
    }

    pub(super) fn noted_weights(&self, thread: u32) -> Option<Weights> {
        self.noted_weights.get(&thread, self.store.files.clock().now(), NOTE_AGE_MAX)?
    }

    /// If a file has the weights that this thread has looked at, brings their settings, or else fails.
    pub(super) async fn before_open(&self, requester: Requester<'_>, file: InodeId) -> Result<()> {
        let (id, commit, path) = match self.noted_weights(requester.thread) {
            Some(Weights::InCommit { id, commit, path }) => (id, commit, path),
            Some(Weights::InMirror { file: weights, settings }) if weights == file => {
                return self.get_inode(requester, settings).await.map_err(unreadable);
            }
            _ => return Ok(()),
        };
        let Some(repo) = self.store.as_user(Some(requester.user)).existing(&id).await? else { return Ok(()) };
        let tree = repo.known_files(&commit).await?;
        let is_weights = |other: &&RepoFile| {
            split_last(&other.path).0 == split_last(&path).0 && is_for_transformers(&other.path)
        };
        let etags: Vec<&str> = tree.files.iter().filter(is_weights).map(RepoFile::etag).collect();
        if repo.named_blobs(&etags).await?.values().any(|blob| blob.ino == file) {
            self.get_settings(requester, &repo, &commit, &path).await.map_err(unreadable)?;
        }
        Ok(())
    }

    /// Brings the settings of the weights at a path.
    pub(super) async fn get_settings(
        &self,
        requester: Requester<'_>,
        repo: &ExistingRepo,
        commit: &str,
        weights: &str,
    ) -> Result<()> {
        let Some(file) = missing_settings(repo, commit, weights).await? else { return Ok(()) };
        self.get_path(requester, repo, commit, &file.path).await.map_err(|error| {
            tracing::warn!(repo = %repo.id, commit, %error, "weights are refused, because their {} cannot come", file.path);
            Error::new(Kind::NotFound, format!("its commit cannot get {}: {error}", file.path))
        })
    }
}
