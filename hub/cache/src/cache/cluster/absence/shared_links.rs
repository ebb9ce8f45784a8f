//! A large dataset that is imported in place again has mostly the same files as before. Its new snapshot gets second
//! names for the links of the last one, so that only new and changed files take inodes.

use super::Absence;
use crate::cache::cluster::VISITED_FILES_MAX;
use crate::cache::cluster::store::CONCURRENCY;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{Kind, Result};
use hfcache_layout::paths::{link_target, split_last};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::collections::BTreeMap;

/// Whether a commit with so many files may share links with others.
pub const fn may_share_links(files: usize) -> bool {
    files as u64 > VISITED_FILES_MAX
}

impl Absence<'_> {
    /// Gives a commit the links that the last import in place has for the same files. `files` are all that the commit
    /// has. Returns those that still need a link or a blob. The caller has the lock for commits.
    pub async fn share_links<'f>(
        self,
        id: &RepoId,
        commit: &str,
        files: &'f [RepoFile],
    ) -> Result<Vec<&'f RepoFile>> {
        let store = self.store;
        let repo = if may_share_links(files.len()) { store.existing(id).await? } else { None };
        let Some(repo) = repo else { return Ok(files.iter().collect()) };
        let Some(last) = repo.commit_by_name().await?.filter(|last| last != commit) else {
            return Ok(files.iter().collect());
        };
        let record = repo.records().of(&last).await?;
        // A restore from the trash has to find out from its list which links it had.
        let is_whole =
            record.list.as_ref().is_some_and(|list| list.is_local && may_share_links(list.files as usize));
        if !is_whole || record.in_place().is_none() {
            return Ok(files.iter().collect());
        }
        let blobs = repo.blob_attrs().await?;
        let (mut by_directory, mut rest) = (BTreeMap::<&str, Vec<&RepoFile>>::new(), Vec::new());
        for file in files {
            if blobs.contains_key(file.etag()) {
                by_directory.entry(split_last(&file.path).0).or_default().push(file);
            } else {
                rest.push(file);
            }
        }
        for (path, files) in by_directory {
            let Some(old) = store.find(&id.file_path(&last, path)).await? else {
                rest.extend(files);
                continue;
            };
            let new = store.dir(&id.file_path(commit, path)).await?;
            for some in files.chunks(CONCURRENCY) {
                let links: Vec<_> = some.iter().map(|file| self.share_link(&old, &new, file)).collect();
                let are_shared = try_join_all(links).await?;
                rest.extend(
                    some.iter().zip(are_shared).filter(|(_, is_shared)| !is_shared).map(|(file, _)| *file),
                );
            }
        }
        Ok(rest)
    }

    async fn share_link(self, old: &Attr, new: &Attr, file: &RepoFile) -> Result<bool> {
        let (store, name) = (self.store, split_last(&file.path).1);
        let Some(link) = store.find_in(old, name).await?.filter(|link| link.kind == FileKind::Symlink) else {
            return Ok(false);
        };
        if store.files.readlink(link.ino).await? != link_target(&file.path, file.etag()).as_bytes() {
            return Ok(false);
        }
        match store.files.link(store.caller(), link.ino, new.ino, name.as_bytes()).await {
            Err(error) if matches!(error.kind(), Kind::Exists | Kind::TooManyLinks) => Ok(false),
            linked => linked.map(|()| true),
        }
    }
}
