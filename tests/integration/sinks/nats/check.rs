//! What `check` says about streams, and the errors of the configuration.

use serde_json::{Value, json};
use test_support::nats::Nats;

use super::fixture::{Outbox, STREAM, SUBJECTS};

#[tokio::test]
#[ignore = "needs NATS"]
async fn check_finds_streams_that_would_not_keep_messages() {
    let nats = Nats::start().await;
    let mut outbox = Outbox::new(&nats, "subject = 'shop.orders.all'").await;
    let check = async |outbox: &Outbox, text: &str| {
        let output = outbox.run("check").await;
        assert!(
            output.line(text).contains("subject shop.orders."),
            "{output:#?}"
        );
    };
    check(&outbox, "no stream covers it").await;
    assert_eq!(nats.api("STREAM.NAMES", json!({})).await["total"], 0);

    let stream = json!({ "subjects": SUBJECTS, "no_ack": true });
    nats.create_stream_with(STREAM, stream).await;
    check(&outbox, "sets `no_ack`").await;

    nats.api(&format!("STREAM.DELETE.{STREAM}"), Value::Null)
        .await;
    let stream = json!({ "subjects": SUBJECTS, "retention": "interest" });
    nats.create_stream_with(STREAM, stream).await;
    let add_consumer = async |name: &str, filter: &str| {
        let config = json!({ "durable_name": name, "filter_subject": filter, "ack_policy": "all" });
        let request = json!({ "stream_name": STREAM, "config": config });
        let endpoint = format!("CONSUMER.DURABLE.CREATE.{STREAM}.{name}");
        nats.api(&endpoint, request).await;
    };
    check(&outbox, "interest retention").await;
    add_consumer("other", "shop.orders.other").await;
    check(&outbox, "interest retention").await;
    add_consumer("any", "shop.orders.*").await;
    check(&outbox, "stored by stream orders").await;

    outbox.sink = format!(
        "url = '{}'\nsubject = 'shop.orders.x{{payload}}'",
        nats.url()
    );
    check(&outbox, "stored by stream orders").await;
    outbox.sink = format!("url = '{}'\nsubject = 'other.{{payload}}'", nats.url());
    let output = outbox.run("check").await.assert_code(1);
    assert!(output.line("no stream covers it").contains("other.>"));
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn check_ignores_the_streams_of_other_components() {
    let nats = Nats::start().await;
    let stream = json!({ "subjects": ["billing.>"] });
    nats.create_stream_with("billing", stream).await;
    let sink = format!("url = '{}'", nats.url());
    let engine = Some(test_support::sql::Engine::Sqlite);
    let mut outbox = Outbox::on(engine, "init --name shop.orders", sink).await;
    let output = outbox.run("check").await.assert_code(1);
    assert!(output.line("no stream covers it").contains("shop.orders.>"));
    outbox.sink += "\nsubject = '{payload}'";
    let output = outbox.run("check").await.assert_code(0);
    assert!(output.line("not checked").contains("subject >"));
}

#[tokio::test]
async fn invalid_keys_are_named() {
    let sink = "url = 'nats://a'".to_owned();
    let mut outbox = Outbox::on(Some(test_support::sql::Engine::Sqlite), "init", sink).await;
    for (sink, error) in [
        ("", "url_file"),
        ("url = 'http://me:hunter2@a'", "nats://"),
        ("url = 'nats://a'\nsubject = 'a.>'", "wildcards"),
        (
            "url = 'nats://a'\ntoken = 'hunter2'\nusername = 'me'",
            "remove one",
        ),
        ("url = 'nats://a'\npassword = 'hunter2'", "username"),
        ("url = 'nats://a'\ntoken_file = 'hunter2'", "cannot read"),
        (
            "url = 'nats://a'\nheaders = { Nats-Rollup = 'all' }",
            "controls",
        ),
    ] {
        outbox.sink = sink.into();
        let output = outbox.run("config").await;
        assert!(output.stderr.contains(error), "{sink}: {output:#?}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:#?}");
    }
}
