//! The webhook sink against a faulty server.
//!
//! The sink is named after the fixture, which is unique and so identifies its log lines.

mod outage;
mod requests;
mod responses;
mod sizes;
mod tls;

use test_support::{Request, TIMEOUT, eventually};
use toa_outbox::{Http, HttpBuilder, RetryPolicy, SinkOptions};

use super::number;
use crate::common::{Library, Service};

/// Part of the signing secret and the URL path, neither of which may be logged.
const SECRET: &str = "hunter2";

pub const PATH: &str = "/hunter2";

/// Uses the default timeout, so that a busy machine does not cause duplicates.
pub fn webhook(url: impl Into<String>) -> HttpBuilder {
    Http::builder(url).secret(format!("whsec_{SECRET}A"))
}

/// Returns a [`webhook`] for the fixture's server.
fn hook(fixture: &Library) -> HttpBuilder {
    webhook(fixture.hook.url(PATH))
}

/// Dead-letters a message as soon as it uses an attempt.
fn one_attempt() -> SinkOptions {
    SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(1))
}

async fn open(fixture: &Library, sink: HttpBuilder, options: SinkOptions) -> Service {
    let (name, sink) = (&fixture.name, sink.build().unwrap());
    let builder = fixture.builder().sink_with(name, &["*"], sink, options);
    builder.open().await.unwrap()
}

async fn wait_requests(fixture: &Library, count: usize) {
    eventually(TIMEOUT, &format!("{count} requests arrive"), async || {
        fixture.hook.requests().len() >= count
    })
    .await;
}

pub fn numbers(request: &Request) -> Vec<usize> {
    request.messages().iter().map(number).collect()
}

fn sorted_numbers(requests: &[Request]) -> Vec<usize> {
    let mut numbers = Vec::from_iter(requests.iter().flat_map(numbers));
    numbers.sort_unstable();
    numbers
}

/// Returns the sorted numbers of the messages that were answered with 204, including duplicates.
fn delivered(fixture: &Library) -> Vec<usize> {
    sorted_numbers(&fixture.hook.requests_with_status(204))
}

/// Returns the number and the attempts of each dead letter.
async fn dead_letters(fixture: &Library) -> Vec<(usize, i64)> {
    super::dead_letters(fixture, &fixture.name).await
}
