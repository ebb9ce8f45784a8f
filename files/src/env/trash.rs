//! Makes the trash of a user or group give way to their quota, so that deleted files do not fail a write.

use super::{CHANGE_TIMEOUT, Env, READ_TIMEOUT};
use hfcache_base::limits::ORPHAN_GRACE;
use hfcache_base::meta::{Op, Payer, Piece, Quota, Reply, SET_GID, Subject, TrashId, Usage};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{InodeId, Kind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often one change makes space. Other writers with the same quota may take it first.
pub(crate) const ROUNDS_MAX: usize = 64;
/// Time for the leader to free a deleted inode once it is due.
const REAP_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For how long the result of a search that has found too little is used.
const SEARCH_TTL: Duration = Duration::from_secs(5);
/// At least this fraction of a limit is freed, so that a writer need not search for each block.
const HEADROOM_DIVISOR: u64 = 100;

/// Searches that have found too little. Without them, each refused write would read the whole trash.
#[derive(Default)]
pub(crate) struct TrashSearches(Mutex<BTreeMap<Subject, TrashSearch>>);

struct TrashSearch {
    found: Usage,
    /// The number of all entries at that time.
    entries: u64,
    expires: MonotonicTime,
}

/// What a change adds to the usage of a payer, at most.
#[derive(Clone, Copy)]
pub(crate) enum Growth {
    Bytes(InodeId, u64),
    Copy {
        from: InodeId,
        offset: u64,
        to: InodeId,
        len: u64,
    },
    /// A new inode in a directory.
    Inode(InodeId, Payer),
    NewPayer(InodeId, Payer),
}

impl Growth {
    fn of(op: &Op) -> Option<Self> {
        let len = |piece: &Piece| match piece {
            Piece::Inline(bytes) => bytes.len() as u64,
            Piece::Chunk(extent) => extent.len.into(),
            Piece::Hole { .. } => 0,
        };
        match op {
            Op::Create { parent, uid, gid, .. } | Op::CreateNameless { parent, uid, gid, .. } => {
                Some(Self::Inode(*parent, Payer { uid: *uid, gid: *gid }))
            }
            Op::Commit { ino, pieces, .. }
            | Op::CommitWithAttr { ino, pieces, .. }
            | Op::Append { ino, pieces, .. } => Some(Self::Bytes(*ino, pieces.iter().map(len).sum())),
            Op::Clone { from, from_offset, to, len, .. } => {
                Some(Self::Copy { from: *from, offset: *from_offset, to: *to, len: *len })
            }
            Op::SetXattr { ino, name, value, .. } if name == Payer::XATTR => {
                Some(Self::NewPayer(*ino, Payer::parse(value)?))
            }
            _ => None,
        }
    }

    /// The first quota that it exceeds, and by how much. Those of directories come first.
    fn shortage(self, view: &dyn MetaView) -> Result<Option<(Quota, Usage)>> {
        let quotas_of =
            |payer: Payer| payer.subjects().into_iter().map(|of| view.quota(of)).collect::<Result<Vec<_>>>();
        let (quotas, growth) = match self {
            Self::Bytes(ino, bytes) => (view.quotas_on(ino)?, Usage::of_bytes(bytes)),
            Self::Copy { from, offset, to, len } => {
                (view.quotas_on(to)?, Usage::of_bytes(len.min(view.attr(from)?.size.saturating_sub(offset))))
            }
            Self::Inode(parent, mut payer) => {
                let dir = view.attr(parent)?;
                if dir.mode & SET_GID != 0 {
                    payer.gid = dir.gid;
                }
                let mut quotas = view.quotas_on(parent)?;
                quotas.retain(|quota| matches!(quota.subject, Subject::Tree(_)));
                quotas.extend(quotas_of(payer)?);
                (quotas, Usage { bytes: 0, inodes: 1 })
            }
            Self::NewPayer(ino, payer) => {
                (quotas_of(payer)?, Usage { bytes: view.attr(ino)?.allocated, inodes: 1 })
            }
        };
        Ok(quotas.into_iter().find_map(|quota| Some((quota, quota.shortage(growth)?))))
    }
}

impl Env {
    /// Makes a change. If a quota refuses it, tries again after the trash has given way.
    pub(super) async fn commit_making_space<F>(&self, op: Op, commit: impl Fn(Op) -> F) -> Result<Reply>
    where
        F: Future<Output = Result<Reply>>,
    {
        self.writable()?;
        if let Some(growth) = Growth::of(&op) {
            for _ in 0..ROUNDS_MAX {
                match self.within(CHANGE_TIMEOUT, commit(op.clone())).await {
                    Err(e) if e.kind() == Kind::Quota && self.make_space(growth).await => {}
                    reply => return reply,
                }
            }
        }
        self.within(CHANGE_TIMEOUT, commit(op)).await
    }

    /// Deletes the oldest trash of the payer, if that is enough. Returns whether to try the change again.
    pub(crate) async fn make_space(&self, growth: Growth) -> bool {
        // Boxed, because this is rare, and would make the future of every write larger.
        Box::pin(self.try_make_space(growth)).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "make room in a quota");
            false
        })
    }

    async fn try_make_space(&self, growth: Growth) -> Result<bool> {
        if self.view(|view, _| view.trash_retention()).await? == 0 {
            return Ok(false);
        }
        let shortage = || self.view(move |view, _| growth.shortage(view));
        let Some((quota, needed)) = shortage().await? else { return Ok(true) };
        if matches!(quota.subject, Subject::Tree(_)) {
            return Ok(false);
        }
        let ids = self.choose_trash(&quota, needed).await?;
        // Another writer may just have emptied it.
        let Some(newest) = ids.last().copied() else { return Ok(shortage().await?.is_none()) };
        // Nothing is freed during its grace period. So long it stays in the trash, where other writers find
        // it.
        let age = u64::try_from(self.clock.wall().0.saturating_sub(newest.at.0)).unwrap_or(0);
        self.clock.sleep((ORPHAN_GRACE + REAP_DELAY / 2).saturating_sub(Duration::from_nanos(age))).await;
        tracing::info!(of = ?quota.subject, entries = ids.len(), "a quota is full: deleting its oldest trash");
        self.meta.empty_trash(ids).await?;
        let deadline = self.clock.now().after(REAP_DELAY);
        // A file that is still open stays. Then the next round takes other entries.
        while self.clock.now() < deadline && self.view(|view, _| view.attr(newest.ino)).await.is_ok() {
            self.clock.sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Chooses trash to delete for a quota. Empty if all its trash is less than what is needed.
    async fn choose_trash(&self, quota: &Quota, needed: Usage) -> Result<Vec<TrashId>> {
        let entries = self.meta.read_recorded(READ_TIMEOUT, |view| view.trash_entries()).await?;
        let now = self.clock.now();
        let searches = &self.trash_searches.0;
        searches.lock().retain(|_, search| search.entries == entries && now < search.expires);
        if searches.lock().get(&quota.subject).is_some_and(|search| !search.found.covers(needed)) {
            return Ok(Vec::new());
        }
        let with_headroom = |needed: u64, limit: Option<u64>| {
            if needed == 0 { 0 } else { needed.max(limit.unwrap_or(0) / HEADROOM_DIVISOR) }
        };
        let wanted = Usage {
            bytes: with_headroom(needed.bytes, quota.limit.bytes),
            inodes: with_headroom(needed.inodes, quota.limit.inodes),
        };
        let (ids, found) = self.meta.oldest_trash(Some(quota.subject), wanted).await?;
        if found.covers(needed) {
            return Ok(ids);
        }
        searches.lock().insert(quota.subject, TrashSearch { found, entries, expires: now.after(SEARCH_TTL) });
        Ok(Vec::new())
    }
}
