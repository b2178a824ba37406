//! Webhooks, from rows in a database to a server that misbehaves; and what every sink has to do, tried for those there are.

#[path = "../faults/log.rs"]
mod log;
#[path = "../support/mod.rs"]
mod support;

mod conformance;
mod ordered;
mod outage;
mod responses;
mod sizes;
mod stdout;
mod tls;

use std::time::Duration;

use toa_outbox::{Http, HttpBuilder, RetryPolicy, SinkOptions};

/// Long enough for anything that is going to happen.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What it signs with, and what nobody ever sees.
const SECRET: &str = "hunter2";

/// A path that is nobody's business.
const PATH: &str = "/hunter2";

/// The database all tests share.
async fn mongodb() -> String {
    support::shared_mongo().await.uri()
}

/// One that loses patience soon.
fn short_timeout(url: impl Into<String>) -> HttpBuilder {
    webhook(url).timeout(Duration::from_millis(300))
}

/// One that sends nothing twice because the machine is busy.
fn webhook(url: impl Into<String>) -> HttpBuilder {
    Http::builder(url).secret(SECRET)
}

/// As usual, but for a limit of what is sent.
fn unlimited() -> SinkOptions {
    SinkOptions::new().rate_limit(None)
}

/// Nothing is given up either.
fn retry_forever() -> SinkOptions {
    unlimited().retry(RetryPolicy::forever())
}
