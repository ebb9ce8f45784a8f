//! Sets of byte ranges: which parts of a file are present, dirty or being fetched. Pure.

use rangemap::RangeSet;
use std::ops::Range;

/// Disjoint ranges that never touch. Unlike [`RangeSet`], it accepts empty ranges everywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IntervalSet {
    ranges: RangeSet<u64>,
}

impl IntervalSet {
    pub fn insert(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.ranges.insert(range);
        }
    }

    pub fn remove(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.ranges.remove(range);
        }
    }

    pub fn contains(&self, range: &Range<u64>) -> bool {
        range.is_empty() || self.ranges.get(&range.start).is_some_and(|found| found.end >= range.end)
    }

    /// The parts of `range` in the set, in order.
    pub fn within(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.ranges.overlapping(range).map(|r| r.start.max(range.start)..r.end.min(range.end)).collect()
    }

    /// The parts of `range` not in the set, in order.
    pub fn gaps(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.ranges.gaps(range).collect()
    }

    /// Whether the byte at `at` is in the set, and the next offset where that changes.
    pub fn at(&self, at: u64) -> (bool, u64) {
        match self.ranges.overlapping(at..u64::MAX).next() {
            Some(found) if found.start <= at => (true, found.end),
            Some(next) => (false, next.start),
            None => (false, u64::MAX),
        }
    }

    /// The ranges, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.ranges.iter().cloned()
    }

    pub fn subtract(&mut self, other: &Self) {
        for r in other.iter() {
            self.remove(r);
        }
    }

    /// End of the last range; 0 if empty.
    pub fn end(&self) -> u64 {
        self.ranges.last().map_or(0, |last| last.end)
    }

    pub fn bytes(&self) -> u64 {
        self.iter().map(|r| r.end - r.start).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_a_set_of_bytes() {
        for seed in 0..30 {
            let draw = crate::seeded_rng::SeededRng::seeded(seed);
            let mut set = IntervalSet::default();
            let mut model = [false; 64];
            for step in 0..60 {
                let a = draw.under(65);
                let b = draw.under(65);
                let range = a.min(b)..a.max(b);
                let add = draw.under(2) == 0;
                if add {
                    set.insert(range.clone());
                } else {
                    set.remove(range.clone());
                }
                model[range.start as usize..range.end as usize].fill(add);
                check(&set, &model, &format!("seed {seed} step {step}"));
            }
        }
    }

    fn check(set: &IntervalSet, model: &[bool; 64], what: &str) {
        let mut flat = [false; 64];
        let mut last_end = None;
        for r in set.iter() {
            assert!(r.start < r.end && last_end.is_none_or(|e| e < r.start), "{what}: {set:?}");
            last_end = Some(r.end);
            flat[r.start as usize..r.end as usize].fill(true);
        }
        assert_eq!(&flat, model, "{what}");
        assert_eq!(set.bytes(), model.iter().filter(|b| **b).count() as u64, "{what}");
        for start in 0..=64u64 {
            for end in start..=64u64 {
                let range = start..end;
                let part = &model[start as usize..end as usize];
                assert_eq!(set.contains(&range), part.iter().all(|b| *b), "{what} {range:?}");
                let inside: u64 = set.within(&range).iter().map(|r| r.end - r.start).sum();
                let outside: u64 = set.gaps(&range).iter().map(|r| r.end - r.start).sum();
                assert_eq!(inside, part.iter().filter(|b| **b).count() as u64, "{what} {range:?}");
                assert_eq!(inside + outside, end - start, "{what} {range:?}");
            }
        }
    }

    #[test]
    fn behaves_like_a_set_of_numbers() {
        for seed in 0..300u64 {
            let mut set = IntervalSet::default();
            let mut model = [false; 64];
            let mut x = seed;
            for _ in 0..60 {
                x = crate::placement::mix(x);
                let a = (x % 64) as usize;
                let b = ((x >> 8) % 65) as usize;
                let range = a.min(b)..b.max(a);
                let add = x >> 20 & 3 != 0;
                model[range.clone()].fill(add);
                let wide = range.start as u64..range.end as u64;
                if add {
                    set.insert(wide)
                } else {
                    set.remove(wide)
                }
                assert_eq!(set.bytes(), model.iter().filter(|p| **p).count() as u64);
                let from = (x >> 30) % 64;
                let to = (x >> 36) % 65;
                let (inside, until) = set.at(from);
                let change = (from as usize..64).find(|n| model[*n] != model[from as usize]);
                let never = if inside { 64 } else { u64::MAX };
                assert_eq!((inside, until), (model[from as usize], change.map_or(never, |n| n as u64)));
                let gaps = set.gaps(&(from..to));
                for n in 0..64u64 {
                    let absent = (from..to).contains(&n) && !model[n as usize];
                    assert_eq!(gaps.iter().any(|g| g.contains(&n)), absent, "{n} in {from}..{to}: {set:?}");
                }
                assert!(gaps.windows(2).all(|w| w[0].end < w[1].start));
                // Touching ranges must have been merged.
                let ranges: Vec<_> = set.ranges.iter().collect();
                assert!(ranges.windows(2).all(|w| w[0].end < w[1].start));
            }
        }
    }
}
