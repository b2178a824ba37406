//! The conformance suite, for SQS on ElasticMQ and for SNS on moto.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::Bson;
use test_support::{Proxy, aws::Emulator, store_test};
use toa_outbox::{Aws, AwsBuilder, RetryPolicy, SinkOptions, Template};

use super::{create_topic, payload, sdk_config, subscribe};
use crate::{
    common::AnyBuilder,
    sinks::harness::{Behavior, SinkHarness, assert_conforms, is_poison, message_id},
};

/// Even an empty read is expensive for boto3 and the emulators.
const READ_INTERVAL: Duration = Duration::from_millis(250);

#[store_test(mongodb, sqlite, nightly, workers = 2)]
async fn sqs_conforms() {
    let emulator = Emulator::elasticmq().await;
    let queue = emulator.create_queue("orders").await;
    // Only the server knows that its limit is lower than this.
    run(&emulator, Aws::sqs, &queue, &queue, 300_000).await;
}

#[store_test(mongodb, sqlite, nightly, workers = 2)]
async fn fifo_sqs_conforms() {
    let emulator = Emulator::elasticmq().await;
    let queue = emulator.create_queue("orders.fifo").await;
    let sink = |url| Aws::sqs(url).fifo();
    run(&emulator, sink, &queue, &queue, 2_000_000).await;
}

#[store_test(mongodb, sqlite, nightly, workers = 2)]
async fn sns_conforms() {
    let emulator = Emulator::moto().await;
    let topic = create_topic(&emulator, "orders").await;
    let queue = subscribe(&emulator, &topic, "billing", true).await;
    run(&emulator, Aws::sns, &topic, &queue, 2_000_000).await;
}

/// Sends to `address` and reads `queue`. A poison message has a header of `poison_bytes`.
async fn run(
    emulator: &Emulator,
    builder: fn(Template) -> AwsBuilder,
    address: &str,
    queue: &str,
    poison_bytes: usize,
) {
    let behavior = Arc::new(Mutex::new(Behavior::Healthy));
    let destination = Template::from_fn({
        let (behavior, address) = (behavior.clone(), address.to_owned());
        move |_| match *behavior.lock().unwrap() {
            Behavior::Fails => Ok(address.replace("orders", "missing")),
            _ => Ok(address.clone()),
        }
    });
    let padding = Template::from_fn({
        let behavior = behavior.clone();
        move |message| {
            let is_rejected =
                *behavior.lock().unwrap() == Behavior::RejectsOne && is_poison(message_id(message));
            Ok(Bson::from(is_rejected.then(|| "x".repeat(poison_bytes))))
        }
    });

    let proxy = Proxy::start(emulator.port()).await;
    let sink = builder(destination)
        .sdk_config(sdk_config(&format!("http://127.0.0.1:{}", proxy.port())).await)
        .header("padding", padding)
        // Short enough for a hung request to time out during the test.
        .timeout(Duration::from_secs(3));
    let harness = Harness {
        sink,
        proxy,
        behavior,
        received: Mutex::default(),
    };

    let read_forever = async {
        let mut ticks = tokio::time::interval(READ_INTERVAL);
        loop {
            ticks.tick().await;
            let messages = emulator.receive(queue).await;
            let id = |message| payload(message)["n"].as_u64().unwrap() as usize;
            harness
                .received
                .lock()
                .unwrap()
                .extend(messages.iter().map(id));
        }
    };
    tokio::select! {
        () = assert_conforms(&harness) => {}
        () = read_forever => {}
    }
}

/// An emulator behind a proxy.
struct Harness {
    sink: AwsBuilder,
    proxy: Proxy,
    behavior: Arc<Mutex<Behavior>>,
    received: Mutex<Vec<usize>>,
}

impl SinkHarness for Harness {
    const BEHAVIORS: &[Behavior] = &[
        Behavior::Fails,
        Behavior::Hangs,
        Behavior::RejectsOne,
        Behavior::Unavailable,
    ];

    async fn add_sink(&self, builder: AnyBuilder, name: &str, pattern: &str) -> AnyBuilder {
        // The default policy would keep retrying the rejected message.
        let options = SinkOptions::new().retry(RetryPolicy::backoff());
        builder.sink_with(
            name,
            &[pattern],
            self.sink.clone().build().unwrap(),
            options,
        )
    }

    async fn set_behavior(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
        match behavior {
            Behavior::Hangs => self.proxy.blackhole(),
            Behavior::Unavailable => self.proxy.disconnect(),
            _ => self.proxy.restore(),
        }
    }

    fn received_ids(&self) -> Vec<usize> {
        self.received.lock().unwrap().clone()
    }
}
