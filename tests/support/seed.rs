//! The environment variables that control randomized tests.

/// Returns `SEED`, or a random seed if it is not set.
pub fn seed() -> u64 {
    match std::env::var("SEED") {
        Ok(seed) => seed.parse().expect("SEED should be a number"),
        Err(_) => rand::random_range(0..1_000_000),
    }
}

/// Returns `true` if `SOAK` is set, which asks for a long run.
pub fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}
