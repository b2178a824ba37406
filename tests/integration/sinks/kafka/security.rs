//! TLS, client certificates and SASL.

use std::{fs, path::Path};

use rustix::process::Signal;
use test_support::{
    CertAuthority, CliOutput, Identity,
    features::sinks::wait_status,
    kafka::{Listener, PASSWORD, USER, shared},
    store_test, unique,
};

use super::{events, login, start, topic_of, with_sink};

fn trust(authority: &CertAuthority) -> String {
    format!("ca = {:?}\n", authority.ca_path())
}

fn present(cert: &Path, key: &Path) -> String {
    format!("cert = {cert:?}\nkey = {key:?}\n")
}

#[store_test(mongodb)]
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
        let fixture = with_sink(&kafka.brokers_on(listener), &keys).await;
        kafka.create_topic(&topic_of(&fixture, "placed"), 1).await;
        fixture.insert_all(events("placed", 0..3)).await;
        let sidecar = fixture.start();
        kafka.wait_for(&topic_of(&fixture, "placed"), 3).await;
        assert!(sidecar.stop().await.success(), "{keys}");
    }
}

#[store_test(mongodb, nightly)]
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
        let fixture = with_sink(&kafka.brokers_on(listener), &keys).await;
        let fixture = fixture.with("LOG_LEVEL", "debug");
        let sidecar = fixture.start();
        sidecar.wait_for_log(cause).await;
        wait_status(&fixture, &["not connected to Kafka", cause]).await;
        assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    }
}

/// OpenSSL's variable stands in for the system's certificate store.
#[store_test(mongodb, nightly)]
async fn system_roots_are_trusted() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers_on(Listener::Tls), "tls = true").await;
    let mut command = fixture.command("check");
    command.env("SSL_CERT_FILE", kafka.authority().ca_path());
    let output = CliOutput::of(command).await;
    let line = output.line(&kafka.brokers_on(Listener::Tls)[0]);
    assert!(line.starts_with("ok"), "{output:?}");
}

#[store_test(mongodb, nightly)]
async fn credential_files_are_read_again() {
    let (kafka, dir) = (shared().await, tempfile::tempdir().unwrap());
    let (ca, password) = (dir.path().join("ca"), dir.path().join("password"));
    fs::copy(kafka.authority().ca_path(), &ca).unwrap();
    fs::write(&password, "outdated\n").unwrap();
    let keys = format!(
        "ca = {ca:?}\nsasl_mechanism = 'PLAIN'\nusername = '{USER}'\npassword_file = {password:?}"
    );
    let fixture = with_sink(&kafka.brokers_on(Listener::SaslTls), &keys).await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 1).await;
    let sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..1)).await;

    // A failed login needs no signal.
    sidecar.wait_for_log("uthentication").await;
    fs::write(&password, format!("{PASSWORD}\n")).unwrap();
    kafka.wait_for(&topic, 1).await;

    fs::write(&ca, "junk").unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("using the previous credentials").await;
    fixture.insert_all(events("placed", 1..2)).await;
    kafka.wait_for(&topic, 2).await;

    fs::copy(CertAuthority::new().ca_path(), &ca).unwrap();
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("certificate verify failed").await;
}
