//! TLS, client certificates and SASL.

use std::{fs, path::Path};

use rustix::process::Signal;
use test_support::{
    CertAuthority, Identity,
    kafka::{Listener, PASSWORD, USER, shared},
    unique,
};

use super::{Fixture, events, login};

fn trust(authority: &CertAuthority) -> String {
    format!("ca = {:?}\n", authority.ca_path())
}

fn present(cert: &Path, key: &Path) -> String {
    format!("cert = {cert:?}\nkey = {key:?}\n")
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn every_way_to_connect_delivers() {
    let kafka = shared().await;
    let ca = trust(kafka.authority());
    let Identity { cert, key, .. } = kafka.authority().issue(&unique("c"), &[]);
    for (listener, keys) in [
        (Listener::Tls, ca.clone()),
        (Listener::MutualTls, ca.clone() + &present(&cert, &key)),
        (Listener::Sasl, login("SCRAM-SHA-256", PASSWORD)),
        (Listener::SaslTls, ca.clone() + &login("PLAIN", PASSWORD)),
        (Listener::SaslTls, ca + &login("SCRAM-SHA-512", PASSWORD)),
    ] {
        let fixture = Fixture::new(&kafka.brokers_on(listener), &keys).await;
        kafka.create_topic(&fixture.topic("placed"), 1).await;
        fixture.write(events("placed", 0..3)).await;
        let sidecar = fixture.store.start();
        kafka.wait_for(&fixture.topic("placed"), 3).await;
        assert!(sidecar.stop().await.success(), "{keys}");
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn failed_handshake_is_explained() {
    let (kafka, stranger) = (shared().await, CertAuthority::new());
    let ca = trust(kafka.authority());
    for (listener, keys, cause) in [
        (Listener::Tls, trust(&stranger), "certificate verify failed"),
        (
            Listener::Tls,
            "tls = true".into(),
            "certificate verify failed",
        ),
        (Listener::Tls, String::new(), "may require TLS"),
        (Listener::MutualTls, ca, "certificate"),
        (Listener::Sasl, login("PLAIN", "hunter2"), "uthentication"),
        (
            Listener::Sasl,
            login("SCRAM-SHA-512", "hunter2"),
            "uthentication",
        ),
        (Listener::Sasl, String::new(), "may require a SASL login"),
    ] {
        let keys = keys + "\nproperties.debug = 'security,conf'";
        let mut fixture = Fixture::new(&kafka.brokers_on(listener), &keys).await;
        fixture.store.settings.push(("LOG_LEVEL", "debug".into()));
        let sidecar = fixture.store.start();
        sidecar.wait_for_log(cause).await;
        fixture
            .wait_status(&["not connected to Kafka", cause])
            .await;
        assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    }
}

/// OpenSSL's variable stands in for the system's certificate store.
#[tokio::test]
#[ignore = "needs Kafka"]
async fn system_roots_are_trusted() {
    let kafka = shared().await;
    let fixture = Fixture::new(&kafka.brokers_on(Listener::Tls), "tls = true").await;
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, &fixture.store.config).unwrap();
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.arg("check").env("TOA_OUTBOX_CONFIG", config.path());
    command.env("TOA_OUTBOX_STORE", &fixture.store.settings[0].1);
    command.env("SSL_CERT_FILE", kafka.authority().ca_path());
    let output = test_support::CliOutput::from(command.output().await.unwrap());
    let line = output.line(&kafka.brokers_on(Listener::Tls)[0]);
    assert!(line.starts_with("ok"), "{output:?}");
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn credential_files_are_read_again() {
    let (kafka, dir) = (shared().await, tempfile::tempdir().unwrap());
    let (ca, password) = (dir.path().join("ca"), dir.path().join("password"));
    fs::copy(kafka.authority().ca_path(), &ca).unwrap();
    fs::write(&password, "outdated\n").unwrap();
    let keys = format!(
        "ca = {ca:?}\nsasl_mechanism = 'PLAIN'\nusername = '{USER}'\npassword_file = {password:?}"
    );
    let fixture = Fixture::new(&kafka.brokers_on(Listener::SaslTls), &keys).await;
    let topic = fixture.topic("placed");
    kafka.create_topic(&topic, 1).await;
    let sidecar = fixture.start().await;
    fixture.write(events("placed", 0..1)).await;

    // A failed login needs no signal.
    sidecar.wait_for_log("uthentication").await;
    fs::write(&password, format!("{PASSWORD}\n")).unwrap();
    kafka.wait_for(&topic, 1).await;

    fs::write(&ca, "junk").unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("using the previous credentials").await;
    fixture.write(events("placed", 1..2)).await;
    kafka.wait_for(&topic, 2).await;

    fs::copy(CertAuthority::new().ca_path(), &ca).unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("certificate verify failed").await;
}
