//! Sets up the instances, receivers and writers, injects faults, and checks the result.

use std::{collections::BTreeMap, time::Duration};

use serde_json::Value;
use tempfile::TempDir;
use test_support::{Fixture, TIMEOUT, is_soak};
use tokio::time::{Instant, sleep};

use crate::storm::{
    broker::Broker,
    bystander::Bystander,
    history::{History, LABELS, count_by_route},
    instance::{Instance, InstanceConfig, Sinks},
    receivers::{AUDIT, Arrival, Files, HOOK, LOG, MessageKey, Webhook},
    servers::{Database, Servers},
    writers::Writers,
};

/// Every message must arrive within this time after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of messages that a failure report describes in detail.
const MAX_EXAMPLES: usize = 3;

/// The system under test and the receivers that record its output.
pub struct Run {
    pub seed: u64,
    pub bystander: Bystander,
    pub fixture: Fixture,
    pub database: Database,
    pub broker: Broker,
    pub webhook: Webhook,
    pub instances: Vec<Instance>,
    /// Indexes of the instances that lack a label or the webhook.
    pub partial: Vec<usize>,
    labels_by_instance: Vec<&'static [&'static str]>,
    file_sinks: &'static [&'static str],
    files: Vec<Files>,
    dir: TempDir,
}

impl Run {
    pub fn new(servers: Servers, configs: &[InstanceConfig], seed: u64) -> Self {
        let is_batched = seed.is_multiple_of(3);
        println!("SEED={seed}, batched webhook: {is_batched}");
        let Servers {
            fixture,
            database,
            bystander,
            broker,
        } = servers;
        let webhook = Webhook::install(&fixture.hook, seed);
        let file_sinks: &[&str] = match database {
            Database::Mongo(..) => &[LOG],
            Database::Sql(..) => &[LOG, AUDIT],
        };
        let sinks = Sinks {
            broker: broker.config(),
            is_batched,
            files: file_sinks,
        };
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let instances = ["a", "b", "c"].into_iter().zip(configs);
        let instances = instances
            .map(|(name, config)| Instance::new(name, &fixture, dir.path(), *config, &sinks));
        let instances: Vec<Instance> = instances.collect();
        let tail = |sink| Files::tail(sink, instances.iter().map(|it| it.file(sink)).collect());
        let is_partial =
            |config: &InstanceConfig| config.labels.len() < LABELS.len() || !config.has_hook;
        Self {
            seed,
            bystander,
            fixture,
            database,
            broker,
            webhook,
            partial: (0..configs.len())
                .filter(|&index| is_partial(&configs[index]))
                .collect(),
            labels_by_instance: configs.iter().map(|config| config.labels).collect(),
            file_sinks,
            files: file_sinks.iter().copied().map(tail).collect(),
            instances,
            dir,
        }
    }

    pub async fn execute(mut self) {
        self.instances.iter_mut().for_each(Instance::start);
        for instance in &self.instances {
            instance.wait_for_lanes().await;
        }
        let writers = Writers::start(&self.database.target(&self.fixture), self.seed);
        let faults = self.inject_faults(if is_soak() { 10 } else { 1 }).await;
        let recovered_at = Instant::now();
        self.webhook.recover();
        if let Database::Sql(_, ledger) = &self.database {
            ledger.wait_for_writes().await;
        }
        let writes = writers.stop().await;
        let commits = self.database.commits(&self.fixture).await;
        println!("{} rows", commits.rows.len());
        let labels = self.labels_by_instance.clone();
        let ordered_sinks = [self.file_sinks, self.broker.ordered_sinks()].concat();
        let mut history = History::new(writes, commits, faults, labels, ordered_sinks);

        self.wait_delivered(&mut history, recovered_at + RECOVERY_TIMEOUT)
            .await;
        println!(
            "all messages arrived {:.1?} after the last fault",
            recovered_at.elapsed()
        );
        self.fixture.wait_published().await;
        self.assert_only_poison_dead(&history).await;
        for instance in &mut self.instances {
            instance.stop().await;
        }
        self.bystander.stop().await;
        history.arrivals = self.arrivals().await;
        for (problem, messages) in [
            ("delivered but never committed", history.phantoms()),
            (
                "duplicated without a fault",
                history.unexplained_duplicates(),
            ),
            ("out of commit order", history.out_of_order()),
        ] {
            self.assert_empty(&history, problem, messages).await;
        }
    }

    /// Returns the messages that all receivers have recorded so far.
    async fn arrivals(&self) -> Vec<Arrival> {
        let mut arrivals = self.broker.arrivals().await;
        arrivals.extend(self.webhook.accepted());
        arrivals.extend(self.files.iter().flat_map(Files::lines));
        arrivals
    }

    async fn wait_delivered(&self, history: &mut History, deadline: Instant) {
        let mut last_counts = BTreeMap::new();
        loop {
            history.arrivals = self.arrivals().await;
            let missing = history.missing();
            if missing.is_empty() {
                return;
            }
            let counts = count_by_route(&missing);
            if counts != last_counts {
                println!("still missing: {counts:?}");
                last_counts = counts;
            }
            if Instant::now() > deadline {
                self.assert_empty(history, "missing", missing).await;
            }
            // Each iteration reconnects to drain the queue, so poll slowly.
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Asserts that the dead letters are exactly the messages that the webhook rejects.
    async fn assert_only_poison_dead(&self, history: &History) {
        let poison = history.rejected();
        let deadline = Instant::now() + TIMEOUT;
        let mut dead = self.dead_letters().await;
        while dead != poison && Instant::now() < deadline {
            dead = self.dead_letters().await;
        }
        let (rejected, unexpected) = dead.into_iter().partition(|key| poison.contains(key));
        self.assert_empty(history, "dead-lettered but not rejected", unexpected)
            .await;
        let alive = poison.into_iter().filter(|key| !rejected.contains(key));
        self.assert_empty(history, "rejected but not dead-lettered", alive.collect())
            .await;
    }

    async fn dead_letters(&self) -> Vec<MessageKey> {
        let list = "list --state dead --json --limit 0";
        let rows = self.instances[0].fixture.try_run(list).await.json();
        let dead = rows.iter().flat_map(|row| {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let letters = row["dead"].as_array().unwrap().iter().map(|letter| {
                assert_eq!(letter["sink"], HOOK, "{row}");
                (HOOK, text(&row["id"]), text(&letter["label"]))
            });
            letters.collect::<Vec<_>>()
        });
        let mut dead: Vec<MessageKey> = dead.collect();
        dead.sort();
        dead
    }

    /// Panics with details of the first few `messages`, unless there are none.
    async fn assert_empty(&self, history: &History, problem: &str, messages: Vec<MessageKey>) {
        if messages.is_empty() {
            return;
        }
        let mut details = String::new();
        for message in messages.iter().take(MAX_EXAMPLES) {
            details += &history.describe(message, &self.instances).await;
        }
        let counts = count_by_route(&messages);
        panic!("{problem}: {counts:?}; SEED={}\n{details}", self.seed);
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            println!("instance logs are in {}", self.dir.path().display());
        }
    }
}
