//! End-to-end tests of the webhook sink against a faulty server, and sink conformance tests.

mod backoff;
mod conformance;
mod fixture;
pub mod harness;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;
mod ordered;
mod outage;
mod requests;
mod responses;
mod sizes;
mod stdout;
mod tls;

use std::time::Duration;

use toa_outbox::{Http, HttpBuilder, RetryPolicy, SinkOptions};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Part of the signing secret and the URL path, neither of which may be logged.
const SECRET: &str = "hunter2";

const PATH: &str = "/hunter2";

/// Returns the URI of the shared MongoDB.
async fn mongodb() -> String {
    test_support::shared_mongo().await.uri()
}

/// Short enough for a hung request to time out during a test.
fn short_timeout(url: impl Into<String>) -> HttpBuilder {
    webhook(url).timeout(Duration::from_secs(2))
}

/// Uses the default timeout, so that a busy machine does not cause duplicates.
fn webhook(url: impl Into<String>) -> HttpBuilder {
    Http::builder(url).secret(format!("whsec_{SECRET}A"))
}

/// Default options without a rate limit.
fn unlimited() -> SinkOptions {
    SinkOptions::new()
}

fn retry_forever() -> SinkOptions {
    unlimited().retry(RetryPolicy::forever())
}
