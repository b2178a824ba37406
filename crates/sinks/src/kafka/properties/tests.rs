use std::{fs, time::Duration};

use toa_outbox_core::routing::template::Template;

use crate::kafka::{Kafka, KafkaBuilder, SaslMechanism};

fn builder() -> KafkaBuilder {
    Kafka::builder(["127.0.0.1:1"])
}

#[test]
fn weakening_properties_are_refused_under_every_name() {
    for (name, value) in [
        ("acks", "1"),
        ("acks", "0"),
        ("request.required.acks", "1"),
        ("enable.idempotence", "false"),
        ("enable.idempotence", "0"),
        ("delivery.report.only.error", "true"),
        ("retries", "1"),
        ("message.send.max.retries", "1"),
        ("queuing.strategy", "lifo"),
        ("partitioner", "random"),
        ("transactional.id", "a"),
        ("message.timeout.ms", "0"),
        ("delivery.timeout.ms", "0"),
        ("queue.buffering.max.messages", "10"),
        ("statistics.interval.ms", "0"),
        ("test.mock.num.brokers", "1"),
    ] {
        for prefix in ["", "topic.", "topic.topic."] {
            let result = builder().property(format!("{prefix}{name}"), value).build();
            let error = result.unwrap_err().to_string();
            assert!(error.contains(&format!("{prefix}{name}`")), "{error}");
        }
    }

    for name in ["max.in.flight", "max.in.flight.requests.per.connection"] {
        let error = builder().property(name, "6").build().unwrap_err();
        assert!(error.to_string().contains("max.in.flight"), "{error}");
    }
}

#[test]
fn properties_replace_defaults_under_every_name() {
    let builder = builder()
        .property("acks", "-1")
        .property("enable.idempotence", "true")
        .property("topic.partitioner", "fnv1a")
        .property("queue.buffering.max.ms", "7")
        .property("topic.metadata.propagation.max.ms", "9");

    let properties = builder.config.load().unwrap();
    assert_eq!(properties["acks"], "all");
    assert_eq!(properties["partitioner"], "fnv1a");
    assert_eq!(properties["linger.ms"], "7");
    assert_eq!(properties["topic.metadata.propagation.max.ms"], "9");
    builder.build().unwrap();
}

#[test]
fn invalid_settings_fail_without_leaking_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let junk = dir.path().join("junk");
    fs::write(&junk, "hunter2\n").unwrap();

    let property = |name: &str| builder().property(name, "hunter2");
    let plain = SaslMechanism::Plain;

    for (builder, name) in [
        (Kafka::builder([""; 0]), "brokers"),
        (Kafka::builder(["me:hunter2@a:9092"]), "brokers"),
        (Kafka::builder(["kafka://a:9092"]), "brokers"),
        (builder().timeout(Duration::ZERO), "timeout"),
        (builder().batch_size(0), "batch_size"),
        (
            builder().header("Toa-Row", Template::literal("")),
            "headers",
        ),
        (property("sasl.password"), "properties.sasl.password"),
        (property("sasl.jaas.config"), "properties.sasl.jaas.config"),
        (property("debug"), "properties.debug"),
        (property("a=hunter2"), "properties"),
        (builder().sasl(plain, "me", "hunter2\0"), "properties"),
        (builder().sasl_file(plain, "me", "hunter2"), "password_file"),
        (builder().ca(&junk), "ca"),
        (builder().client_cert(&junk, &junk), "cert"),
    ] {
        let text = format!("{builder:?} {}", builder.clone().build().unwrap_err());
        assert!(text.contains(&format!("`{name}` (kafka sink)")), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
    }
}
