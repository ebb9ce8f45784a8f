//! Undoes an eviction: absent blobs get back the bytes that the trash has for them.

use super::check::RestoreCheck;
use super::outcome::{LOST, NO_SPACE, RestoredRepo};
use hfcache_base::Result;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::cluster::trash::TrashEntry;
use hfcache_layout::paths::{BLOBS, EVICTED, split_last};
use hfcache_layout::repo_id::RepoId;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Refill<'a> {
    pub(super) store: &'a Store,
    pub(super) id: &'a RepoId,
    pub(super) check: &'a mut RestoreCheck,
    pub(super) dry_run: bool,
}

impl Refill<'_> {
    /// `entries` is all that the trash has of the repository, oldest first.
    pub(super) async fn run(
        mut self,
        entries: &[TrashEntry],
        commits: &BTreeSet<String>,
    ) -> Result<RestoredRepo> {
        let Self { store, id, .. } = self;
        let mut done = RestoredRepo::default();
        let Some(repo) = store.existing(id).await? else { return Ok(done) };
        let wanted = store.absence().published_blobs(id, commits).await?;
        let mut kept = BTreeMap::new();
        for entry in
            entries.iter().filter(|entry| entry.attr.kind == FileKind::File && !entry.attr.is_absent())
        {
            if let (BLOBS, name) = split_last(&entry.path) {
                kept.extend(wanted.get(name.trim_end_matches(EVICTED)).map(|etag| (etag.as_str(), entry)));
            }
        }
        for (etag, blob) in repo.named_blobs(&kept.keys().copied().collect::<Vec<_>>()).await? {
            let entry = kept[etag.as_str()];
            if !blob.is_absent() || blob.size != entry.attr.size {
                continue;
            }
            let reason = match if_found(self.fill(&etag, &blob, entry).await) {
                Ok(Some(())) => {
                    done.files += 1;
                    done.bytes += blob.size;
                    continue;
                }
                Ok(None) => LOST.to_owned(),
                Err(e) if e.kind().is_full() => NO_SPACE.to_owned(),
                Err(e) if e.kind().is_transient() => return Err(e),
                Err(e) => e.to_string(),
            };
            done.failed.push((format!("{BLOBS}/{etag}"), reason));
        }
        if !self.dry_run {
            for commit in commits {
                store.absence().settle_commit(id, commit).await?;
            }
        }
        Ok(done)
    }

    async fn fill(&mut self, etag: &str, absent: &Attr, entry: &TrashEntry) -> Result<()> {
        let Self { store, id, .. } = *self;
        self.check.admit(&id.blob_path(etag), &entry.attr).await?;
        if !self.dry_run {
            store
                .copy(&store.open(&entry.attr, OWN_WORK).await?, absent.size, id, etag)
                .await?
                .fill(absent)
                .await?;
            store.files.empty_trash(vec![entry.id]).await?;
        }
        Ok(())
    }
}
