//! Committed bytes that are still in the staging file. While the file is open they are read from there
//! instead of being fetched, and written over. On close, the staging file becomes the local copy.

use super::OpenFile;
use super::draft::Route;
use crate::committed::Committed;
use crate::dirty::{Stage, StagingFile};
use crate::env::Env;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::MIB;
use hfcache_base::meta::{Attr, Content, Extent};
use hfcache_base::seam::{LocalFile, LocalKey};
use hfcache_base::{ChunkId, blocking};
use std::collections::HashSet;
use std::sync::Arc;

/// Most bytes of a partly rewritten file to copy into its local copy.
const CARRY_MAX: u64 = 64 * MIB;

/// The parts of `ranges` for which both contents refer to the same bytes of the same chunks.
pub(super) fn unchanged(old: &Content, new: &Content, ranges: &IntervalSet) -> IntervalSet {
    let starts_at = |e: &Extent| e.offset.wrapping_sub(u64::from(e.chunk_offset));
    let mut same = IntervalSet::default();
    let mut before = old.extents.as_slice();
    for after in &new.extents {
        while let Some((first, rest)) = before.split_first()
            && first.end() <= after.offset
        {
            before = rest;
        }
        for old in before.iter().take_while(|old| old.offset < after.end()) {
            if old.chunk.id == after.chunk.id && starts_at(old) == starts_at(after) {
                let both = old.offset.max(after.offset)..old.end().min(after.end());
                ranges.within(&both).into_iter().for_each(|part| same.insert(part));
            }
        }
    }
    same
}

/// The parts of the written `data` that the content shows from `chunks`, so nobody has overwritten them.
pub(super) fn shown(data: &IntervalSet, content: &Content, chunks: &HashSet<ChunkId>) -> IntervalSet {
    let mut shown = IntervalSet::default();
    for extent in content.extents.iter().filter(|e| chunks.contains(&e.chunk.id)) {
        data.within(&(extent.offset..extent.end())).into_iter().for_each(|part| shown.insert(part));
    }
    shown
}

/// Whether `data` includes all extents and inline bytes.
fn covers(data: &IntervalSet, committed: &Committed) -> bool {
    let inline = (committed.content.inline.len() as u64).min(committed.size());
    data.gaps(&(0..committed.size())).iter().all(|gap| gap.start >= inline && !committed.has_extents(gap))
}

/// A staging file that has all bytes of this content.
pub(crate) struct WrittenCopy(Arc<dyn LocalFile>, Content);

impl WrittenCopy {
    /// Makes it the local copy of the file that has this content now.
    pub(crate) fn publish(self, env: &Env, attr: &Attr, content: &Content) {
        if self.1 == *content {
            env.chunks.publish(self.0, LocalKey::of(attr, content));
        }
    }
}

impl OpenFile {
    /// Lets the page cache drop the committed part of the staging file. The writer then reuses these pages,
    /// which is cheaper than fresh ones, and a large download displaces nothing else.
    pub(crate) async fn release_stage(&self) {
        let (stage, end) = {
            let state = self.state.lock();
            if state.route == Route::Awaited {
                return;
            }
            let Some(Stage::File(stage)) = state.dirty.as_ref().map(|dirty| &dirty.stage) else { return };
            (Arc::clone(stage), state.committed.size())
        };
        let release = move || {
            stage.release(end);
            Ok(())
        };
        blocking::run_in(&self.env.runtime, release).await.unwrap_or_default();
    }

    /// Makes a local copy from the stage. Call this before the last handle is closed. A stage with the whole
    /// file becomes the copy; otherwise its part is copied into one.
    pub(crate) fn make_local_copy(&self) {
        if !self.link.is_unlinked()
            && let Some(copy) = self.take_copy()
        {
            let committed = self.committed();
            copy.publish(&self.env, &committed.attr, &committed.content);
        }
    }

    /// Ends the stage. Returns it if it has the whole file.
    pub(crate) fn take_copy(&self) -> Option<WrittenCopy> {
        let mut state = self.state.lock();
        let dirty = state.dirty.take_if(|u| u.is_idle())?;
        let Stage::File(stage) = dirty.stage else { return None };
        if !covers(&dirty.kept, &state.committed) {
            if dirty.kept.bytes() <= CARRY_MAX {
                self.carry(stage, Arc::clone(&state.committed), dirty.kept);
            }
            return None;
        }
        // Without a copy, the bytes are fetched when they are needed.
        let copy = stage.seal(&dirty.kept, state.committed.size()).ok()?;
        let Committed { attr, content, .. } = state.committed.as_ref();
        state.committed = Arc::new(Committed::with_local(attr.clone(), content.clone(), Arc::clone(&copy)));
        Some(WrittenCopy(copy, state.committed.content.clone()))
    }

    /// Copies part of a file into its local copy; the rest is fetched on demand.
    fn carry(&self, stage: Arc<StagingFile>, committed: Arc<Committed>, data: IntervalSet) {
        let env = Arc::clone(&self.env);
        let copy = move || {
            let Some(local) = committed.local(&env) else { return Ok(()) };
            for run in data.iter() {
                let mut at = run.start;
                while at < run.end {
                    let part = at..run.end.min(at + MIB);
                    local.fill_at(&stage.read(&part)?, part.start)?;
                    at = part.end;
                }
            }
            Ok(())
        };
        // Whatever is missing is fetched when it is needed.
        self.env.runtime.spawn(async { blocking::run(copy).await.unwrap_or_default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::Scheme;
    use hfcache_base::meta::ChunkRef;
    use std::ops::Range;

    fn content(extents: &[(u64, u32, u32, u64)]) -> Content {
        let extent = |&(offset, len, chunk_offset, id)| {
            let chunk = ChunkRef {
                id: ChunkId(id),
                len: 1_000,
                scheme: Scheme { data: 1, parity: 1 },
                compressed: None,
            };
            Extent { offset, len, chunk_offset, chunk }
        };
        Content { inline: Vec::new(), extents: extents.iter().map(extent).collect() }
    }

    fn set(ranges: &[Range<u64>]) -> IntervalSet {
        let mut set = IntervalSet::default();
        ranges.iter().for_each(|r| set.insert(r.clone()));
        set
    }

    #[test]
    fn only_what_both_show_at_the_same_place_of_a_chunk_is_unchanged() {
        let old = content(&[(0, 100, 0, 1), (100, 100, 0, 2), (300, 100, 50, 3)]);
        let all = set(&[0..250, 250..1_000]);
        assert_eq!(unchanged(&old, &old, &all), set(&[0..200, 300..400]));
        assert_eq!(unchanged(&old, &old, &set(&[50..150, 390..500])), set(&[50..150, 390..400]));
        // Split, replaced, and moved within its chunk.
        let new =
            content(&[(0, 40, 0, 1), (40, 10, 0, 9), (50, 50, 50, 1), (100, 100, 0, 8), (300, 90, 60, 3)]);
        assert_eq!(unchanged(&old, &new, &all), set(&[0..40, 50..100]));
        assert_eq!(unchanged(&old, &content(&[]), &all), set(&[]));
    }

    #[test]
    fn what_others_wrote_over_it_is_not_shown() {
        let now = content(&[(0, 100, 0, 1), (100, 50, 0, 7), (150, 50, 50, 2)]);
        assert_eq!(
            shown(&set(&[20..60, 60..180]), &now, &HashSet::from([ChunkId(1), ChunkId(2)])),
            set(&[20..100, 150..180])
        );
    }
}
