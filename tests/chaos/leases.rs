//! Lane ownership tests. Real processes are killed, paused and partitioned, and no lane may ever
//! have two owners.
//!
//! The processes are copies of a [`service`] that embeds the library, except in [`groups`] and
//! [`sidecars`]. SQLite allows only one relay, so no test uses it.

mod child;
mod process;
mod service;
mod timeline;

mod churn;
mod clocks;
mod degraded;
mod evict;
mod groups;
mod handover;
mod lease;
mod membership;
mod sidecars;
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
