//! Tells writers early when a quota is full. The namespace decides when the bytes are committed; nothing is
//! refused here that it would accept.

use super::{OpenFile, State};
use hfcache_base::interval::IntervalSet;
use hfcache_base::meta::{Content, Quota};
use std::ops::Range;
use std::time::Duration;

/// How long a cached free-space figure is trusted. Writes are never refused without a fresh one. If space has
/// shrunk, a write may still be accepted, and its commit fails instead.
const HEADROOM_TTL: Duration = Duration::from_millis(100);

impl OpenFile {
    /// Checks that the quotas have space for a write and all dirty bytes of this file. If not, returns how
    /// many bytes they would add.
    pub(super) fn check_headroom(&self, state: &mut State, range: Range<u64>) -> Result<(), u64> {
        let now = self.env.clock.now();
        let known = state.headroom.filter(|(_, until)| now < *until).map(|(headroom, _)| headroom);
        if known == Some(u64::MAX) {
            return Ok(());
        }
        let dirty = state.dirty.as_ref();
        // An upper bound of what the write adds.
        let most = dirty.map_or(0, |u| u.data.bytes()).saturating_add(range.end - range.start);
        if known.is_some_and(|headroom| most <= headroom) {
            return Ok(());
        }
        // Without a lease the view may be old, and during a save some dirty bytes may be counted already.
        // Then the commit decides.
        let Some((view, _)) = self.env.meta.read_local() else { return Ok(()) };
        if dirty.is_some_and(|u| u.may_be_committed() || u.is_being_saved()) {
            return Ok(());
        }
        let quotas = view.quotas_on(self.ino).unwrap_or_default();
        let headroom = quotas.iter().filter_map(Quota::bytes_left).min().unwrap_or(u64::MAX);
        state.headroom = Some((headroom, now.after(HEADROOM_TTL)));
        if most <= headroom {
            return Ok(());
        }
        let Ok((_, content)) = view.content(self.ino) else { return Ok(()) };
        let dirty = state.dirty.as_ref();
        let (mut data, holes) = dirty.map(|u| (u.data.clone(), u.holes.clone())).unwrap_or_default();
        data.insert(range);
        let freed = allocated(&content, &data) + allocated(&content, &holes);
        let growth = data.bytes().saturating_sub(freed);
        if growth > headroom { Err(growth) } else { Ok(()) }
    }
}

/// How many bytes of these ranges are already allocated: overwriting them frees no more than that.
fn allocated(content: &Content, ranges: &IntervalSet) -> u64 {
    let inline = std::iter::once(0..content.inline.len() as u64);
    let held = content.extents.iter().map(|e| e.offset..e.end()).chain(inline);
    held.flat_map(|held| ranges.within(&held)).map(|r| r.end - r.start).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::meta::{ChunkRef, Extent};
    use hfcache_base::{ChunkId, Scheme};

    #[test]
    fn bytes_that_are_there_are_not_counted_again() {
        let chunk =
            ChunkRef { id: ChunkId(1), len: 10, scheme: Scheme { data: 1, parity: 1 }, compressed: None };
        let extent = |offset| Extent { offset, len: 10, chunk_offset: 0, chunk };
        let content = Content { inline: vec![0; 4], extents: vec![extent(10), extent(30)] };
        let count = |ranges: &[Range<u64>]| {
            let mut set = IntervalSet::default();
            ranges.iter().for_each(|r| set.insert(r.clone()));
            allocated(&content, &set)
        };
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[0..50, 50..100]), 24);
        assert_eq!(count(&[2..3, 5..9, 15..32]), 1 + 5 + 2);
        assert_eq!(count(&[20..30, 40..50]), 0);
    }
}
