//! Reads the rules and the withdrawals of the cluster, and stores withdrawals. Each is an attribute of an empty
//! file, so that a full cache can still withdraw, and a node learns of a change from one directory.

use super::Store;
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::index::repo_view::entries;
use crate::cache::cluster::memory::{Version, version};
use crate::cache::io::{CacheIo, random_suffix};
use crate::layout::paths::{HUB, INCOMPLETE, NOTES, WITHDRAWN};
use crate::layout::record::RECORD;
use crate::layout::repo_id::RepoId;
use crate::layout::withdrawal::{Withdrawal, Withdrawn, key_of};
use crate::rules::entry::{Entrance, Forbidden};
use crate::threads::compute;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// How long a load on a light member waits for a lease, before it goes on with what the member knows.
const LEASE_WAIT: Duration = Duration::from_secs(1);
/// After that, loads do not wait again for so long.
const LEASE_PAUSE: Duration = Duration::from_secs(5);

/// The version of the directory, if it exists, and the attributes in it unless the reader knows that version.
type Stored = Option<(Version, Option<Vec<Vec<u8>>>)>;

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
    let parts = Vec::from_iter(files.iter().map(|(_, file)| view.xattr(file.ino, RECORD)));
    Ok(Some((version(&dir), Some(parts.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?))))
}

fn path_of(name: &str) -> String {
    format!("{NOTES}/{WITHDRAWN}/{name}")
}

fn part_path(id: &RepoId, number: usize) -> String {
    path_of(&format!("{}@{number}", key_of(id)))
}

pub(crate) struct Withdrawals(Store);

impl Store {
    pub(crate) fn withdrawals(&self) -> Withdrawals {
        Withdrawals(self.as_root())
    }

    pub(crate) async fn entrance(&self) -> Result<Entrance> {
        self.entrance_with(self.withdrawals().all().await?).await
    }

    async fn entrance_with(&self, withdrawn: Arc<Withdrawn>) -> Result<Entrance> {
        let rules = self.policy().await?.settings().map(|settings| settings.rules).unwrap_or_default();
        Ok(Entrance::new(self.files.memory.rules.compile(rules)?, withdrawn))
    }

    /// Fails if a name is withdrawn, or the repository that it leads to.
    pub(crate) async fn require_open_name(
        &self,
        entrance: &Entrance,
        name: &RepoId,
    ) -> Result<Result<(), Forbidden>> {
        let open = |name: &RepoId| entrance.require_open(name, &Value::Null);
        Ok(match open(name) {
            Ok(()) => open(&self.stored_name(name).await?),
            refused => refused,
        })
    }

    /// Whether a file has withdrawn weights, whatever its name.
    pub(crate) async fn has_withdrawn_hash(&self, withdrawn: &Withdrawn, file: &Attr) -> Result<bool> {
        for (etag, _) in Vec::from_iter(withdrawn.blobs_of_size(file.size)) {
            if self.files.deserves(file, etag).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// For the doors through which cached content leaves. `None` if nothing is withdrawn, as usual.
    pub(crate) async fn exit(&self) -> Result<Option<Entrance>> {
        let withdrawn = self.withdrawals().all().await?;
        if withdrawn.is_empty() { Ok(None) } else { self.entrance_with(withdrawn).await.map(Some) }
    }
}

impl Withdrawals {
    /// Without a majority, these are the last that this node knows.
    pub(crate) async fn all(&self) -> Result<Arc<Withdrawn>> {
        self.read(false).await
    }

    /// Like [`Self::all`]. Published files open while a leader is being elected, so this hardly waits for one.
    pub(crate) async fn for_load(&self) -> Result<Arc<Withdrawn>> {
        self.read(true).await
    }

    async fn read(&self, is_load: bool) -> Result<Arc<Withdrawn>> {
        let (files, root) = (&self.0.files, self.0.root);
        let memory = &files.memory.withdrawn;
        let (known, last) = memory.get();
        let read = move |view: &dyn MetaView| read_stored(view, root, known);
        let mut stored = None;
        // A replica hears of each change, but a light member may have been out of touch.
        if is_load
            && files.is_light()
            && !files.is_in_outage()
            && !memory.has_waited(files.clock().now(), LEASE_PAUSE)
        {
            stored = files.clock().within(LEASE_WAIT, files.view(read)).await;
            if stored.is_none() {
                memory.note_wait(files.clock().now());
            }
        }
        let stored =
            match stored.or_else(|| (is_load || files.is_in_outage()).then(|| files.stale_view(read))?) {
                Some(stored) => stored,
                None if files.is_in_outage() => return Ok(last),
                None => files.view(read).await,
            };
        let (version, all) = match stored {
            Err(_) if files.is_in_outage() => return Ok(last),
            stored => match stored? {
                None if known.is_none() => return Ok(last),
                Some((_, None)) => return Ok(last),
                None => (None, Arc::default()),
                Some((version, Some(parts))) => {
                    let parse = |json: Vec<u8>| serde_json::from_slice(&json).ok();
                    let all = compute(move || Withdrawn::of_parts(parts.into_iter().filter_map(parse)));
                    (Some(version), Arc::new(all.await?))
                }
            },
        };
        memory.put(version, &all);
        Ok(all)
    }

    async fn dir(&self) -> Result<Attr> {
        self.0.make_notes().await?;
        self.0.dir(&path_of("")).await
    }

    /// Adds or replaces a withdrawal, durably. The caller has its lock.
    pub(crate) async fn put(&self, withdrawal: &Withdrawal) -> Result<()> {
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

    pub(crate) async fn remove(&self, id: &RepoId) -> Result<()> {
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
