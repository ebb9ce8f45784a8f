//! Reproducible random choices.

use hfcache_tests::SeededRng;

/// Uses `HFCACHE_SEED` or the clock, and prints the seed, so that a run can be repeated as far as timing
/// allows.
pub fn from_environment() -> SeededRng {
    let given = std::env::var("HFCACHE_SEED").ok().and_then(|s| s.parse().ok());
    let seed =
        given.unwrap_or_else(|| std::time::UNIX_EPOCH.elapsed().map_or(1, |d| d.subsec_nanos().into()));
    println!("  HFCACHE_SEED={seed}");
    SeededRng::seeded(seed)
}
