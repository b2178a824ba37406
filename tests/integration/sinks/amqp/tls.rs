//! Mutual TLS to the broker and MongoDB, and the errors reported for invalid certificates.

use std::{fs, path::Path};

use bson::doc;
use serde::{Deserialize, Serialize};
use test_support::{
    CertAuthority, Exclusive, Fixture, Identity, Rabbit, ReplicaSet, TIMEOUT, exclusive, store_test,
};
use toa_outbox::Settings;

use super::{assert_aborted_publish_is_discarded, commit, on_broker};
use crate::{
    common::{Library, LogCapture},
    sinks::wait_log,
};

/// A broker that requires client certificates, with its CA and a valid client identity.
#[derive(Serialize, Deserialize)]
struct TlsBroker {
    authority: CertAuthority,
    rabbit: Rabbit,
    client: Identity,
}

/// The broker's certificate is valid for `localhost`, but not for `127.0.0.1`.
const HOST: &str = "localhost";

impl TlsBroker {
    async fn start() -> Self {
        let authority = CertAuthority::new();
        let server = authority.issue("broker", &[HOST]);
        Self {
            rabbit: Rabbit::start_tls(&authority.ca_path(), &server).await,
            client: authority.issue("client", &[]),
            authority,
        }
    }

    /// Returns `settings` with a valid TLS configuration for this broker.
    fn settings(&self, settings: &Settings) -> Settings {
        let port = self.rabbit.tls_port();
        let mut settings = settings.clone();
        settings.amqp = vec![format!("amqps://guest:guest@{HOST}:{port}/%2f")];
        settings.amqp_ca = Some(self.authority.ca_path());
        settings.amqp_cert = Some(self.client.cert.clone());
        settings.amqp_key = Some(self.client.key.clone());
        settings
    }

    /// Makes the broker reload its certificate files now, instead of minutes later.
    async fn reload_certs(&self) {
        let result = self.rabbit.ctl(&["eval", "ssl:clear_pem_cache()."]).await;
        result.unwrap();
    }
}

/// Locks the shared TLS broker. Access is exclusive because some tests replace its certificate.
async fn tls_broker() -> Exclusive<TlsBroker> {
    exclusive("tls-rabbitmq", TlsBroker::start()).await
}

#[store_test(mongodb, nightly, workers = 2)]
async fn delivers_over_mutual_tls() {
    let broker = tls_broker().await;
    let server = broker.authority.issue("mongod", &["127.0.0.1"]);
    let client = &broker.client;
    let mongo = ReplicaSet::start_tls(&broker.authority.ca_path(), &server, client).await;

    let mut fixture = Library::on(&Fixture::on_mongo(&mongo.uri()).await)
        .with_broker_at(&broker.rabbit.uri())
        .await;
    let consumer = fixture.consumer("created").await;
    fixture.settings = broker.settings(&fixture.settings);
    let outbox = fixture.open().await;
    commit(&outbox, 100, |_| doc! {}).await;
    consumer.wait_for(100, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(consumer.duplicates().len(), 0);
}

/// Opens an outbox with broken TLS and expects repeated connect errors that mention `cause`. After
/// `repair`, the row must be delivered without a restart.
async fn assert_recovers(
    broker: &TlsBroker,
    configure: impl FnOnce(Settings) -> Settings,
    cause: &str,
    repair: impl AsyncFnOnce(),
) {
    let mut fixture = on_broker(&broker.rabbit.uri()).await;
    let consumer = fixture.consumer("created").await;
    fixture.settings = configure(broker.settings(&fixture.settings));
    let log = LogCapture::start();
    let port = broker.rabbit.tls_port().to_string();
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    // The log is throttled: an error is logged on its first and tenth occurrence.
    let line = wait_log(&log, &port, "count=10").await;
    assert!(
        line.contains("cannot connect") && line.contains(cause),
        "{line}"
    );
    assert_eq!(consumer.count(), 0);
    repair().await;
    consumer.wait_for(1, TIMEOUT).await;
    outbox.shutdown().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn untrusted_broker_certificate_is_rejected() {
    let broker = tls_broker().await;
    let untrusted_ca = CertAuthority::new();
    let (trusted, untrusted) = (broker.authority.ca_path(), untrusted_ca.ca_path());
    let configure = |mut settings: Settings| {
        settings.amqp_ca = Some(untrusted.clone());
        settings
    };
    // Replace the CA file in place, as a certificate rotation does.
    let repair = async || {
        fs::copy(&trusted, &untrusted).unwrap();
    };
    assert_recovers(&broker, configure, "UnknownIssuer", repair).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn missing_client_certificate_is_reported() {
    let broker = tls_broker().await;
    let mut fixture = on_broker(&broker.rabbit.uri()).await;
    fixture.settings = broker.settings(&fixture.settings);
    fixture.settings.amqp_cert = None;
    fixture.settings.amqp_key = None;
    let log = LogCapture::start();
    let outbox = fixture.open().await;
    let port = broker.rabbit.tls_port().to_string();
    // Other tests' lines may contain the port's digits, and a reset may overtake the TLS alert.
    wait_log(&log, &port, "certificate and key").await;
    outbox.shutdown().await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn untrusted_client_certificate_is_reported_until_replaced() {
    let broker = tls_broker().await;
    let untrusted_ca = CertAuthority::new();
    let untrusted = untrusted_ca.issue("untrusted", &[]);
    let configure = |mut settings: Settings| {
        settings.amqp_cert = Some(untrusted.cert.clone());
        settings.amqp_key = Some(untrusted.key.clone());
        settings
    };
    let repair = async || {
        fs::copy(&broker.client.cert, &untrusted.cert).unwrap();
        fs::copy(&broker.client.key, &untrusted.key).unwrap();
    };
    assert_recovers(&broker, configure, "certificate and key", repair).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn hostname_mismatch_is_rejected() {
    let broker = tls_broker().await;
    let issue_cert = |hosts: &[&str]| drop(broker.authority.issue("broker", hosts));
    issue_cert(&["other.example"]);
    broker.reload_certs().await;
    let repair = async || {
        issue_cert(&[HOST]);
        broker.reload_certs().await;
    };
    assert_recovers(&broker, |settings| settings, "not valid for name", repair).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn expired_certificate_is_rejected() {
    let broker = tls_broker().await;
    broker.authority.issue_expired("broker", &[HOST]);
    broker.reload_certs().await;
    let repair = async || {
        broker.authority.issue("broker", &[HOST]);
        broker.reload_certs().await;
    };
    assert_recovers(&broker, |settings| settings, "has expired", repair).await;
}

/// Publishes that a shutdown aborted must not be sent when the broker resumes, also over TLS.
#[store_test(mongodb, nightly, workers = 2)]
async fn aborted_publishes_are_not_sent_later() {
    let broker = tls_broker().await;
    let mut fixture = on_broker(&broker.rabbit.uri()).await;
    fixture.settings = broker.settings(&fixture.settings);
    assert_aborted_publish_is_discarded(fixture, &broker.rabbit).await;
}

#[store_test(mongodb, sql)]
async fn unreadable_ca_file_is_a_startup_error() {
    let mut fixture = on_broker("amqps://guest:hunter2@localhost").await;
    fixture.settings.amqp_ca = Some(Path::new("/no/such/ca.pem").into());
    let error = fixture.builder().open().await.err().unwrap().to_string();
    assert!(
        error.contains("`amqp_ca`") && error.contains("/no/such/ca.pem"),
        "{error}"
    );
    assert!(!error.contains("hunter2"), "{error}");
}
