//! Stores withdrawals, and keeps what this node knows of them. Each is an attribute of an empty file, so that a full
//! cache can still withdraw, and a node learns of a change from one directory.

use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::index::repo_view::entries;
use crate::cache::cluster::memory::{KnownWithdrawals, Version, version};
use crate::cache::cluster::store::Store;
use crate::cache::io::{CacheIo, Locked, random_suffix};
use crate::threads::compute;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::paths::{HUB, INCOMPLETE, NOTES, RepoLock, WITHDRAWN};
use hfcache_layout::record::RECORD;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::withdrawal::reach::FileReach;
use hfcache_layout::withdrawal::{Withdrawal, Withdrawn, key_of};
use std::sync::Arc;

/// The name of a file with its attribute.
type StoredPart = (String, Option<Vec<u8>>);
/// The version of the directory, if it exists, and the parts in it unless the reader knows that version.
type Stored = Option<(Version, Option<Vec<StoredPart>>)>;

fn read_stored(view: &dyn MetaView, root: InodeId, known: Option<Version>) -> Result<Stored> {
    let below = |dir: InodeId, name: &str| view.lookup(dir, name.as_bytes());
    let dir = below(root, HUB).and_then(|hub| below(below(hub.ino, NOTES)?.ino, WITHDRAWN));
    let Some(dir) = if_found(dir)? else { return Ok(None) };
    if known == Some(version(&dir)) {
        return Ok(Some((version(&dir), None)));
    }
    let mut files = entries(view, dir.ino, usize::MAX)?;
    files.retain(|(name, _)| !name.ends_with(INCOMPLETE));
    files.sort_by(|a, b| a.0.cmp(&b.0));
    // All at once, so that a light member needs one round trip for them.
    let parts: Vec<Result<StoredPart>> =
        files.into_iter().map(|(name, file)| Ok((name, view.xattr(file.ino, RECORD)?))).collect();
    Ok(Some((version(&dir), Some(parts.into_iter().collect::<Result<_>>()?))))
}

/// Any weights could be in a part that is unreadable, so nothing may load without it.
fn parse((name, json): StoredPart) -> Result<Withdrawal> {
    serde_json::from_slice(&json.unwrap_or_default()).map_err(|_| {
        let reason = format!(
            "the withdrawal in {HUB}/{} is unreadable, so nothing loads. Root must delete that file, and repeat \
             `hfcache withdraw` for its repository",
            path_of(&name).escape_debug()
        );
        tracing::error!("{reason}");
        Error::new(Kind::Corrupt, reason)
    })
}

fn path_of(name: &str) -> String {
    format!("{NOTES}/{WITHDRAWN}/{name}")
}

fn part_path(id: &RepoId, number: usize) -> String {
    path_of(&format!("{}@{number}", key_of(id)))
}

pub struct Withdrawals(Store);

impl Store {
    pub fn withdrawals(&self) -> Withdrawals {
        Withdrawals(self.as_root())
    }

    /// Whether a file has withdrawn weights, whatever its name. Fails with [`Kind::NoData`] if only its bytes could
    /// tell, and they are absent.
    pub async fn has_withdrawn_hash(&self, withdrawn: &Withdrawn, file: &Attr) -> Result<bool> {
        let candidates: Vec<_> = withdrawn.blobs_of_size(file.size).collect();
        for (etag, _) in candidates {
            if self.files.deserves(file, etag).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Withdrawals {
    /// All withdrawals. Without a majority, these are the last that this node knows.
    pub async fn all(&self) -> Result<Arc<Withdrawn>> {
        self.read(false).await
    }

    /// Like [`Self::all`], without a lease, because published files open while a leader is being elected. A replica
    /// hears of each change, and so does a light member for as long as it goes on calling this.
    pub async fn as_heard(&self) -> Result<Arc<Withdrawn>> {
        self.read(true).await
    }

    async fn read(&self, may_be_old: bool) -> Result<Arc<Withdrawn>> {
        let (files, root) = (&self.0.files, self.0.root);
        let last = files.memory.withdrawn.lock().clone();
        let is_cut_off = files.is_in_outage();
        let known =
            last.as_ref().filter(|last| last.is_confirmed || is_cut_off).and_then(|last| last.version);
        let read = move |view: &dyn MetaView| read_stored(view, root, known);
        let heard = if may_be_old || is_cut_off { files.stale_view(read) } else { None };
        let stored = match (heard, &last) {
            (Some(stored), _) => stored,
            (None, None) => files.view(read).await,
            (None, Some(last)) => match files.unless_outage(files.view(read)).await {
                Some(stored) => stored,
                None => return Ok(Arc::clone(&last.all)),
            },
        };
        let (version, parts) = match (stored?, &last) {
            (Some((_, None)), Some(last)) => return Ok(Arc::clone(&last.all)),
            (None, Some(last)) if last.all.is_empty() || is_cut_off => return Ok(Arc::clone(&last.all)),
            (Some((version, parts)), _) => (Some(version), parts.unwrap_or_default()),
            (None, _) => (None, Vec::new()),
        };
        // Without a majority, this state may be older than what the node has known before.
        let kept = match last {
            Some(last) if is_cut_off => last.all,
            _ => Arc::default(),
        };
        let join = move || {
            let parts = parts.into_iter().map(parse).collect::<Result<Vec<_>>>()?;
            Ok::<_, Error>(Withdrawn::of_parts(parts.into_iter().chain(kept.parts())))
        };
        let all = Arc::new(compute(join).await??);
        let known = KnownWithdrawals { version, all: Arc::clone(&all), is_confirmed: !is_cut_off };
        *files.memory.withdrawn.lock() = Some(known);
        Ok(all)
    }

    /// Continues with what the last process has known.
    pub fn resume(&self, parts: Vec<Withdrawal>) {
        let all = Arc::new(Withdrawn::of_parts(parts));
        self.0.files.memory.withdrawn.lock().get_or_insert(KnownWithdrawals {
            version: None,
            all,
            is_confirmed: false,
        });
    }

    pub async fn lock(&self, id: &RepoId) -> Result<Locked> {
        self.0.repo(&RepoId { name: id.name.to_ascii_lowercase(), ..*id }).lock(RepoLock::Withdrawal).await
    }

    /// Closes a further name that the Hub has for a withdrawn repository, and the weights that are cached under it.
    pub async fn add_name(&self, withdrawn: &RepoId, name: &RepoId) -> Result<()> {
        let _lock = self.lock(name).await?;
        let all = self.all().await?;
        let (Some(first), None) = (all.of_repo(withdrawn), all.of_repo(name)) else { return Ok(()) };
        let follows = first.follows.clone().or_else(|| Some(first.repo.clone()));
        let excluded = first.exclusions()?;
        let files = match self.0.existing(name).await? {
            Some(repo) => repo.all_files().await?,
            None => Vec::new(),
        };
        let closed = FileReach::of(name.kind, &files).closed.into_iter();
        let weights = closed
            .filter(|file| !excluded.is_match(&file.path))
            .map(|file| (file.etag().to_owned(), file.size))
            .collect();
        self.put(&Withdrawal {
            repo: name.clone(),
            follows,
            has_pinned: false,
            weights,
            ..first.without_weights()
        })
        .await?;
        tracing::info!(target: "hfcache_audit", repo = %name, %withdrawn, "blocked another name of a withdrawn repository");
        Ok(())
    }

    async fn dir(&self) -> Result<Attr> {
        self.0.make_notes().await?;
        self.0.dir(&path_of("")).await
    }

    /// Adds or replaces a withdrawal, durably. The caller has its lock.
    pub async fn put(&self, withdrawal: &Withdrawal) -> Result<()> {
        let store = &self.0;
        let dir = self.dir().await?;
        let parts = withdrawal.parts();
        for (number, part) in parts.iter().enumerate() {
            let draft = path_of(&format!("{}{INCOMPLETE}", random_suffix()?));
            let path = part_path(&withdrawal.repo, number);
            let old = store.find(&path).await?;
            store.mark(&draft).await?;
            store.put_attribute(store.find(&draft).await?.ok_or(Kind::Changed)?.ino, RECORD, part).await?;
            store.rename(&draft, &path).await?;
            store.trash().purge_removed(old.map(|old| old.ino), 0).await?;
        }
        self.remove_from(&withdrawal.repo, parts.len()).await?;
        store.files.fsync_names(dir.ino).await
    }

    pub async fn remove(&self, id: &RepoId) -> Result<()> {
        self.remove_from(id, 0).await?;
        self.0.files.fsync_names(self.dir().await?.ino).await
    }

    /// The last part goes first, so that an interruption leaves no gap.
    async fn remove_from(&self, id: &RepoId, first: usize) -> Result<()> {
        let mut end = first;
        while self.0.find(&part_path(id, end)).await?.is_some() {
            end += 1;
        }
        for number in (first..end).rev() {
            self.0.discard(&part_path(id, number)).await?;
        }
        Ok(())
    }
}

/// The withdrawals that a node has heard of. Two are equal if nothing has changed in between.
#[derive(Clone, Default)]
pub struct HeardWithdrawals(pub(super) Arc<Withdrawn>);

impl HeardWithdrawals {
    pub fn parts(&self) -> Vec<Withdrawal> {
        self.0.parts().collect()
    }
}

impl PartialEq for HeardWithdrawals {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
