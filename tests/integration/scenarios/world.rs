//! Per-scenario state.

use std::{collections::HashMap, fmt, time::Duration};

use bson::Document;
use cucumber::World;
use mongodb::Client;
use serde_json::Value;
use test_support::{Delivery, Fixture, Proxy, amqp_uri, eventually, state::FailedDelivery, unique};
use toa_outbox::{
    Amqp, Builder, Component, Outbox, Result, Settings, ShutdownReport, Subscription,
};
use tokio::task::JoinHandle;

use super::{
    HAS_RABBITMQ,
    consumer::{Consumer, Recorder},
    declare::ComponentSpec,
    instance::Instance,
    seed,
    sinks::MockSink,
    sql_instance::SqlInstance,
    store,
};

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
    pub fixture: Fixture,
    /// Fault-injection proxy between the services and the broker. Consumers bypass it.
    proxy: Option<Proxy>,
    /// Takes the place of the broker in a run without RabbitMQ.
    recorder: Recorder,
    pub broker: BrokerState,

    pub spec: ComponentSpec,
    pub settings: Settings,
    /// If set, the pump polls once at startup and then only when a step triggers it.
    pub manual_pump: bool,

    pub services: Vec<Instance>,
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

    /// The state that the last `assign` returned.
    pub returned: Option<Document>,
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
        let namespace = unique("tea");
        let start_proxy = async {
            if !HAS_RABBITMQ.get() {
                return None;
            }
            Some(Proxy::for_amqp(&broker_uri().await))
        };
        let (fixture, proxy) = tokio::join!(Fixture::empty(), start_proxy);
        let (proxy, proxy_uri) = proxy.unzip();
        if !fixture.store.is_mongo() {
            let columns = "id varchar(64) PRIMARY KEY, state varchar(1000) NOT NULL";
            let create = format!("CREATE TABLE pots ({columns})");
            fixture.sql().execute(&create).await;
        }

        let mut settings = Settings::default();
        settings.amqp = proxy_uri.into_iter().collect();
        settings.interval = Duration::from_millis(100);

        Self {
            fixture: fixture.sibling(&format!("{namespace}_pots_outbox")),
            settings,
            namespace,
            proxy,
            recorder: Recorder::default(),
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
            returned: None,
            error: None,
            delivery: None,
            shutdown_report: None,
            subscriptions: Vec::new(),
            sinks: Vec::new(),
            failure: None,
            removed_sinks: Vec::new(),
        }
    }

    pub fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("the tag @rabbitmq")
    }

    pub fn component(&self) -> Component {
        self.spec.component(&self.namespace)
    }

    /// Waits until no row is unpublished.
    pub async fn wait_published(&self) {
        eventually(TIMEOUT, "every row is marked published", async || {
            self.count_unpublished().await == 0
        })
        .await;
    }

    /// Replaces `tea` in `name` with the scenario's unique namespace.
    pub fn qualify(&self, name: &str) -> String {
        name.replace("tea", &self.namespace)
    }

    /// Opens an outbox with new connections, as a separate process would.
    pub async fn open(&self) -> Result<Instance> {
        if !self.fixture.store.is_mongo() {
            return SqlInstance::open(self).await.map(Instance::Sql);
        }
        let client = Client::with_uri_str(&self.fixture.url).await.unwrap();
        let database = client.database(&self.fixture.name);
        let builder = Outbox::builder(&database, self.component(), self.settings.clone());
        let builder = self.add_sinks(builder).await?;
        builder.open().await.map(Instance::Mongo)
    }

    /// Adds the mock sinks and, if the broker is up, an established connection to it.
    pub async fn add_sinks<D>(&self, builder: Builder<D>) -> Result<Builder<D>> {
        let builder = self.sinks.iter().fold(builder, |builder, sink| {
            sink.register(builder, |name| self.qualify(name))
        });
        if self.broker != BrokerState::Up {
            return Ok(builder);
        }
        if !HAS_RABBITMQ.get() {
            return Ok(builder.sink(consumer_sink(), ["*"], self.recorder.clone()));
        }
        let amqp = self.spec.configure(Amqp::start(&self.settings)?)?;
        let up = tokio::time::timeout(TIMEOUT, amqp.connected()).await;
        up.expect("timed out connecting to the broker");
        Ok(builder.amqp(&amqp))
    }

    /// Binds the consumer, if one is configured, then starts an instance.
    pub async fn start(&mut self) -> Instance {
        self.bind_consumer().await;
        let idle = self.manual_pump && self.broker == BrokerState::Up;
        // The probe row shows when the startup poll has run, so that it cannot pick up later rows.
        let probe = seed::probe_row(self, 0);
        if idle {
            self.insert_rows(vec![probe.clone()]).await;
        }
        let outbox = self.open().await.unwrap();
        if idle {
            self.wait_published().await;
            let ((filter, condition), fixture) = (store::select(&probe), &self.fixture);
            fixture
                .store
                .delete(&fixture.outbox, filter, &condition)
                .await;
        }
        self.services.push(outbox.clone());
        outbox
    }

    /// Returns the first instance, starting one if none is running.
    pub async fn service(&mut self) -> Instance {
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
        if self.consumer.is_some() {
            return;
        }
        self.consumer = Some(if HAS_RABBITMQ.get() {
            let exchanges: Vec<String> = labels
                .iter()
                .map(|label| self.spec.exchange_name(&self.namespace, label))
                .collect();
            Consumer::bind(&exchanges).await
        } else {
            self.recorder.subscribe(labels)
        });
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
            service.run_once().await;
        }
    }

    /// Unwraps `result`, or stores its error if the step expects one (`fails` is not empty).
    pub fn check_result<T>(
        &mut self,
        result: Result<T, impl fmt::Display>,
        fails: &str,
    ) -> Option<T> {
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

/// Returns the name of the sink that feeds the consumer.
pub fn consumer_sink() -> &'static str {
    if HAS_RABBITMQ.get() {
        "amqp"
    } else {
        "recorder"
    }
}

/// Returns the URI of RabbitMQ, which bypasses the fault-injection proxy.
pub async fn broker_uri() -> String {
    assert!(HAS_RABBITMQ.get(), "the scenario lacks the tag @rabbitmq");
    amqp_uri().await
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
