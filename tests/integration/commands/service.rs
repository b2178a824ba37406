//! An in-process service with mock sinks. The CLI finds the sinks through the registry.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bson::{Bson, Document, doc};
use serde_json::Value;
use test_support::{CliOutput, eventually, state};
use toa_outbox::{
    BatchError, Component, Label, Message, Outbox, Outcome, RetryPolicy, Settings, Sink,
    SinkOptions,
};

use crate::commands::fixture::{Fixture, HEARTBEAT, run};

pub const TIMEOUT: Duration = Duration::from_secs(60);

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
            *state
                .delivered
                .entry(message.row_id().to_owned())
                .or_default() += 1;
            state.replays += usize::from(message.is_replay());
        }
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

impl Fixture {
    /// Opens an outbox that publishes to the broker and sends `created` events to `sinks`.
    pub async fn service(&self, sinks: &[(&str, &MockSink)]) -> Outbox {
        self.service_with(sinks, |_| {}).await
    }

    pub async fn service_with(
        &self,
        sinks: &[(&str, &MockSink)],
        configure: impl Fn(&mut Settings),
    ) -> Outbox {
        let mut settings = Settings {
            amqp: vec![self.amqp.clone()],
            interval: Duration::from_millis(100),
            heartbeat: HEARTBEAT,
            ..Settings::default()
        };
        configure(&mut settings);
        let names = sinks.iter().map(|(name, _)| *name);
        state::create_groups(&self.database, names.chain(["amqp"])).await;
        let component = Component::new(&self.namespace, "pots").labels(Label::defaults());
        let mut builder = Outbox::builder(&self.database, component, settings);
        // A one-day backoff keeps failed deliveries in the retrying state for the whole test.
        let policy = RetryPolicy::schedule([Duration::from_secs(86_400)]).max_attempts(3);
        for (name, mock) in sinks {
            let options = SinkOptions::new().retry(policy.clone());
            builder = builder.sink_with(*name, ["*.created"], (*mock).clone(), options);
        }
        builder.open().await.unwrap()
    }

    /// Runs the CLI with the same short poll interval as the service.
    pub async fn run_fast(&self, args: &[&str]) -> CliOutput {
        let mut command = self.command(args);
        command.env("TOA_OUTBOX_INTERVAL", "100");
        run(command).await
    }

    /// Waits until `count` rows match `filter`.
    pub async fn wait_for_rows(&self, count: u64, filter: Document) {
        eventually(
            TIMEOUT,
            &format!("{count} rows match {filter}"),
            async || self.rows().count_documents(filter.clone()).await.unwrap() == count,
        )
        .await;
    }

    /// Waits until `count` rows are outstanding for exactly these routes.
    pub async fn wait_outstanding(&self, count: u64, routes: &[&str]) {
        eventually(
            TIMEOUT,
            &format!("{count} rows are outstanding for {routes:?}"),
            async || state::count_outstanding(&self.rows(), routes).await == count,
        )
        .await;
    }

    /// Waits for the given numbers of retrying and dead deliveries.
    pub async fn wait_for_failed(&self, retrying: usize, dead: usize) {
        let description = format!("{retrying} deliveries are retrying and {dead} are dead");
        eventually(TIMEOUT, &description, async || {
            let failed = state::failed(&self.rows()).await;
            let dead_count = failed.iter().filter(|delivery| delivery.is_dead).count();
            (failed.len() - dead_count, dead_count) == (retrying, dead)
        })
        .await;
    }

    /// Waits until the service observes the pause, by writing probe rows until one stays
    /// outstanding. Returns the number of probes delivered before that.
    pub async fn wait_paused(&self, service: &Outbox, sink: &str) -> u64 {
        let route = format!("{sink}/created");
        let probes = AtomicU64::new(0);
        eventually(TIMEOUT, "delivery to the sink stops", async || {
            let number = probes.fetch_add(1, Ordering::Relaxed) + 1;
            let pot = doc! { "_id": format!("probe-{number}") };
            service.create(pot, Bson::Null).await.unwrap();
            // Wait until the probe is either fully delivered or outstanding for this route only.
            let rows = self.rows();
            eventually(TIMEOUT, "the probe is processed", async || {
                state::count_other_routes(&rows, &[&route]).await == 0
            })
            .await;
            state::count_outstanding(&rows, &[&route]).await == 1
        })
        .await;
        probes.into_inner() - 1
    }

    /// Waits until no instance serves the sink. One that fails to leave its group in time counts as
    /// alive for up to a lease.
    pub async fn wait_orphaned(&self, sink: &str) {
        eventually(TIMEOUT, "the sink is orphaned", async || {
            self.sink_status(sink).await["isServed"] == false
        })
        .await;
    }

    /// Returns the entry for sink `name` from `status --json`.
    pub async fn sink_status(&self, name: &str) -> Value {
        let output = self.run_fast(&["status", "--json"]).await.assert_code(0);
        let mut lines = output.json().into_iter();
        lines.find(|sink| sink["sink"] == name).expect(name)
    }
}

/// Creates pots, sixteen at a time.
pub async fn create_pots(service: &Outbox, count: usize) {
    use futures::StreamExt;
    let tasks = futures::stream::iter(0..count).map(|index| async move {
        let pot = doc! { "_id": index as i64, "material": "clay" };
        service.create(pot, Bson::Null).await.unwrap();
    });
    tasks.buffer_unordered(16).collect::<Vec<()>>().await;
}
