//! Gives the absent files of the mirror their bytes.
//!
//! The kernel has checked the rights of whoever opens such a file, so its source is read with those of the node. Its
//! hash proves that it is the right file. If it has never been read, its size, time and owner do.

use super::site::{DAMAGE_PAUSE, SiteReader, lacks};
use crate::gateway::download::add_to_hash;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::interest::Interest;
use crate::gateway::message::Reply;
use crate::http::error::ApiError;
use futures::TryStreamExt;
use futures::future::try_join;
use hfcache_base::InodeId;
use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::seam::site_files::{FileStamp, SitePath};
use hfcache_cache::budget::slots::Uid;
use hfcache_cache::cache::cluster::draft::Draft;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::space::CacheSpace;
use hfcache_layout::etag::{ContentHash, HashKind, TEXT_PROBE, is_etag};
use hfcache_layout::mirror::{MirrorNote, decode, split};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a call waits for the end.
const CALL_WAIT: Duration = Duration::from_secs(1);
const DAMAGED_MAX: usize = 10_000;

#[derive(Clone, Default)]
struct Progress {
    done: u64,
    end: Option<Result<(), DownloadError>>,
}

/// Where the bytes may come from.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Attempt {
    Source,
    /// The source has lost the file, so a blob that has its name will do.
    LastResort,
}

/// The tasks that run, each with who waits for it.
type Tasks = HashMap<(InodeId, Attempt), (watch::Receiver<Progress>, Interest)>;

pub(super) struct MirroredFiles {
    site: SiteReader,
    store: Store,
    space: Arc<CacheSpace>,
    tasks: Mutex<Tasks>,
    /// When the source of a file last had another hash, and with which stamp.
    damaged: Mutex<BoundedMap<InodeId, (MonotonicTime, FileStamp), DAMAGED_MAX>>,
}

/// Whether a file may have the content of a note. With a hash, one that was merely touched is still tried.
pub(super) fn may_have_content(note: &MirrorNote, stamp: &FileStamp) -> bool {
    if note.hash.is_some() { stamp.size == note.shape.size } else { is_noted(note, stamp) }
}

/// The hash that a file should have. A blob of a cache shares its data with that of its repository, so it needs the
/// same kind of hash.
pub(super) fn expected_hash(note: &MirrorNote) -> Option<&str> {
    note.hash.as_deref().or(split(&note.source).map(|(_, name)| name).filter(|name| is_etag(name)))
}

/// Whether a file is the one that the import has seen.
fn is_noted(note: &MirrorNote, stamp: &FileStamp) -> bool {
    (stamp.size, stamp.modified) == (note.shape.size, note.shape.mtime)
        && (note.hash.is_some() || stamp.owner == Some(note.rights.uid))
}

impl MirroredFiles {
    pub(super) fn new(site: SiteReader, store: Store, space: Arc<CacheSpace>) -> Self {
        Self { site, store, space, tasks: Mutex::default(), damaged: Mutex::default() }
    }

    /// The source of a file, unless it has changed or gone.
    async fn find(
        &self,
        file: InodeId,
        note: &MirrorNote,
        fits: impl Fn(&FileStamp) -> bool,
    ) -> Result<(SitePath, FileStamp), DownloadError> {
        let (path, now) = (SitePath::of_node(decode(&note.source)), self.store.files.clock().now());
        let damaged = self.damaged.lock().get(&file).copied();
        let damaged = damaged.filter(|(time, _)| now.since(*time) < DAMAGE_PAUSE).map(|(_, stamp)| stamp);
        match self.site.stamp(&path).await? {
            Some(stamp) if fits(&stamp) && Some(stamp) != damaged => return Ok((path, stamp)),
            Some(_) => {}
            None => self.site.require_gone(&path.absolute, None).await?,
        }
        Err(lacks(&note.source))
    }

    /// The source that could bring back what a file has now. Reads nothing.
    pub(super) async fn source_of(&self, file: InodeId) -> Result<(SitePath, FileStamp), DownloadError> {
        let entry = self.store.mirror().entry(file).await?;
        let note = entry.untouched().filter(|note| note.is_in_place && !note.is_unread);
        let note = note.ok_or_else(|| lacks(""))?;
        self.find(file, note, |stamp| is_noted(note, stamp)).await
    }

    /// Starts the task for a file or joins it, and says how far it is.
    pub(super) async fn bring(
        self: &Arc<Self>,
        uid: Uid,
        file: InodeId,
        attempt: Attempt,
    ) -> Result<Reply, DownloadError> {
        let start = || self.start(uid, file, attempt);
        let (mut progress, interest) = self.tasks.lock().entry((file, attempt)).or_insert_with(start).clone();
        let _waiting = interest.show();
        let end = async { progress.wait_for(|now| now.end.is_some()).await.is_ok() };
        self.store.files.clock().within(CALL_WAIT, end).await;
        let Progress { done, end } = progress.borrow().clone();
        end.map_or(Ok(Reply::Arrived { done, damages: 0 }), |end| end.map(|()| Reply::Stored))
    }

    fn start(
        self: &Arc<Self>,
        uid: Uid,
        file: InodeId,
        attempt: Attempt,
    ) -> (watch::Receiver<Progress>, Interest) {
        let (report, progress) = watch::channel(Progress::default());
        let interest = Interest::new(self.store.files.clock());
        let (me, waiters, pending) = (Arc::clone(self), interest.clone(), self.store.files.pending().begin());
        tokio::spawn(async move {
            let _pending = pending;
            let end = waiters.run(Box::pin(me.fill(uid, file, attempt, &report))).await;
            me.tasks.lock().remove(&(file, attempt));
            report.send_modify(|progress| progress.end = Some(end));
        });
        (progress, interest)
    }

    async fn fill(
        &self,
        uid: Uid,
        file: InodeId,
        attempt: Attempt,
        report: &watch::Sender<Progress>,
    ) -> Result<(), DownloadError> {
        let (mirror, sources) = (self.store.mirror(), self.store.sources());
        let entry = mirror.entry(file).await?;
        if !entry.is_absent {
            return Ok(());
        }
        let Some(note) = entry.note.filter(|note| !note.is_unread) else {
            return Err(DownloadError::new(Cause::Other, "the import could not read it"));
        };
        let is_last = attempt == Attempt::LastResort;
        if (note.hash.is_some() || is_last) && mirror.fill_from_duplicate(file, &note).await? {
            return Ok(());
        }
        if is_last {
            sources.note_mirror_change(file, &note.source).await?;
            return Err(lacks(&note.source));
        }
        let (path, stamp) = self.find(file, &note, |stamp| may_have_content(&note, stamp)).await?;
        let _slot = self.site.slots(&path.absolute).acquire(uid).await;
        let reserved = self.space.reserve_mirrored(&self.store.files.attr(file).await?.attr).await;
        let _room = reserved.map_err(ApiError::of_space)?;
        let mut draft = mirror.draft(file).await?;
        let Some(hash) = self.copy(&note, &path, stamp, &mut draft, report).await? else {
            self.damaged.lock().insert(file, (self.store.files.clock().now(), stamp));
            return Err(lacks(&note.source));
        };
        let is_new = note.hash.is_none();
        let note = MirrorNote { hash: Some(hash.clone()), ..note };
        if !(is_new && mirror.fill_from_duplicate(file, &note).await?) {
            mirror.fill(file, draft, &hash).await?;
        }
        let source = path.absolute.display().to_string();
        tracing::info!(file = source, bytes = stamp.size, "copied a file into the mirror");
        if let Some((dir, name)) = split(&source) {
            let _may_fail = sources.note_return(dir, &[name.to_owned()]).await;
        }
        Ok(())
    }

    /// Copies a source, and returns its hash; `None` if that is not the one in its note.
    async fn copy(
        &self,
        note: &MirrorNote,
        path: &SitePath,
        stamp: FileStamp,
        draft: &mut Draft,
        report: &watch::Sender<Progress>,
    ) -> Result<Option<String>, DownloadError> {
        let (expected, size) = (expected_hash(note), stamp.size);
        let mut pieces = self.site.pieces(path, stamp, 0);
        let mut piece = pieces.try_next().await?.unwrap_or_default();
        let usual = HashKind::guess(size, &piece[..piece.len().min(TEXT_PROBE as usize)]);
        let mut hash = expected.map_or(usual, |name| ContentHash::of_name(name).kind).hash(size);
        while !piece.is_empty() {
            (hash, ()) = try_join(add_to_hash(hash, piece.clone()), draft.append_bytes(piece)).await?;
            report.send_modify(|progress| progress.done = draft.len());
            piece = pieces.try_next().await?.unwrap_or_default();
        }
        let (deserved, content) = (hash.finish(), draft.content());
        Ok(match expected {
            None => Some(deserved.name),
            Some(name) if deserved.has(name) || content.deserves(size, name).await? => Some(name.to_owned()),
            Some(_) if note.hash.is_some() => None,
            Some(_) => Some(content.hash(size, usual).await?.name),
        })
    }
}
