//! The conformance suite, over TLS and with a login.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use test_support::{
    kafka::{Kafka as Cluster, Listener, PASSWORD, USER},
    store_test, unique,
};
use toa_outbox::{Kafka, RetryPolicy, SaslMechanism, SinkOptions, Template};

use super::numbers;
use crate::{
    common::AnyBuilder,
    sinks::harness::{Behavior, SinkHarness, assert_conforms, is_poison},
};

const TOPIC: &str = "pots";

#[store_test(mongodb, workers = 2)]
async fn kafka_conforms() {
    let cluster = Cluster::start().await;
    let compacted = [("cleanup.policy", "compact")];
    cluster.create_topic_with(TOPIC, 3, &compacted).await;
    let harness = Harness {
        cluster,
        behavior: tokio::sync::Mutex::default(),
        drops_poison_key: Arc::default(),
        received: Mutex::default(),
    };
    tokio::select! {
        () = assert_conforms( &harness) => {}
        () = harness.keep_reading() => {}
    }
}

struct Harness {
    cluster: Cluster,
    /// Locked during a read, which would not end while the broker is down.
    behavior: tokio::sync::Mutex<Behavior>,
    /// The topic is compacted, so it refuses a record without a key.
    drops_poison_key: Arc<AtomicBool>,
    received: Mutex<Vec<usize>>,
}

impl Harness {
    async fn keep_reading(&self) {
        let mut interval = tokio::time::interval(std::time::Duration::from_millis(250));
        loop {
            interval.tick().await;
            let behavior = self.behavior.lock().await;
            if matches!(*behavior, Behavior::Healthy | Behavior::RejectsOne) {
                let records = self.cluster.read(TOPIC).await;
                *self.received.lock().unwrap() = numbers(&records);
            }
        }
    }
}

impl SinkHarness for Harness {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        let drops_key = self.drops_poison_key.clone();
        let key = Template::from_fn(move |message| {
            let id = message.entity_id().as_i64().unwrap();
            let is_dropped = drops_key.load(Ordering::Relaxed) && is_poison(id as usize);
            Ok((!is_dropped).then_some(id))
        });
        let sink = Kafka::builder(self.cluster.brokers_on(Listener::SaslTls))
            .ca(self.cluster.authority().ca_path())
            .sasl(SaslMechanism::ScramSha512, USER, PASSWORD)
            .topic(Template::literal(TOPIC))
            .message_key(key);
        // The default policy would keep retrying the rejected message.
        let options = SinkOptions::new().retry(RetryPolicy::backoff());
        builder.sink_with(name, &[pattern], sink.build().unwrap(), options)
    }

    async fn set_behavior(&self, next: Behavior) {
        let (cluster, mut behavior) = (&self.cluster, self.behavior.lock().await);
        match std::mem::replace(&mut *behavior, next) {
            Behavior::Fails => cluster.allow(TOPIC).await,
            Behavior::Hangs => cluster.node().resume(),
            Behavior::Unavailable => cluster.node().restart().await,
            _ => {}
        }
        let rejects = next == Behavior::RejectsOne;
        self.drops_poison_key.store(rejects, Ordering::Relaxed);
        match next {
            Behavior::Fails => {
                cluster.forbid(TOPIC).await;
                // The ACL is in force once a later topic is known.
                cluster.create_topic(&unique("t"), 1).await;
            }
            Behavior::Hangs => cluster.node().pause(),
            Behavior::Unavailable => cluster.node().kill().await,
            _ => {}
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        self.received.lock().unwrap().clone()
    }
}
