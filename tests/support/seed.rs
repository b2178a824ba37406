//! The environment variables that control randomized tests.

use std::ops::Range;

/// Returns `SEED`, or a random seed if it is not set.
pub fn seed() -> u64 {
    match std::env::var("SEED") {
        Ok(seed) => seed.parse().expect("SEED should be a number"),
        Err(_) => rand::random_range(0..1_000_000),
    }
}

/// Returns consecutive seeds from [`seed`]: `SEEDS` of them, one if only `SEED` is set, or else
/// `default_count`.
pub fn seeds(default_count: u64) -> Range<u64> {
    let count = match std::env::var("SEEDS") {
        Ok(count) => count.parse().expect("SEEDS should be a number"),
        Err(_) if std::env::var_os("SEED").is_some() => 1,
        Err(_) => default_count,
    };
    let first = seed();
    first..first + count
}

/// Returns `true` if `SOAK` is set, which asks for a long run.
pub fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}
