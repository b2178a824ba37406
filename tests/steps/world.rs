//! What one scenario has to itself.

use std::{collections::HashMap, fmt, time::Duration};

use bson::{Document, doc};
use cucumber::World;
use mongodb::{Client, Collection, Database};
use serde_json::Value;
use toa_outbox::{Amqp, Outbox, Result, Settings, ShutdownReport, Slot, Subscription};
use tokio::task::JoinHandle;

use super::{consumer::Consumer, declare::ComponentSpec, seed, sinks::MockSink};
use crate::support::{Delivery, Proxy, eventually, servers, state::FailedDelivery, unique};

/// Long enough for anything that is going to happen.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A component `tea.pots`, the services that write it, and what was seen of it.
///
/// In the servers `tea` is a name no other scenario has; features call it `tea`. The first step that needs
/// a running service starts one, with what was declared by then.
#[derive(World)]
#[world(init = Self::new)]
pub struct TestWorld {
    pub namespace: String,
    /// Where the services find MongoDB.
    pub mongodb: String,
    /// A look at the same database that needs no service.
    pub database: Database,
    /// What is between the services and the broker; consumers are not behind it.
    pub proxy: Proxy,
    pub broker: BrokerState,

    pub spec: ComponentSpec,
    pub settings: Settings,
    /// The pump is idle from its first cycle on, until a step makes it run.
    pub manual_pump: bool,

    pub services: Vec<Outbox>,
    /// The labels a consumer is to be there for once a service starts.
    pub consumed: ConsumedLabels,
    pub consumer: Option<Consumer>,

    /// The pot that was spoken of last.
    pub pot: String,
    /// The fields a message is to have.
    pub fields: Vec<(String, Value)>,
    /// The pots that were created in numbers.
    pub pots: Vec<String>,
    /// The rows of dead writers by pot, as they were left.
    pub seeds: HashMap<String, Document>,
    /// Milliseconds since the epoch, before and after the last change.
    pub write_window: (i64, i64),
    pub task: Option<JoinHandle<()>>,

    /// How the last thing done in vain failed.
    pub error: Option<String>,
    /// The message that was spoken of last.
    pub delivery: Option<Delivery>,
    pub shutdown_report: Option<ShutdownReport>,
    pub subscriptions: Vec<Subscription>,
    /// The sinks of the services' own.
    pub sinks: Vec<MockSink>,
    /// The delivery that was spoken of last.
    pub failure: Option<FailedDelivery>,
    /// Sinks that the next version does without.
    pub removed_sinks: Vec<MockSink>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum BrokerState {
    Up,
    Down,
    /// None is configured.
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
                slot: Some(Slot::ALL),
                ..Settings::default()
            },
            namespace,
            proxy,
            broker: BrokerState::Up,
            spec: ComponentSpec::default(),
            manual_pump: false,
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

    /// Moves the scenario to another MongoDB.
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
        eventually(TIMEOUT, "every row is marked", async || {
            self.count(doc! { "published": { "$ne": true } }).await == 0
        })
        .await;
    }

    /// A name as it is in the servers.
    pub fn qualify(&self, name: &str) -> String {
        name.replace("tea", &self.namespace)
    }

    /// Opens one more outbox, as a process of its own would: with connections of its own.
    pub async fn open(&self) -> Result<Outbox> {
        let (component, settings) = (self.spec.component(&self.namespace), self.settings.clone());
        let database = database(&self.mongodb, &self.namespace).await;
        let builder = Outbox::builder(&database, component, settings.clone());
        let builder = self.sinks.iter().fold(builder, |builder, sink| {
            sink.register(builder, |name| self.qualify(name))
        });
        if self.broker != BrokerState::Up {
            return builder.open().await;
        }
        let amqp = Amqp::start(&settings)?;
        let up = tokio::time::timeout(TIMEOUT, amqp.connected()).await;
        up.expect("the broker is there");
        builder.amqp(&amqp).open().await
    }

    /// Starts a service, and a consumer before it if there shall be one.
    pub async fn start(&mut self) -> Outbox {
        self.bind_consumer().await;
        let idle = self.manual_pump && self.broker == BrokerState::Up;
        // Marked as soon as its first cycle has begun.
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

    /// The service, running.
    pub async fn service(&mut self) -> Outbox {
        match self.services.first() {
            Some(outbox) => outbox.clone(),
            None => self.start().await,
        }
    }

    /// Binds the consumer unless it is there, or nobody is to listen.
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

    /// One cycle of every service, to the end.
    pub async fn pump(&mut self) {
        self.service().await;
        for service in &self.services {
            service.run_once().await.unwrap();
        }
    }

    /// Books what came of something done, `in vain` or not.
    pub fn check_result<T>(&mut self, result: Result<T>, fails: &str) -> Option<T> {
        match (result, fails.is_empty()) {
            (Ok(value), true) => Some(value),
            (Err(error), false) => {
                self.error = Some(error.to_string());
                None
            }
            (Err(error), true) => panic!("{error}"),
            (Ok(_), false) => panic!("it was not in vain"),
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
        f.debug_struct("Tea")
            .field("namespace", &self.namespace)
            .field("arrived", &received)
            .finish_non_exhaustive()
    }
}
