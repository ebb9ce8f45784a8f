//! Checks what comes back from the trash into a managed cache. The trash also has what was taken away as
//! wrong, earlier copies of a commit, and files from the time when all users could write there.

use crate::managed::ManagedWriter;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::content_check::ContentCheck;
use hfcache_cache::threads::compute;
use hfcache_layout::etag::is_etag;
use hfcache_layout::paths::{
    BLOBS, EVICTED, FOLDERS, NO_EXIST, RECORD_MAX, REFS, SNAPSHOTS, TREE_MAX, TREES, commit_of_folder,
    follow, split_last,
};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::names::{commit_of_entry, parse_ref};
use hfcache_layout::tree::parse_tree;

/// The checks of one restore. Paths start at the directory of the cache.
pub(super) struct RestoreCheck {
    store: Store,
    /// The check of the last snapshot, whose files come one after the other.
    content_check: Option<(String, ContentCheck)>,
}

impl ManagedWriter {
    /// The checks for a restore; `None` if the cache is not managed.
    pub(super) async fn restore_check(&self) -> Result<Option<RestoreCheck>> {
        let policy = self.store.policy().await?;
        Ok(policy.checks_restores().then(|| RestoreCheck { store: self.store.clone(), content_check: None }))
    }
}

fn error(reason: &str) -> Error {
    Error::new(Kind::Corrupt, format!("{reason}; restore it outside of the cache with --to"))
}

impl RestoreCheck {
    /// Files come back in the order in which commits are added: content and lists, snapshots, marks, and
    /// branches last.
    pub(super) fn stage(path: &str) -> u8 {
        match path.split('/').nth(1) {
            Some(SNAPSHOTS | FOLDERS) => 1,
            Some(NO_EXIST) => 2,
            Some(REFS) => 3,
            _ => 0,
        }
    }

    /// Why a link or branch that is restored by itself would lead nowhere.
    pub(super) async fn missing_target(&self, path: &str, entry: &Attr) -> Result<Option<String>> {
        let names: Vec<&str> = path.splitn(3, '/').collect();
        let Some(id) = RepoId::from_directory(names[0].as_bytes()) else { return Ok(None) };
        let is_there = match (names.get(1).copied(), entry.kind) {
            (Some(SNAPSHOTS), FileKind::Symlink) => {
                let target =
                    String::from_utf8_lossy(&self.store.files.readlink(entry.ino).await?).into_owned();
                self.store.find(&id.blob_path(split_last(&target).1)).await?.is_some()
            }
            (Some(REFS), FileKind::File) if entry.size <= RECORD_MAX => {
                match parse_ref(&self.store.open(entry, OWN_WORK).await?.read_all(RECORD_MAX).await?) {
                    Some(commit) => self.store.repo(&id).commit(&commit).await?.is_some(),
                    None => false,
                }
            }
            _ => true,
        };
        if is_there {
            return Ok(None);
        }
        Ok(Some("what it refers to is not in the cache; restore the whole repository".into()))
    }

    pub(super) async fn admit(&mut self, path: &str, entry: &Attr) -> Result<()> {
        let names: Vec<&str> = path.splitn(4, '/').collect();
        let Some(id) = RepoId::from_directory(names[0].as_bytes()) else { return Ok(()) };
        if entry.kind == FileKind::Symlink {
            let target = String::from_utf8_lossy(&self.store.files.readlink(entry.ino).await?).into_owned();
            return self.admit_link(path, &target).await;
        }
        if entry.uid != 0 || entry.mode & 0o022 != 0 {
            return Err(error("users could change it, but the cache is managed"));
        }
        if entry.kind == FileKind::Directory {
            return Ok(());
        }
        match names[1..] {
            [BLOBS, etag] if is_etag(etag) => self.require_hash(entry, etag).await,
            [BLOBS, name] if name.ends_with(EVICTED) => Err(error("no absent file needs these bytes")),
            [TREES, name] => {
                let Some(commit) = commit_of_entry(name) else { return Ok(()) };
                let json = self.store.open(entry, OWN_WORK).await?.read_all(TREE_MAX).await?;
                let list = compute(move || parse_tree(&json)).await?.ok_or_else(|| error("it is damaged"))?;
                self.store.repo(&id).content_check(commit).await?.admit_list(&list)
            }
            [SNAPSHOTS | FOLDERS, name, file] if is_commit(commit_of_folder(name)) => {
                let content_check = self.content_check(&id, commit_of_folder(name)).await?;
                match content_check.blob_at(file).map(str::to_owned) {
                    Some(etag) => self.require_hash(entry, &etag).await,
                    None if content_check.lacks(file) => Err(error("its commit has no such file")),
                    None => Ok(()),
                }
            }
            [NO_EXIST, commit, file] => self.content_check(&id, commit).await?.admit_mark(file),
            _ => Ok(()),
        }
    }

    pub(super) async fn admit_link(&mut self, path: &str, target: &str) -> Result<()> {
        let names: Vec<&str> = path.splitn(4, '/').collect();
        let Some(id) = RepoId::from_directory(names[0].as_bytes()) else { return Ok(()) };
        let target = follow(path, target).ok_or_else(|| error("it leads out of the cache"))?;
        match names[1..] {
            [SNAPSHOTS, commit, file] if target == id.blob_path(split_last(&target).1) => {
                self.content_check(&id, commit).await?.admit_file(file, split_last(&target).1)
            }
            [BLOBS, etag] if is_etag(etag) => {
                let shared = self.store.find(&target).await?.ok_or_else(|| error("it leads nowhere"))?;
                self.require_hash(&shared, etag).await
            }
            [SNAPSHOTS | FOLDERS | TREES | NO_EXIST, ..] | [_] => Err(error("the cache has no such links")),
            _ => Ok(()),
        }
    }

    async fn require_hash(&self, file: &Attr, etag: &str) -> Result<()> {
        if file.is_absent() || self.store.files.has_hash(file, etag).await? {
            Ok(())
        } else {
            Err(error("its content is damaged"))
        }
    }

    async fn content_check(&mut self, id: &RepoId, commit: &str) -> Result<&ContentCheck> {
        let snapshot = id.snapshot_path(commit);
        let known = match self.content_check.take().filter(|(of, _)| *of == snapshot) {
            Some(known) => known,
            None => (snapshot, self.store.repo(id).content_check(commit).await?),
        };
        Ok(&self.content_check.insert(known).1)
    }
}
