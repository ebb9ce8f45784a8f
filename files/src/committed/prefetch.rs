//! Decides in which order cells are fetched before a reader asks for them, and how many at a time. Pure.

use hfcache_base::limits::Tuning;
use hfcache_base::placement::mix;
use std::collections::BTreeMap;
use std::time::Duration;

/// Fewest cells at a time, and the number to begin with.
const WINDOW_MIN: usize = 8;
/// The time for a cell above which the network counts as slow. More cells in flight would then only delay
/// what readers wait for, and run into timeouts.
const SLOW: Duration = Duration::from_millis(800);
/// Most cells that wait for their turn.
const QUEUE_MAX: usize = 2_048;

/// Most cells at a time. The rest is reserved for readers that wait.
fn most() -> usize {
    (Tuning::get().in_flight * 3 / 4).max(WINDOW_MIN)
}

/// When to fetch the item with this number, so that up to `spread` later ones may overtake it. Each `seed`
/// gives another order.
pub fn turn_of(number: u64, spread: u64, seed: u64) -> u64 {
    number + mix(mix(seed) ^ number) % (spread + 1)
}

pub struct Prefetches<T> {
    limit: usize,
    flying: usize,
    /// How many cells were added so far.
    added: u64,
    /// The turn of the last one.
    turn: u64,
    /// The waiting prefetches, by their turn, then by when they were added.
    queue: BTreeMap<(u64, u64), T>,
}

impl<T> Default for Prefetches<T> {
    fn default() -> Self {
        Self { limit: WINDOW_MIN, flying: 0, added: 0, turn: 0, queue: BTreeMap::new() }
    }
}

impl<T> Prefetches<T> {
    /// Queues a cell, unless too many wait. For `spread` and `seed`, see [`turn_of`].
    pub fn add(&mut self, cell: T, spread: u64, seed: u64) -> bool {
        self.turn = turn_of(self.added + 1, spread, seed);
        self.add_next(cell)
    }

    /// Queues a cell right behind the last one.
    pub fn add_next(&mut self, cell: T) -> bool {
        let has_room = self.queue.len() < QUEUE_MAX;
        if has_room {
            self.added += 1;
            self.queue.insert((self.turn, self.added), cell);
        }
        has_room
    }

    /// The cell to fetch now, if there is room for one. Call [`Prefetches::end`] for each.
    pub fn begin(&mut self) -> Option<T> {
        if self.flying >= self.limit {
            return None;
        }
        let (_, cell) = self.queue.pop_first()?;
        self.flying += 1;
        Some(cell)
    }

    /// `took` is `None` if the cell was not fetched after all.
    pub fn end(&mut self, took: Option<Duration>) {
        self.flying -= 1;
        if let Some(took) = took {
            let limit = if took > SLOW { self.limit * 7 / 8 } else { self.limit + 1 };
            self.limit = limit.clamp(WINDOW_MIN, most());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(spread: u64, seed: u64) -> Prefetches<u64> {
        let mut all = Prefetches::default();
        assert_eq!((0..).take_while(|cell| all.add(*cell, spread, seed)).count(), QUEUE_MAX);
        all
    }

    #[test]
    fn fewer_are_on_their_way_on_a_slow_network() {
        let mut all = full(0, 0);
        let mut round = |took| {
            let count = std::iter::from_fn(|| all.begin()).count();
            (0..count).for_each(|_| all.end(Some(took)));
            count
        };
        let fast = SLOW / 2;
        let slow = SLOW * 2;
        let counts = [fast, fast, fast, slow, fast, fast].map(&mut round);
        assert_eq!(counts, [WINDOW_MIN, WINDOW_MIN * 2, WINDOW_MIN * 4, most(), WINDOW_MIN, WINDOW_MIN * 2]);
    }

    #[test]
    fn each_node_has_its_own_order_in_which_no_cell_is_far_from_its_place() {
        let order = |spread, seed| {
            let mut all = full(spread, seed);
            Vec::from_iter(std::iter::from_fn(|| all.begin().inspect(|_| all.end(None))))
        };
        assert_eq!(order(0, 1), Vec::from_iter(0..QUEUE_MAX as u64));
        let one = order(100, 1);
        let other = order(100, 2);
        assert!(one.iter().zip(&other).filter(|(a, b)| a == b).count() < QUEUE_MAX / 10);
        assert!(one.len() == QUEUE_MAX && one.iter().zip(0..).all(|(cell, at)| cell.abs_diff(at) <= 100));
    }
}
