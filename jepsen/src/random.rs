//! Reproducible random choices.

use hfcache_tests::SeededRng;

/// Prints the seed, so that a run can be repeated as far as timing allows.
pub fn from_environment() -> SeededRng {
    let seed = hfcache_tests::conformance::seed();
    println!("  HFCACHE_SEED={seed}");
    SeededRng::seeded(seed)
}
