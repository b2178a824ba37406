//! The keys of the sink, and `check`.

use test_support::{Fixture, kafka::shared, store_test};
use toa_outbox::{Component, Kafka};

use super::{topic_of, with_login, with_sink};
use crate::common::Library;

async fn offline(keys: &str) -> Fixture {
    with_sink(&["127.0.0.1:1".into()], keys).await
}

#[store_test(sqlite)]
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
        let output = offline(keys).await.try_run("config").await;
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

#[store_test(mongodb, sql)]
async fn order_is_required() {
    let mut fixture = offline("").await;
    fixture.config = fixture.config.replace("order = 'none'\n", "");
    let error = fixture.try_run("config").await.assert_code(2).stderr;
    for text in ["`sink[0].order`", "\"key\"", "\"commit\"", "\"none\""] {
        assert!(error.contains(text), "{error}");
    }

    let mut library = Library::on(&fixture);
    library.component = Component::new("shop", "orders");
    let kafka = Kafka::builder(["127.0.0.1:1"]).build().unwrap();
    let result = library.builder().sink("events", &["*"], kafka).open().await;
    let error = result.err().unwrap().to_string();
    assert!(error.contains("SinkOptions::key_order()"), "{error}");
}

#[store_test(sqlite)]
async fn config_shows_no_secret() {
    let keys = "sasl_mechanism = 'PLAIN'\nusername = 'me'\npassword = 'hunter2'\n\
                properties.ssl.key.password = 'hunter2'\nheaders.token = 'hunter2'";
    let fixture = offline(keys).await;
    for command in ["config", "config --json"] {
        let output = fixture.run(command).await;
        assert!(output.stdout.contains("ssl.key.password"), "{output:?}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    }
}

#[store_test(mongodb, nightly)]
async fn check_names_missing_and_forbidden_topics() {
    let kafka = shared().await;
    let mut fixture = with_login(kafka).await;
    let output = fixture.try_run("check").await;
    assert!(
        output
            .line("not checked")
            .contains(&topic_of(&fixture, "*"))
    );
    fixture.config = fixture.config.replace("{label}", "{name}");
    let topic = topic_of(&fixture, "orders");
    let check = async || fixture.try_run("check").await.line(&topic).to_owned();
    assert!(check().await.contains("does not exist"));
    kafka.create_topic(&topic, 1).await;
    assert!(check().await.contains("exists"));
    kafka.forbid(&topic).await;
    // The ACL is in force once a later topic is known.
    kafka.create_topic(&topic_of(&fixture, "later"), 1).await;
    assert!(check().await.contains("not authorized"));
}

#[store_test(sqlite)]
async fn encrypted_key_needs_its_password() {
    let authority = test_support::CertAuthority::new();
    let cert = authority.issue("client", &[]).cert;
    let key = test_support::features::files::write_encrypted_key(&authority);
    let fixture = offline(&format!("cert = {cert:?}\nkey = {key:?}")).await;
    fixture
        .assert_fails("run", "set `properties.ssl.key.password`")
        .await;
}
