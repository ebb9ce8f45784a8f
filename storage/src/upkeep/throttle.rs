use hfcache_base::limits::CHUNK_MAX;
use std::time::Duration;

/// Most memory for the chunks that are repaired, or encoded again, at the same time. In KiB: enough for two
/// of the largest.
pub(crate) const CHUNKS_KIB: usize = 2 * (CHUNK_MAX as usize >> 10);

/// Intervals and limits of [`crate::upkeep`] and [`crate::survey::free_space`].
#[derive(Clone, Copy, Debug)]
pub struct UpkeepThrottle {
    /// How often to check the next chunks if nothing happens, and how many. In a small cluster, these are
    /// all.
    pub full_pass: Duration,
    pub slice: usize,
    /// Delay before the first retry of failed chunks; doubles up to `retry_max`.
    pub retry_min: Duration,
    pub retry_max: Duration,
    /// Shards whose ids this state has not allocated are kept for at least this long.
    pub grace: Duration,
    /// Delay before the replaced chunks of a file are deleted, so that running reads can finish.
    pub freed_delay: Duration,
    /// Most chunks repaired at once. While users read: a quarter if another failure would lose them, else
    /// one.
    pub concurrency: usize,
    /// How often to ask for the free space of the storage nodes.
    pub free_space: Duration,
    /// How often to test each disk.
    pub probe: Duration,
    /// How long the number of storage nodes must stay the same before old data gets their better ratio.
    pub settle: Duration,
    /// Pause after each batch while users read, in percent of the time the batch took.
    pub tranquility: u32,
}

impl Default for UpkeepThrottle {
    fn default() -> Self {
        Self {
            full_pass: Duration::from_secs(600),
            slice: 100_000,
            retry_min: Duration::from_secs(1),
            retry_max: Duration::from_secs(30),
            grace: Duration::from_secs(600),
            freed_delay: Duration::from_secs(5),
            concurrency: 8,
            free_space: Duration::from_secs(3),
            probe: Duration::from_secs(3),
            settle: Duration::from_secs(600),
            tranquility: 100,
        }
    }
}
