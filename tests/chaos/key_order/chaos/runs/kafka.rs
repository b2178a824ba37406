//! Runs to a Kafka topic that rejects large records. A producer can send the next ones regardless.

use test_support::{kafka::shared, store_test, unique};

use super::{
    BATCH_SIZE, KEYS, POISON_BYTES, SINK, Writer, assert_sent_runs, for_each_seed, run, start,
};
use crate::key_order::{
    oracle::{self, Repeats},
    outbox::KeyedOutbox,
};

type TopicConfig = &'static [(&'static str, &'static str)];

/// Below [`POISON_BYTES`].
const STRICT: TopicConfig = &[("max.message.bytes", "200000")];
const LENIENT: TopicConfig = &[("max.message.bytes", "1000000")];

/// Creates the outbox's topic, and returns the sink's TOML table.
async fn create_sink(outbox: &KeyedOutbox, config: TopicConfig) -> String {
    let kafka = shared().await;
    kafka
        .create_topic_with(&outbox.component(), 2, config)
        .await;
    let brokers = kafka.brokers();
    format!("[[sink]]\nname = '{SINK}'\nkind = 'kafka'\nbrokers = {brokers:?}\norder = 'key'")
}

async fn log(outbox: &KeyedOutbox) -> Vec<String> {
    let records = shared().await.read(&outbox.component()).await;
    Vec::from_iter(
        records
            .iter()
            .map(|it| it.header("toa-row").unwrap().to_owned()),
    )
}

#[store_test(mongodb, postgres, nightly)]
async fn topic_keeps_order() {
    shared().await;
    for_each_seed(async |outbox, seed| {
        let (sink, log) = (create_sink(&outbox, STRICT).await, async || {
            log(&outbox).await
        });
        run(&outbox, &sink, "retry = 'backoff'", log, seed).await;
    })
    .await;
}

#[store_test(mongodb, postgres)]
async fn oversized_record_is_never_overtaken() {
    let outbox = KeyedOutbox::new().await;
    let sink = create_sink(&outbox, STRICT).await;
    let _sidecar = start(&outbox, &format!("{sink}\nretry = 'forever'"));
    assert_blocks_only_its_key(Writer::new(&outbox, 0)).await;
}

#[store_test(mongodb, postgres)]
async fn record_above_a_lowered_limit_is_never_overtaken() {
    let (outbox, kafka) = (KeyedOutbox::new().await, shared().await);
    let sink = create_sink(&outbox, LENIENT).await;
    let _sidecar = start(&outbox, &format!("{sink}\nretry = 'forever'"));
    let mut writer = Writer::new(&outbox, 0);
    writer.push(0, "accepted", 2 * POISON_BYTES);
    writer.commit().await;
    outbox.wait_published().await;

    kafka.configure_topic(&outbox.component(), STRICT).await;
    // A broker applies changes in order, so it has the new limit once it knows a later topic.
    kafka.create_topic(&unique("barrier"), 1).await;
    assert_blocks_only_its_key(writer).await;
}

async fn assert_blocks_only_its_key(mut writer: Writer<'_>) {
    let outbox = writer.outbox;
    writer.push_valid(0, 70);
    writer.push(0, "rejected", POISON_BYTES);
    writer.push_valid(0, BATCH_SIZE);
    for attempts in 1..=2 {
        (0..KEYS).for_each(|key| writer.push_valid(key, 3));
        writer.commit().await;
        writer
            .assert_blocked(attempts, async || log(outbox).await, 0)
            .await;
    }

    shared()
        .await
        .configure_topic(&outbox.component(), LENIENT)
        .await;
    outbox.wait_published().await;
    let (commits, log) = (outbox.commits().await, log(outbox).await);
    assert_eq!(oracle::check(&commits, &log, Repeats::Run(BATCH_SIZE)), []);
    assert_sent_runs(outbox).await;
}
