//! An in-process service with mock sinks. The CLI finds the sinks through the registry.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::Value;
use test_support::{TIMEOUT, eventually, features::timeouts::DAY};
use toa_outbox::{BatchError, Message, Outcome, RetryPolicy, Sink, SinkOptions};

use super::{Library, Service};

/// A sink that accepts, rejects or fails every message, depending on its [`Behavior`].
#[derive(Clone, Default)]
pub struct MockSink(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    behavior: Behavior,
    /// Delivery count per row id.
    delivered: BTreeMap<String, usize>,
    replays: usize,
}

#[derive(Clone, Copy, Default)]
pub enum Behavior {
    #[default]
    Accept,
    Reject,
    Fail,
}

impl MockSink {
    pub fn new(behavior: Behavior) -> Self {
        let mock = Self::default();
        mock.set(behavior);
        mock
    }

    pub fn set(&self, behavior: Behavior) {
        self.0.lock().unwrap().behavior = behavior;
    }

    pub fn delivered(&self) -> BTreeMap<String, usize> {
        self.0.lock().unwrap().delivered.clone()
    }

    pub fn replays(&self) -> usize {
        self.0.lock().unwrap().replays
    }
}

impl Sink for MockSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let mut state = self.0.lock().unwrap();
        match state.behavior {
            Behavior::Fail => return Err(BatchError::failed("printer jammed")),
            Behavior::Reject => {
                let rejected = Outcome::Reject("no such account".into());
                return Ok(vec![rejected; batch.len()]);
            }
            Behavior::Accept => {}
        }

        for message in batch {
            let id = message.row_id().to_owned();
            *state.delivered.entry(id).or_default() += 1;
            if message.is_replay() {
                state.replays += 1;
            }
        }
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

impl Library {
    /// Sets a poll interval of 100 ms and a heartbeat of 3 s, for both the service and the CLI.
    pub fn with_cli_timers(mut self) -> Self {
        self.base = self.base.with_timers(100, 3000);
        self.settings.heartbeat = Duration::from_secs(3);
        self
    }

    /// Opens an outbox that sends all named events to `sinks`, on the routes `SINK/*`.
    pub async fn service(&self, sinks: &[(&str, &MockSink)]) -> Service {
        self.service_for("*", sinks).await
    }

    /// Like [`service`](Self::service), for the events that match `pattern`.
    pub async fn service_for(&self, pattern: &str, sinks: &[(&str, &MockSink)]) -> Service {
        let mut builder = self.builder();
        // A one-day backoff keeps failed deliveries in the retrying state for the whole test.
        let policy = RetryPolicy::schedule([DAY]).max_attempts(3);

        for (name, mock) in sinks {
            let options = SinkOptions::new().retry(policy.clone());
            builder = builder.sink_with(name, &[pattern], (*mock).clone(), options);
        }
        builder.open().await.unwrap()
    }

    /// Waits until `count` rows are outstanding for exactly these routes.
    pub async fn wait_outstanding(&self, count: usize, routes: &[&str]) {
        let description = format!("{count} rows are outstanding for {routes:?}");
        eventually(TIMEOUT, &description, async || {
            self.count_outstanding(routes).await == count
        })
        .await;
    }

    /// Waits for the given numbers of retrying and dead deliveries.
    pub async fn wait_for_failed(&self, retrying: usize, dead: usize) {
        let description = format!("{retrying} deliveries are retrying and {dead} are dead");
        eventually(TIMEOUT, &description, async || {
            let failed = self.failed().await;
            let dead_count = failed.iter().filter(|delivery| delivery.is_dead).count();
            dead_count == dead && failed.len() - dead_count == retrying
        })
        .await;
    }

    /// Returns the entry for sink `name` from `status --json`.
    pub async fn sink_status(&self, name: &str) -> Value {
        let mut lines = self.run("status --json").await.json().into_iter();
        lines.find(|sink| sink["sink"] == name).expect(name)
    }
}
