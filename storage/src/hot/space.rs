//! Keeps local files within their limits.

use super::shelf::{CHECK_EVERY, Shelf};
use super::victims::{Candidate, Need, victims};
use super::{Hot, Place};
use hfcache_base::placement::mix;
use hfcache_base::{Error, InodeId, Kind, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long not to look for copies to evict after finding none. That takes time in proportion to their number.
const REFUSAL: Duration = Duration::from_secs(1);

impl Hot {
    /// The working shelf with the most room for a copy of this size. If all are full, files are spread over them.
    pub(super) fn shelf_for(&self, ino: InodeId, len: u64) -> Result<&Arc<Shelf>> {
        let usable = self.shelves.iter().filter(|shelf| shelf.dir.size > 0 && shelf.broken().is_none());
        let best = usable.zip(0..).max_by_key(|(shelf, at)| {
            (shelf.room().min(len), shelf.room() / (4 * CHECK_EVERY), mix(ino.0 ^ at))
        });
        best.map(|(shelf, _)| shelf)
            .ok_or_else(|| Error::new(Kind::NoSpace, "this node keeps no local copies"))
    }

    /// Makes room for bytes that are about to be written.
    pub(super) fn charge(&self, shelf: &Arc<Shelf>, bytes: u64, need: Need) -> Result<()> {
        let is_copy = matches!(need, Need::Copy(_));
        if is_copy {
            shelf.require_working()?;
        }
        let is_due = shelf.is_check_due(bytes) || is_copy && shelf.room() < bytes;
        if is_due { self.make_room(shelf, bytes, need) } else { Ok(()) }
    }

    pub(super) fn make_room(&self, shelf: &Arc<Shelf>, bytes: u64, need: Need) -> Result<()> {
        let lacking = || -> Result<u64> {
            let free = shelf.measure()?;
            let over = shelf.bytes.load(Relaxed).saturating_add(bytes).saturating_sub(shelf.dir.size);
            Ok(match need {
                Need::Data => self.reserve.saturating_sub(free),
                Need::Copy(_) => over.max(shelf.dir.keep_free.saturating_add(bytes).saturating_sub(free)),
            })
        };
        let mut lack = lacking().inspect_err(|e| shelf.note(e))?;
        if lack > 0 && self.evict_for(shelf, need, lack.saturating_add(CHECK_EVERY.min(shelf.dir.size / 32)))
        {
            lack = lacking()?;
        }
        if need == Need::Data {
            shelf.was_full.store(lack > 0, Relaxed);
            self.refusals.fetch_add(u64::from(lack > 0), Relaxed);
        }
        if lack == 0 {
            return Ok(());
        }
        let or = if need == Need::Data { "" } else { ", or change `copies.size` or `copies.keep_free`" };
        let dir = shelf.dir.path.display();
        Err(Error::new(Kind::NoSpace, format!("there is no room in {dir}: free some space on that disk{or}")))
    }

    /// Makes room for shards on the disk with this directory. Returns `false` if there was nothing to evict.
    pub fn evict(&self, root: &Path, bytes: u64) -> bool {
        self.shelves_in(root).any(|shelf| self.evict_for(shelf, Need::Data, bytes))
    }

    /// Bytes in unused copies below this directory.
    pub fn evictable(&self, root: &Path) -> u64 {
        let large = self.large.lock();
        let used = large.open.keys().filter_map(|key| large.copies.get(key).filter(|_| large.is_used(key)));
        let used =
            used.filter(|copy| copy.sparse.shelf.dir.path.starts_with(root)).map(|copy| copy.sparse.bytes());
        self.shelves_in(root).map(|shelf| shelf.bytes.load(Relaxed)).sum::<u64>().saturating_sub(used.sum())
    }

    /// Whether local files are below this directory, so that they use the same disk.
    pub fn is_below(&self, root: &Path) -> bool {
        self.shelves_in(root).next().is_some()
    }

    fn shelves_in(&self, root: &Path) -> impl Iterator<Item = &Arc<Shelf>> {
        self.shelves.iter().filter(move |shelf| shelf.dir.path.starts_with(root))
    }

    /// The copies on a shelf, each with one of its files and the time since its last use. The oldest first.
    pub(super) fn places(&self, shelf: &Arc<Shelf>) -> Vec<(Place, InodeId, Duration)> {
        let now = self.clock.now();
        let mut found = Vec::new();
        for (key, copy) in
            self.large.lock().copies.iter().filter(|(_, copy)| Arc::ptr_eq(&copy.sparse.shelf, shelf))
        {
            found.push((copy.sparse.number, (Place::Large(*key), key.ino, now.since(copy.used))));
        }
        for (number, pack) in
            self.packs.index.lock().packs.iter().filter(|(_, pack)| Arc::ptr_eq(&pack.shelf, shelf))
        {
            found.push((*number, (Place::Pack(*number), pack.sample, now.since(pack.used))));
        }
        found.sort_unstable_by_key(|(number, _)| *number);
        found.into_iter().map(|(_, place)| place).collect()
    }

    /// Evicts unused copies until `bytes` are free. Returns whether there were any.
    pub(super) fn evict_for(&self, shelf: &Arc<Shelf>, need: Need, bytes: u64) -> bool {
        let now = self.clock.now();
        let refusal = if let Need::Copy(worth) = need { Some((shelf.dir.path.clone(), worth)) } else { None };
        if refusal
            .as_ref()
            .is_some_and(|what| self.refused.lock().get(what).is_some_and(|at| now.since(*at) < REFUSAL))
        {
            return false;
        }
        let candidate = |(what, ino, idle)| Candidate { what, worth: self.standing(ino).worth, idle };
        let mut order = victims(self.places(shelf).into_iter().map(candidate).collect(), need);
        let mut freed = 0;
        while freed < bytes
            && let Some(place) = order.next()
        {
            freed += self.remove(place, false);
        }
        if freed > 0 {
            tracing::debug!(dir = %shelf.dir.path.display(), ?need, bytes, freed, "evicted local copies");
        } else {
            self.refused.lock().extend(refusal.map(|what| (what, now)));
        }
        freed > 0
    }

    /// Returns how many bytes this frees. A copy that is in use stays, unless `always`.
    pub(super) fn remove(&self, place: Place, always: bool) -> u64 {
        match place {
            Place::Pack(number) => self.packs.remove(number),
            Place::Large(key) => {
                let mut large = self.large.lock();
                let taken = (always || !large.is_used(&key)).then(|| large.take(&key)).flatten();
                // The last owner removes the files, which takes time.
                drop(large);
                taken.map_or(0, |(bytes, _owners)| bytes)
            }
        }
    }
}
