//! Per-scenario state.

use std::{collections::HashMap, fmt, time::Duration};

use bson::{Document, doc};
use cucumber::World;
use mongodb::{Client, Collection, Database};
use serde_json::Value;
use toa_outbox::{Amqp, Outbox, Result, Settings, ShutdownReport, Subscription};
use tokio::task::JoinHandle;

use super::{consumer::Consumer, declare::ComponentSpec, seed, sinks::MockSink};
use crate::support::{Delivery, Proxy, eventually, servers, state::FailedDelivery, unique};

/// Upper bound on any wait in a step.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The component `tea.pots`, its running instances, and the results of earlier steps.
///
/// The namespace `tea` in feature files maps to a unique name per scenario. The first step that
/// needs a running service starts one with the configuration declared so far.
#[derive(World)]
#[world(init = Self::new)]
pub struct TestWorld {
    pub namespace: String,
    /// MongoDB connection string.
    pub mongodb: String,
    /// Direct handle to the scenario's database, for seeding and assertions.
    pub database: Database,
    /// Fault-injection proxy between the services and the broker. Consumers bypass it.
    pub proxy: Proxy,
    pub broker: BrokerState,

    pub spec: ComponentSpec,
    pub settings: Settings,
    /// If set, the pump polls once at startup and then only when a step triggers it.
    pub manual_pump: bool,
    /// Whether the first instance has to create the membership groups, which takes one lease.
    pub has_new_groups: bool,

    pub services: Vec<Outbox>,
    /// Labels to bind the consumer to when a service starts.
    pub consumed: ConsumedLabels,
    pub consumer: Option<Consumer>,

    /// Id of the pot most recently named by a step.
    pub pot: String,
    /// Expected JSON values of the message body, by field.
    pub fields: Vec<(String, Value)>,
    /// Ids of the pots most recently created in bulk.
    pub pots: Vec<String>,
    /// Seeded and scheduled rows as originally inserted, by pot id.
    pub seeds: HashMap<String, Document>,
    /// Unix time in milliseconds just before and just after the last `create`.
    pub write_window: (i64, i64),
    pub task: Option<JoinHandle<()>>,

    /// Error message from the last step that expected to fail.
    pub error: Option<String>,
    /// Message most recently matched by a step.
    pub delivery: Option<Delivery>,
    pub shutdown_report: Option<ShutdownReport>,
    pub subscriptions: Vec<Subscription>,
    pub sinks: Vec<MockSink>,
    /// Failed delivery most recently matched by a step.
    pub failure: Option<FailedDelivery>,
    /// Sinks removed from the configuration, kept so that a later step can restore them.
    pub removed_sinks: Vec<MockSink>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum BrokerState {
    Up,
    Down,
    /// No broker is configured.
    None,
}

pub enum ConsumedLabels {
    None,
    All,
    Only(Vec<String>),
}

impl TestWorld {
    async fn new() -> Self {
        let servers = servers().await;
        let namespace = unique("tea");
        let mongodb = servers.mongo.uri();
        let proxy = Proxy::start(servers.rabbit.port()).await;
        Self {
            database: database(&mongodb, &namespace).await,
            mongodb,
            settings: Settings {
                amqp: vec![format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())],
                interval: Duration::from_millis(100),
                ..Settings::default()
            },
            namespace,
            proxy,
            broker: BrokerState::Up,
            spec: ComponentSpec::default(),
            manual_pump: false,
            has_new_groups: false,
            services: Vec::new(),
            consumed: ConsumedLabels::None,
            consumer: None,
            pot: String::new(),
            fields: Vec::new(),
            pots: Vec::new(),
            seeds: HashMap::new(),
            write_window: (0, 0),
            task: None,
            error: None,
            delivery: None,
            shutdown_report: None,
            subscriptions: Vec::new(),
            sinks: Vec::new(),
            failure: None,
            removed_sinks: Vec::new(),
        }
    }

    /// Switches the scenario to another MongoDB server.
    pub async fn use_mongodb(&mut self, mongodb: String) {
        self.database = database(&mongodb, &self.namespace).await;
        self.mongodb = mongodb;
    }

    pub fn entities(&self) -> Collection<Document> {
        self.database
            .collection(&format!("{}_pots", self.namespace))
    }

    pub fn rows(&self) -> Collection<Document> {
        self.database
            .collection(&format!("{}_pots_outbox", self.namespace))
    }

    pub async fn count(&self, filter: Document) -> u64 {
        self.rows().count_documents(filter).await.unwrap()
    }

    /// Waits until no row is unpublished.
    pub async fn wait_published(&self) {
        eventually(TIMEOUT, "every row is marked published", async || {
            self.count(doc! { "published": { "$ne": true } }).await == 0
        })
        .await;
    }

    /// Replaces `tea` in `name` with the scenario's unique namespace.
    pub fn qualify(&self, name: &str) -> String {
        name.replace("tea", &self.namespace)
    }

    /// Opens an outbox with new connections, as a separate process would.
    pub async fn open(&self) -> Result<Outbox> {
        let (component, settings) = (self.spec.component(&self.namespace), self.settings.clone());
        let database = database(&self.mongodb, &self.namespace).await;
        if !self.has_new_groups {
            let sinks = self.sinks.iter().map(|sink| sink.name.as_str());
            crate::support::state::create_groups(&database, sinks.chain(["amqp"])).await;
        }
        let builder = Outbox::builder(&database, component, settings.clone());
        let builder = self.sinks.iter().fold(builder, |builder, sink| {
            sink.register(builder, |name| self.qualify(name))
        });
        if self.broker != BrokerState::Up {
            return builder.open().await;
        }
        let amqp = Amqp::start(&settings)?;
        let up = tokio::time::timeout(TIMEOUT, amqp.connected()).await;
        up.expect("timed out connecting to the broker");
        builder.amqp(&amqp).open().await
    }

    /// Binds the consumer, if one is configured, then starts an instance.
    pub async fn start(&mut self) -> Outbox {
        self.bind_consumer().await;
        let idle = self.manual_pump && self.broker == BrokerState::Up;
        // The probe row shows when the startup poll has run, so that it cannot pick up later rows.
        let probe = seed::probe_row(0);
        if idle {
            self.rows().insert_one(&probe).await.unwrap();
        }
        let outbox = self.open().await.unwrap();
        if idle {
            self.wait_published().await;
            let filter = doc! { "_id": probe.get("_id") };
            self.rows().delete_one(filter).await.unwrap();
        }
        self.services.push(outbox.clone());
        outbox
    }

    /// Returns the first instance, starting one if none is running.
    pub async fn service(&mut self) -> Outbox {
        match self.services.first() {
            Some(outbox) => outbox.clone(),
            None => self.start().await,
        }
    }

    /// Binds the consumer if one is configured and not yet bound.
    pub async fn bind_consumer(&mut self) {
        let labels = match &self.consumed {
            ConsumedLabels::None => return,
            ConsumedLabels::All => self
                .spec
                .labels
                .iter()
                .map(|label| label.name().to_owned())
                .collect(),
            ConsumedLabels::Only(labels) => labels.clone(),
        };
        if self.consumer.is_none() {
            let exchanges: Vec<String> = labels
                .iter()
                .map(|label| self.spec.exchange_name(&self.namespace, label))
                .collect();
            self.consumer = Some(Consumer::bind(&exchanges).await);
        }
    }

    pub fn consumer(&mut self) -> &mut Consumer {
        self.consumer
            .as_mut()
            .expect("a consumer, bound when the service starts")
    }

    /// Polls once on every instance and waits for the outcomes to be written.
    pub async fn pump(&mut self) {
        self.service().await;
        for service in &self.services {
            service.run_once().await.unwrap();
        }
    }

    /// Unwraps `result`, or stores its error if the step expects one (`fails` is not empty).
    pub fn check_result<T>(&mut self, result: Result<T>, fails: &str) -> Option<T> {
        match (result, fails.is_empty()) {
            (Ok(value), true) => Some(value),
            (Err(error), false) => {
                self.error = Some(error.to_string());
                None
            }
            (Err(error), true) => panic!("{error}"),
            (Ok(_), false) => panic!("expected an error, but the operation succeeded"),
        }
    }
}

async fn database(mongodb: &str, name: &str) -> Database {
    let client = Client::with_uri_str(mongodb).await.expect("a client");
    client.database(name)
}

impl fmt::Debug for TestWorld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let received = self.consumer.as_ref().map(Consumer::describe);
        f.debug_struct("TestWorld")
            .field("namespace", &self.namespace)
            .field("received", &received)
            .finish_non_exhaustive()
    }
}
