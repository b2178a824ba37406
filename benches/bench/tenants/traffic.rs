//! Commits events at a fixed rate, and times them from the commit to a consumer.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use futures::{Stream, StreamExt, stream};
use lapin::{message::Delivery, types::AMQPValue};
use tokio::time::{interval, timeout};

use crate::{
    TIMEOUT,
    broker::Subscription,
    live::{histogram, quantile_ms},
    store::Db,
    workload::Event,
};

/// The most commits in flight. Below that, a slow commit does not delay the next one.
const CONCURRENCY: usize = 1000;

/// An outbox that events are committed to.
pub struct Writer<D> {
    pub db: D,
    /// `None` in a single database.
    pub tenant: Option<String>,
}

pub struct Commit<'a> {
    number: i32,
    tenant: Option<&'a str>,
    /// When it was acknowledged.
    pub at: Instant,
}

impl<D: Db> Writer<D> {
    pub async fn commit(&self, event: Event) -> Commit<'_> {
        self.db.write(&event).await;
        Commit {
            number: event.order.number,
            tenant: self.tenant.as_deref(),
            at: Instant::now(),
        }
    }
}

/// Returns an endless stream of the workload's events, one each `period`.
pub fn paced(period: Duration) -> impl Stream<Item = Event> {
    stream::unfold(interval(period), async |mut ticks| {
        ticks.tick().await;
        Some((Event::next(), ticks))
    })
}

/// Commits `events` with each of `writers` in turn. Returns the commits in the order of the events.
pub async fn commit_all<D: Db>(
    writers: &[Writer<D>],
    events: impl Stream<Item = Event>,
) -> Vec<Commit<'_>> {
    events
        .zip(stream::iter(writers.iter().cycle()))
        .map(|(event, writer)| writer.commit(event))
        .buffered(CONCURRENCY)
        .collect()
        .await
}

/// Waits for the event of each commit, and returns their latencies in the same order.
///
/// Panics unless each arrives unchanged and names its tenant. Warns of other messages.
pub async fn receive(subscription: &mut Subscription, commits: &[Commit<'_>]) -> Vec<Duration> {
    let mut missing: HashMap<i32, usize> = commits
        .iter()
        .enumerate()
        .map(|(index, commit)| (commit.number, index))
        .collect();
    let mut latencies = vec![Duration::ZERO; commits.len()];
    let mut duplicates = 0;

    while !missing.is_empty() {
        let Ok((delivery, arrived_at)) = timeout(TIMEOUT, subscription.next()).await else {
            panic!("{} of {} events were lost", missing.len(), commits.len());
        };
        let Some(index) = missing.remove(&Event::verify(&delivery.data).order.number) else {
            duplicates += 1;
            continue;
        };

        let commit = &commits[index];
        assert_eq!(tenant_of(&delivery).as_deref(), commit.tenant);
        // A message can arrive before the writer receives the commit acknowledgement.
        latencies[index] = arrived_at.saturating_duration_since(commit.at);
    }

    if duplicates > 0 {
        println!(
            "warning: {duplicates} duplicates among {} events",
            commits.len()
        );
    }
    latencies
}

fn tenant_of(delivery: &Delivery) -> Option<String> {
    let headers = delivery.properties.headers().as_ref()?;
    let tenant = headers.inner().get("toa-tenant");
    tenant
        .and_then(AMQPValue::as_long_string)
        .map(ToString::to_string)
}

/// A summary of latencies, in milliseconds.
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
    pub events: f64,
}

impl Latency {
    pub fn of(latencies: &[Duration]) -> Self {
        let mut micros = histogram();
        for latency in latencies {
            micros
                .record(latency.as_micros() as u64)
                .expect("auto-resizes");
        }

        let quantile = |quantile| {
            if micros.is_empty() {
                f64::NAN
            } else {
                quantile_ms(&micros, quantile)
            }
        };
        Self {
            p50: quantile(0.5),
            p99: quantile(0.99),
            max: quantile(1.0),
            events: latencies.len() as f64,
        }
    }
}
