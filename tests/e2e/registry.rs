//! The registration, discovery, declaration, absence, pausing, narrowing and removal of sinks.

mod absence;
mod collections;
mod declarations;
mod discovery;
mod offline;
mod ownership;
mod registration;
mod rolling;

use test_support::{Fixture, Sidecar};

/// Starts a sidecar, and waits until it is active and has lanes.
async fn start_serving(fixture: &Fixture, config: &str) -> Sidecar {
    let sidecar = fixture.start_with(config);
    sidecar.wait_for_log("sink is active").await;
    sidecar.wait_for_log("acquired lanes").await;
    sidecar
}
