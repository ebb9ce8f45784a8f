//! Concludes from the small files that a job has missed which ones it will want. Files are known by their places in a
//! sorted list. Nobody sees the files that it finds, so only misses count. Pure.

use hfcache_cache::cache::cluster::blobs::batch::BATCHED_MIN;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;

/// A job goes through the list if its last `DENSE` misses were among `DENSE + SLACK` neighbours.
const DENSE: usize = BATCHED_MIN;
/// How far the threads of a job may be out of order.
pub(crate) const SLACK: usize = 8;
/// So many files in any order may still be a sample.
const SAMPLE_MAX: usize = 128;
/// After that, a job gets each block of the list in which it has missed one file in `SPARSE`.
const BLOCK: usize = 256;
const SPARSE: usize = 32;

/// What to fetch after a miss.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ahead {
    Nothing,
    /// The job is likely to ask for these next.
    Next(Range<usize>),
    /// It is likely to ask for these at some time. They include the file that it has missed.
    Around(Range<usize>),
}

/// A miss, and what is known about it.
#[derive(Clone, Copy)]
pub(crate) struct Miss {
    pub(crate) at: usize,
    /// The length of the list.
    pub(crate) len: usize,
    /// Whether the file is on its way.
    pub(crate) is_coming: bool,
    /// How many files the job has missed, also in related lists.
    pub(crate) count: usize,
    /// How far to get ahead of a job that goes through the list.
    pub(crate) window_max: usize,
}

#[derive(Default)]
pub(crate) struct Pattern {
    recent: VecDeque<usize>,
    /// From where the job has begun to go through the list, to the end of what was fetched for it.
    in_order: Option<Range<usize>>,
    /// The misses in each block since it was last fetched.
    blocks: HashMap<usize, usize>,
}

impl Pattern {
    /// The places of the last misses.
    pub(crate) fn recent(&self) -> impl Iterator<Item = usize> + Clone {
        self.recent.iter().copied()
    }

    /// Whether a miss says something new. Ranks miss the same files, and a job repeats one that has failed.
    pub(crate) fn is_new(&self, at: usize) -> bool {
        !self.recent.contains(&at)
    }

    /// Call this for each new miss.
    pub(crate) fn missed(&mut self, miss: Miss) -> Ahead {
        if self.recent.len() == DENSE {
            self.recent.pop_front();
        }
        self.recent.push_back(miss.at);
        let goes_on = |run: &Range<usize>| (run.start..run.end + SLACK).contains(&miss.at);
        let begins = || self.dense().filter(|span| miss.at + SLACK >= span.end);
        match self.in_order.clone().filter(goes_on).or_else(begins) {
            Some(run) => self.next(run, miss),
            None => self.around(miss),
        }
    }

    fn dense(&self) -> Option<Range<usize>> {
        let span = self.recent().min()?..self.recent().max()? + 1;
        (self.recent.len() == DENSE && span.len() <= DENSE + SLACK).then_some(span)
    }

    /// Stays as far ahead as the job has come, so that at most half of the files are in vain.
    fn next(&mut self, run: Range<usize>, Miss { at, len, is_coming, window_max, .. }: Miss) -> Ahead {
        let window = (at - run.start).clamp(DENSE, window_max);
        let next = if is_coming { run.end } else { at.min(run.end) }..len.min(at + 1 + window);
        if is_coming && next.len() < window / 2 {
            self.in_order = Some(run);
            return Ahead::Nothing;
        }
        self.in_order = Some(run.start..next.end);
        Ahead::Next(next)
    }

    fn around(&mut self, Miss { at, len, is_coming, count, .. }: Miss) -> Ahead {
        if is_coming {
            return Ahead::Nothing;
        }
        let block = at - at % BLOCK..len.min(at - at % BLOCK + BLOCK);
        let misses = self.blocks.entry(block.start).or_default();
        *misses += 1;
        if count <= SAMPLE_MAX {
            Ahead::Nothing
        } else if *misses < block.len().div_ceil(SPARSE).max(2) {
            // Even one file costs less as a batch.
            Ahead::Around(at..at + 1)
        } else {
            *misses = 0;
            Ahead::Around(block)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::placement::mix;

    /// Returns how often a job has to wait, and how many files the cache has afterwards.
    fn read(len: usize, places: impl Iterator<Item = usize>) -> (usize, usize) {
        let (mut pattern, mut stored, mut count) = (Pattern::default(), vec![false; len], 0);
        for at in places {
            if !std::mem::replace(&mut stored[at], true) {
                count += 1;
                let miss = Miss { at, len, is_coming: false, count, window_max: 512 };
                if let Ahead::Next(range) | Ahead::Around(range) = pattern.missed(miss) {
                    stored[range].fill(true);
                }
            }
        }
        (count, stored.into_iter().filter(|is_stored| *is_stored).count())
    }

    fn shuffled(len: usize) -> impl Iterator<Item = usize> {
        let mut places = Vec::from_iter(0..len);
        places.sort_by_key(|at| mix(*at as u64));
        places.into_iter()
    }

    #[test]
    fn a_job_that_reads_all_files_seldom_waits_in_any_order() {
        assert!(read(30_000, 0..30_000).0 < 100);
        assert!(read(30_000, (0..30_000).rev()).0 < 1_200);
        assert!(read(30_000, (0..30_000).step_by(8)).0 < 1_200);
        assert!(read(30_000, shuffled(30_000)).0 < 1_000);
    }

    #[test]
    fn a_sample_does_not_bring_the_dataset() {
        assert_eq!(read(1_000, shuffled(1_000).take(SAMPLE_MAX)).1, SAMPLE_MAX);
        assert_eq!(read(1_000, 0..DENSE - 1).1, DENSE - 1);
        assert!(read(300_000, shuffled(300_000).take(1_000)).1 < 1_000 + BLOCK);
        for first in [40, 100, 1_000, 10_000] {
            assert!(read(300_000, 0..first).1 <= first + first.min(512));
        }
    }

    #[test]
    fn the_window_moves_on_while_the_job_waits_for_it() {
        let mut pattern = Pattern::default();
        let mut miss =
            |at, is_coming| pattern.missed(Miss { at, len: 1_000, is_coming, count: at, window_max: 64 });
        assert!((0..31).all(|at| miss(at, false) == Ahead::Nothing));
        assert_eq!(miss(31, false), Ahead::Next(31..64));
        assert_eq!(miss(32, true), Ahead::Nothing);
        assert_eq!(miss(50, true), Ahead::Next(64..101));
        assert_eq!(miss(100, true), Ahead::Next(101..165));
    }
}
