//! Exchanges that the broker has lost, and the setting `mandatory`. The module `waiting` has what
//! happens by default to a message that reaches no queue.

use test_support::{
    BrokerAdmin, EVENT, Fixture, event,
    features::{
        amqp::{wait_depth, with_sink},
        sinks::{in_sequence, number_rows, wait_output, wait_status},
    },
    store_test,
};
use toa_outbox::SinkOptions;

use super::on_shared_broker;

const UNROUTABLE: &str = "--state skipped --reason unroutable";

/// Returns a fixture whose configuration ends with the default sink, and that sink's exchange.
async fn with_broker() -> (Fixture, BrokerAdmin, String) {
    let mut fixture = Fixture::new().await.with_broker().await;
    let exchange = fixture.exchange(EVENT);
    fixture.declare("");
    fixture.config += &format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = '{exchange}'\n");
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    (fixture, admin, exchange)
}

#[store_test(mongodb, sql)]
async fn messages_of_a_lost_exchange_are_kept_across_a_restart() {
    let (fixture, admin, exchange) = with_broker().await;
    admin.queue(&exchange).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;

    admin.delete_exchange(&exchange).await;
    fixture.write(200).await;
    sidecar.wait_for_log("no exchange").await;
    assert!(sidecar.stop().await.success());
    let sidecar = fixture.start();
    sidecar.wait_for_log("sinks forget").await;

    // A consumer declares the exchange before it binds its queue.
    admin.declare_fanout(&exchange).await;
    sidecar.wait_for_log("messages wait for one").await;
    let queue = admin.queue(&exchange).await;
    wait_depth(&admin, &queue, 200).await;
    fixture.wait_listed("--state delivered", 201).await;
}

#[store_test(mongodb, sql)]
async fn forgotten_consumer_releases_the_messages_of_a_lost_exchange() {
    let (fixture, admin, exchange) = with_broker().await;
    admin.queue(&exchange).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;
    admin.delete_exchange(&exchange).await;
    fixture.write(3).await;
    sidecar.wait_for_log("sinks forget").await;

    let typo = fixture
        .try_run("sinks forget amqp typo")
        .await
        .assert_code(2);
    assert!(typo.stderr.contains(&exchange), "{typo:?}");
    let forget = format!("sinks forget amqp {exchange}");
    fixture.run(&forget).await;
    fixture.wait_listed(UNROUTABLE, 3).await;
}

#[store_test(mongodb, sql)]
async fn messages_are_kept_while_their_queue_is_recreated() {
    let (fixture, admin, exchange) = with_broker().await;
    let fixture = fixture.with_default_timers();
    let queue = admin.queue(&exchange).await;
    let _sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;

    admin.delete_queue(&queue).await;
    fixture.write(100).await;
    let forget = format!("sinks forget amqp {exchange}");
    wait_status(&fixture, &["bind a queue", &forget]).await;

    let queue = admin.queue(&exchange).await;
    wait_depth(&admin, &queue, 100).await;
}

#[store_test(mongodb, sql)]
async fn move_to_an_exchange_without_consumer_is_an_issue_across_restarts() {
    let (fixture, admin, old) = with_broker().await;
    let mut fixture = fixture.with_default_timers();
    admin.queue(&old).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());

    let new = fixture.exchange("moved");
    fixture.config = fixture.config.replace(&old, &new);
    let sidecar = fixture.start();
    fixture.write(100).await;
    fixture.wait_listed(UNROUTABLE, 100).await;
    assert!(sidecar.stop().await.success());

    let _sidecar = fixture.start().ready().await;
    wait_status(&fixture, &[&format!("100 messages to {new} wait")]).await;
}

/// Returns the arguments of the command that follows `text` in the output of `status`.
async fn advice(fixture: &Fixture, text: &str) -> String {
    let status = wait_output(fixture, "status", &[&[text]]).await;
    let (_, advice) = status.split_once(text).unwrap();
    let command = advice.split('`').nth(1).unwrap().replace('\'', "");
    command.trim_start_matches("toa-outbox ").to_owned()
}

#[store_test(mongodb, sql)]
async fn advice_for_a_mandatory_sink_discards_only_the_named_row() {
    let (fixture, _admin) = with_sink("mandatory = true").await;
    let _sidecar = fixture.start();
    let ids = fixture.write(3).await;
    fixture.wait_listed("--state retrying", 3).await;

    let command = advice(&fixture, "gone for good").await;
    let discard = fixture.run(&*command.replace("ID", &ids[0])).await;
    discard.line("discarded 1 row");
    fixture.wait_listed("--state retrying", 2).await;
}

/// Deleting the exchanges has the effect of a broker that restarts empty.
#[store_test(mongodb, sql)]
async fn lost_exchange_that_never_had_a_consumer_blocks_no_key() {
    let (fixture, admin) = with_sink("order = 'key'\nmandatory = false").await;
    let fixture = fixture.with_default_timers();
    number_rows(&fixture).await;
    let [ignored, consumed] = ["ignored", "consumed"].map(|name| fixture.exchange(name));
    let write = async |seq| {
        let first = in_sequence(event("ignored", 1), 7, seq);
        let second = in_sequence(event("consumed", 1), 7, seq + 1);
        fixture.insert_all(vec![first, second]).await;
    };
    admin.queue(&consumed).await;
    let _sidecar = fixture.start();
    write(1).await;
    fixture.wait_published().await;

    admin.delete_exchange(&ignored).await;
    admin.delete_exchange(&consumed).await;
    let queue = admin.queue(&consumed).await;
    write(3).await;
    wait_depth(&admin, &queue, 1).await;
    fixture.wait_listed(UNROUTABLE, 2).await;
}

#[store_test(mongodb, sqlite)]
async fn sink_with_an_order_must_set_mandatory() {
    for order in ["key", "commit", "audit"] {
        let (fixture, _admin) = with_sink(&format!("order = '{order}'")).await;
        let error = fixture.assert_fails("check", "keeps an order").await;
        assert!(error.contains("mandatory"), "{error}");
    }

    let library = on_shared_broker().await;
    let builder = library.builder().amqp_options(SinkOptions::key_order());
    let error = builder.open().await.err().unwrap().to_string();
    assert!(error.contains("sink.amqp.mandatory"), "{error}");
}

#[store_test(mongodb, sql)]
async fn mandatory_is_set_by_the_sink_or_a_variable() {
    let keeps = async |variable: &str, sink: &str| {
        let (mut fixture, admin, exchange) = with_broker().await;
        fixture.settings.insert("MANDATORY", variable.into());
        fixture.config += sink;
        fixture.write(2).await;
        let sidecar = fixture.start();
        sidecar.wait_for_log("returned by the broker").await;
        let queue = admin.queue(&exchange).await;
        wait_depth(&admin, &queue, 2).await;
        let config = fixture.run("config --json --mandatory").await.json();
        assert_eq!(config[0]["settings"]["mandatory"]["value"], true);
    };
    tokio::join!(keeps("true", ""), keeps("false", "mandatory = true"));
}
