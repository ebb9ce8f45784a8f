//! Estimates how long it takes to rebuild missing shards. Pure.

use hfcache_base::limits::MIB;
use hfcache_base::seam::MonotonicTime;
use hfcache_storage::RepairWork;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The speed is the mean of this time, because single shards differ a lot.
const WINDOW: Duration = Duration::from_secs(30);
/// The shortest time after which the speed is known well enough.
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(6);
/// Rebuilding a small shard takes as long as this many bytes of a large one.
const SHARD_COST: u64 = MIB;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairStatus {
    /// Bytes of the missing shards.
    pub missing_bytes: u64,
    /// 0 if unknown.
    pub bytes_per_second: u64,
    /// `None` if nothing is missing or the speed is unknown: the work has just begun, or nothing was rebuilt
    /// lately.
    pub seconds_left: Option<u64>,
}

/// The work at some moments, oldest first.
#[derive(Default)]
pub struct RepairSpeed(VecDeque<(MonotonicTime, RepairWork)>);

impl RepairSpeed {
    pub fn note(&mut self, now: MonotonicTime, work: RepairWork) {
        if work.missing_shards == 0 {
            return self.0.clear();
        }
        self.0.push_back((now, work));
        // Waiting before the first shard says nothing about the speed.
        while let (Some((at, first)), Some((_, second))) = (self.0.front(), self.0.get(1))
            && (now.since(*at) > WINDOW || first.rebuilt_shards == second.rebuilt_shards)
        {
            self.0.pop_front();
        }
    }

    pub fn estimate(&self) -> RepairStatus {
        let Some((start, before)) = self.0.front() else {
            return RepairStatus::default();
        };
        let Some((end, now)) = self.0.back() else {
            return RepairStatus::default();
        };
        let missing_bytes = now.missing_bytes;
        let time = end.since(*start);
        if time < SAMPLE_TIME_MIN {
            return RepairStatus { missing_bytes, ..RepairStatus::default() };
        }
        let bytes = now.rebuilt_bytes.saturating_sub(before.rebuilt_bytes);
        let shards = now.rebuilt_shards.saturating_sub(before.rebuilt_shards);
        let cost = |bytes: u64, shards: u64| (bytes + shards * SHARD_COST) as f64;
        let left = cost(missing_bytes, now.missing_shards) / cost(bytes, shards) * time.as_secs_f64();
        RepairStatus {
            missing_bytes,
            bytes_per_second: (bytes as f64 / time.as_secs_f64()) as u64,
            seconds_left: Some(left.ceil() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How fast the work is at some second: 1 is usual.
    type Speed = fn(f64) -> f64;

    /// Rebuilds shards one after the other, at the usual pace each in 8 ms and at 100 MiB/s. After 30
    /// seconds, others are lost, too. Returns when each estimate was made, the estimate, and how long it
    /// really took from there.
    fn rebuild(mut shards: Vec<u64>, others: &[u64], pace: Speed) -> Vec<(f64, Option<u64>, f64)> {
        let mut speed = RepairSpeed::default();
        let mut estimates = Vec::new();
        let mut time = 0.0;
        let mut work = RepairWork::default();
        let mut next = 0;
        for step in 0.. {
            let clock = f64::from(step) / 100.0;
            if step == 3_000 {
                shards.extend(others);
            }
            work.missing_shards = (shards.len() - next) as u64;
            work.missing_bytes = shards[next..].iter().sum();
            if work.missing_shards == 0 {
                break;
            }
            if step % 200 == 150 {
                speed.note(MonotonicTime(Duration::from_millis(step as u64 * 10)), work);
                estimates.push((clock, speed.estimate().seconds_left));
            }
            time += pace(clock) / 100.0;
            while let Some(bytes) = shards.get(next)
                && time >= 0.008 + *bytes as f64 / (100 * MIB) as f64
            {
                time -= 0.008 + *bytes as f64 / (100 * MIB) as f64;
                next += 1;
                work.rebuilt_shards += 1;
                work.rebuilt_bytes += bytes;
            }
        }
        let end = estimates.last().expect("estimates").0;
        estimates.into_iter().map(|(clock, estimate)| (clock, estimate, end - clock)).collect()
    }

    #[test]
    fn the_remaining_time_is_right_within_a_factor_of_two() {
        let large = vec![8 * MIB; 700];
        let small = vec![8_192; 7_000];
        let large_first = [vec![8 * MIB; 700], vec![4_096; 1_300]].concat();
        let mixed = (0..2_000).map(|i| if i % 3 == 0 { 8 * MIB } else { 20_000 }).collect();
        let steady: Speed = |_| 1.0;
        let cases: [(&str, Vec<u64>, &[u64], Speed); 9] = [
            ("large shards", large.clone(), &[], steady),
            ("small shards", small, &[], steady),
            ("large ones first", large_first, &[], steady),
            ("mixed sizes", mixed, &[], steady),
            ("a late start", large.clone(), &[], |second| if second < 9.0 { 0.0 } else { 1.0 }),
            ("a slow start", large.clone(), &[], |second| (0.1 + second / 9.0).min(1.0)),
            ("short stalls", large.clone(), &[], |second| if second % 20.0 > 15.0 { 0.0 } else { 1.0 }),
            (
                "a long stall",
                large.clone(),
                &[],
                |second| if (20.0..90.0).contains(&second) { 0.0 } else { 1.0 },
            ),
            ("more is lost meanwhile", large.clone(), &large, steady),
        ];
        for (case, shards, others, speed) in cases {
            let estimates = rebuild(shards, others, speed);
            // Nobody can know when a long stall ends, or that more will be lost.
            let from = match case {
                "a long stall" => 90.0,
                "more is lost meanwhile" => 30.0,
                _ => 0.0,
            };
            let judged = estimates.iter().filter(|(clock, _, left)| *clock > from && *left >= 10.0);
            let known: Vec<_> = judged
                .filter_map(|(clock, estimate, left)| Some((clock, (*estimate)? as f64, left)))
                .collect();
            assert!(known.len() >= 10, "{case}: {estimates:?}");
            for (clock, estimate, left) in known {
                assert!(
                    estimate < left * 2.0 && estimate > left / 2.0,
                    "{case}, second {clock}: {estimate} for {left}"
                );
            }
        }
    }

    #[test]
    fn nothing_is_estimated_before_the_speed_is_known() {
        let mut speed = RepairSpeed::default();
        assert_eq!(speed.estimate(), RepairStatus::default());
        let work = |rebuilt| RepairWork {
            missing_shards: 50 - rebuilt,
            missing_bytes: 100 * (50 - rebuilt),
            rebuilt_shards: rebuilt,
            rebuilt_bytes: 100 * rebuilt,
        };
        let mut note = |second, rebuilt| {
            speed.note(MonotonicTime(Duration::from_secs(second)), work(rebuilt));
            speed.estimate()
        };
        let unknown = |missing_bytes| RepairStatus { missing_bytes, ..RepairStatus::default() };
        for second in 0..100 {
            assert_eq!(note(second, 0), unknown(5_000));
        }
        assert_eq!(note(100, 1), unknown(4_900));
        assert_eq!(note(104, 5), unknown(4_500));
        assert_eq!(
            note(109, 10),
            RepairStatus { missing_bytes: 4_000, bytes_per_second: 100, seconds_left: Some(40) }
        );
        for second in 110..150 {
            note(second, 10);
        }
        assert_eq!(note(150, 10), unknown(4_000));
        assert_eq!(note(160, 50), RepairStatus::default());
    }
}
