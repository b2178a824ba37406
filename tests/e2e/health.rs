//! Health: the endpoints, issues, sink states, metrics and traces.

mod causes;
mod endpoints;
mod evidence;
mod monitoring;
#[cfg(feature = "opentelemetry")]
mod otlp;
mod privacy;
mod refusals;
mod replication;
mod restart;

use serde_json::Value;
use test_support::{Fixture, TIMEOUT, eventually};

/// Waits until a line of `status --json` satisfies `is_expected`, and returns it.
async fn wait_status(fixture: &Fixture, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(TIMEOUT, what, async || {
        let lines = fixture.run("status --json").await.json();
        let line = lines.iter().find(|line| is_expected(line));
        line.cloned().ok_or(format!("{lines:#?}"))
    })
    .await
}

/// Waits until `status` shows `state` for `sink` in the fixture's outbox, and returns that line.
async fn wait_state(fixture: &Fixture, sink: &str, state: &str) -> Value {
    let what = format!("{sink} of {} is {state}", fixture.outbox);
    wait_status(fixture, &what, |line| {
        line["sink"] == sink && line["outbox"] == fixture.outbox && line["state"] == state
    })
    .await
}
