//! The keys of the sink, and `check`.

use test_support::{kafka::shared, sql::Engine};
use toa_outbox::{Component, Kafka, Settings, SqlOutbox};

use super::Fixture;

async fn offline(keys: &str) -> Fixture {
    Fixture::with_store(Some(Engine::Sqlite), &["127.0.0.1:1".into()], keys).await
}

#[tokio::test]
async fn invalid_keys_are_explained() {
    for (keys, expected) in [
        ("key = '{payload.id}'", "`message_key`"),
        ("properties.acks = 1", "the value all"),
        (
            "properties.topic.request.required.acks = 0",
            "the value all",
        ),
        (
            "properties = { 'enable.idempotence' = false }",
            "the value true",
        ),
        ("properties.sasl.password = 'hunter2'", "`password`"),
        ("properties.'max.block.ms' = 'hunter2'", "unknown property"),
        ("properties.debug = ['hunter2']", "a single value"),
        ("username = 'me'\npassword = 'hunter2'", "`sasl_mechanism`"),
        (
            "username = 'me'\nsasl_mechanism = 'PLAIN'",
            "`password_file`",
        ),
        ("sasl_mechanism = 'GSSAPI'", "SCRAM-SHA-512"),
        ("tls = false\nca = 'ca.pem'", "configure TLS"),
        ("headers.toa-row = 'x'", "the sink controls"),
    ] {
        let output = offline(keys).await.store.run("config").await;
        let error = &output.stderr;
        assert!(
            output.code != Some(0) && error.contains(expected),
            "{output:?}"
        );
        assert!(
            error.contains(" line ") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn order_is_required() {
    let mut store = offline("").await.store;
    store.config = store.config.replace("order = 'none'\n", "");
    let error = store.run("config").await.assert_code(2).stderr;
    for text in ["`sink[0].order`", "\"key\"", "\"commit\"", "\"none\""] {
        assert!(error.contains(text), "{error}");
    }

    let pool = sqlx::SqlitePool::connect(&store.settings[0].1).await;
    let orders = Component::new("shop", "orders");
    let kafka = Kafka::builder(["127.0.0.1:1"]).build().unwrap();
    let builder = SqlOutbox::builder(&pool.unwrap(), orders, Settings::default());
    let result = builder.sink("events", ["*"], kafka).open().await;
    let error = result.err().unwrap().to_string();
    assert!(error.contains("SinkOptions::key_order()"), "{error}");
}

#[tokio::test]
async fn config_shows_no_secret() {
    let keys = "sasl_mechanism = 'PLAIN'\nusername = 'me'\npassword = 'hunter2'\n\
                properties.ssl.key.password = 'hunter2'\nheaders.token = 'hunter2'";
    let fixture = offline(keys).await;
    for command in ["config", "config --json"] {
        let output = fixture.store.run(command).await.assert_code(0);
        assert!(output.stdout.contains("ssl.key.password"), "{output:?}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn check_names_missing_and_forbidden_topics() {
    let kafka = shared().await;
    let mut fixture = Fixture::with_login(kafka, "").await;
    let output = fixture.store.run("check").await;
    assert!(output.line("not checked").contains(&fixture.topic("*")));
    fixture.store.config = fixture.store.config.replace("{label}", "{name}");
    let topic = fixture.topic("orders");
    let check = async || fixture.store.run("check").await.line(&topic).to_owned();
    assert!(check().await.contains("does not exist"));
    kafka.create_topic(&topic, 1).await;
    assert!(check().await.contains("exists"));
    kafka.forbid(&topic).await;
    // The ACL is in force once a later topic is known.
    kafka.create_topic(&fixture.topic("later"), 1).await;
    assert!(check().await.contains("not authorized"));
}
