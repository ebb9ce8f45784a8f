//! Reads the files of a [batch](crate::gateway::batch) in a directory of the site, for a repository or for the mirror.

use super::mirrored::{expected_hash, may_have_content};
use super::site::{SiteReader, lacks};
use crate::gateway::batch::Batches;
use crate::gateway::error::DownloadError;
use crate::gateway::message::WantedBatch;
use bytes::Bytes;
use hfcache_base::InodeId;
use hfcache_base::seam::site_files::SitePath;
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::mirror::batch::BroughtFile;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_cache::threads::compute;
use hfcache_layout::etag::{ContentHash, HashKind, TEXT_PROBE};
use hfcache_layout::in_place::InPlace;
use hfcache_layout::mirror::{MirrorNote, decode, split};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;
use std::sync::Arc;

/// Files that one thread reads in a row, and how many threads a batch has.
const FILES_PER_READ: usize = 16;
const READS_MAX: usize = 4;

pub(super) struct SiteBatches {
    site: SiteReader,
    batches: Batches,
}

/// The hash of a file of the mirror; `None` if that is not the one in its note.
fn checked_hash(note: &MirrorNote, bytes: &[u8]) -> Option<String> {
    let size = bytes.len() as u64;
    let is_deserved = |name: &&str| ContentHash::of_name(name).fits(bytes);
    let usual = || HashKind::guess(size, &bytes[..size.min(TEXT_PROBE) as usize]).of(bytes).name;
    expected_hash(note).filter(is_deserved).map(str::to_owned).or_else(|| note.hash.is_none().then(usual))
}

impl SiteBatches {
    pub(super) fn new(
        site: SiteReader,
        store: Store,
        space: &Arc<CacheSpace>,
        accounts: &Arc<dyn AccountNames>,
    ) -> Self {
        Self { site, batches: Batches::new(store, Arc::clone(space), Arc::clone(accounts)) }
    }

    /// Brings files of a repository, from the directory that has the first of them.
    pub(super) async fn fetch(&self, uid: Uid, batch: &WantedBatch) -> Result<(), DownloadError> {
        let store = &self.batches.store;
        let lacking = self.batches.lacking(batch, &store.access_policy().await?, |_| false).await?;
        let id = &lacking.repo.id.clone();
        let mut sources = Vec::new();
        if let Some(first) = lacking.files.first() {
            sources = store.sources().of_blob(id, first.etag()).await?;
        }
        let source = sources.iter().find(|(commit, _)| *commit == batch.commit).or(sources.first());
        let read = |files: Vec<RepoFile>| {
            let mut reads = Vec::new();
            if let Some((commit, source)) = source {
                reads.extend(
                    files
                        .chunks(FILES_PER_READ)
                        .map(|some| self.read_listed(uid, id, commit, source, some.to_vec())),
                );
            }
            self.batches.gather(reads, READS_MAX)
        };
        self.batches.bring(uid, batch, lacking, read).await
    }

    /// Looks for each file at each place where such a directory can have it.
    async fn read_listed(
        &self,
        uid: Uid,
        id: &RepoId,
        commit: &str,
        source: &InPlace,
        files: Vec<RepoFile>,
    ) -> Result<Vec<(RepoFile, Bytes)>, DownloadError> {
        let with_places =
            |file: RepoFile| (InPlace::places(commit, &file.path, file.etag()).into_iter(), file);
        let (mut left, mut found): (Vec<_>, _) = (files.into_iter().map(with_places).collect(), Vec::new());
        loop {
            let next =
                left.iter_mut().map(|(places, file)| Some((source.site_path(&places.next()?), file.size)));
            let Some(paths) = next.collect::<Option<Vec<_>>>().filter(|paths| !paths.is_empty()) else {
                break;
            };
            let read = self.site.read_small(uid, paths).await?;
            for (file, read) in std::mem::take(&mut left).into_iter().zip(read) {
                match read {
                    Some((bytes, _)) => found.push((file.1, bytes)),
                    None => left.push(file),
                }
            }
        }
        let paths: Vec<_> = found.iter().map(|(file, _)| source.shown_path(id, commit, &file.path)).collect();
        let _may_fail = self.batches.store.sources().note_return(&source.dir(), &paths).await;
        Ok(found)
    }

    /// Brings files of the mirror.
    pub(super) async fn bring(
        &self,
        uid: Uid,
        dir: InodeId,
        files: Vec<InodeId>,
        extent: u64,
    ) -> Result<(), DownloadError> {
        let Batches { store, space, claims, .. } = &self.batches;
        let (claim, files) = claims.claim(files, InodeId::to_string);
        let lacking = store.mirror().dropped_among(dir, files).await?;
        let mut fault = None;
        if !lacking.is_empty() {
            let sizes = lacking.iter().map(|(_, note)| note.shape.size).collect();
            let _slot = self.batches.admit(uid, None, sizes, extent).await?;
            let reads = lacking.chunks(FILES_PER_READ).map(|some| self.read_mirrored(uid, some)).collect();
            let gathered = self.batches.gather(reads, READS_MAX).await;
            if gathered.files.is_empty() {
                return Err(gathered.fault.unwrap_or_else(|| lacks("")));
            }
            fault = gathered.fault;
            let bytes = gathered.files.iter().map(|file| file.bytes.len() as u64).sum();
            let sources: Vec<_> =
                gathered.files.iter().map(|file| decode(&file.note.source).display().to_string()).collect();
            let _room = space.reserve_mirrored_batch(dir, bytes).await?;
            store.mirror().fill_batch(gathered.files).await?;
            let (dirs, names): (Vec<&str>, Vec<String>) = sources
                .iter()
                .filter_map(|source| split(source))
                .map(|(dir, name)| (dir, name.to_owned()))
                .unzip();
            if let Some(above) = dirs.first() {
                let _may_fail = store.sources().note_return(above, &names).await;
            }
        }
        claim.await_others().await;
        fault.map_or(Ok(()), Err)
    }

    async fn read_mirrored(
        &self,
        uid: Uid,
        files: &[(InodeId, MirrorNote)],
    ) -> Result<Vec<BroughtFile>, DownloadError> {
        let paths = files.iter().map(|(_, note)| (SitePath::of_node(decode(&note.source)), note.shape.size));
        let (read, files) = (self.site.read_small(uid, paths.collect()).await?, files.to_vec());
        let check = move || {
            let checked = files.into_iter().zip(read).filter_map(|((ino, note), read)| {
                let (bytes, _) = read.filter(|(_, stamp)| may_have_content(&note, stamp))?;
                Some(BroughtFile { ino, hash: checked_hash(&note, &bytes)?, note, bytes })
            });
            checked.collect()
        };
        Ok(compute(check).await?)
    }
}
