//! Lane ownership tests. Real processes are killed, paused and partitioned, and no lane may ever
//! have two owners.

mod child;
mod fixture;
mod process;
mod timeline;

mod churn;
mod clocks;
mod degraded;
mod evict;
mod handover;
mod lease;
mod membership;
mod suspend;
mod takeover;

/// Returns `soak` if the `SOAK` variable is set, and `normal` otherwise.
fn scale<T>(normal: T, soak: T) -> T {
    if test_support::is_soak() {
        soak
    } else {
        normal
    }
}
