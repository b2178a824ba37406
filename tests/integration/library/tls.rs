//! Mutual TLS to the broker and MongoDB, and the errors reported for invalid certificates.

use std::{fs, path::Path, time::Duration};

use bson::doc;
use test_support::{CertAuthority, Identity, Rabbit, ReplicaSet, TestConsumer, eventually};
use toa_outbox::Settings;
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use crate::{
    library::{
        fixture::{Fixture, TIMEOUT},
        load::{commit, padded},
    },
    log::LogCapture,
};

/// A broker that requires client certificates, with its CA and a valid client identity.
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

    fn uri(&self, host: &str) -> String {
        let port = self.rabbit.tls_port();
        format!("amqps://guest:guest@{host}:{port}/%2f")
    }

    /// Returns `settings` with a valid TLS configuration for this broker.
    fn settings(&self, settings: &Settings) -> Settings {
        Settings {
            amqp: vec![self.uri(HOST)],
            amqp_ca: Some(self.authority.ca_path()),
            amqp_cert: Some(self.client.cert.clone()),
            amqp_key: Some(self.client.key.clone()),
            ..settings.clone()
        }
    }

    /// Makes the broker reload its certificate files now, instead of minutes later.
    async fn reload_certs(&self) {
        let result = self.rabbit.ctl(&["eval", "ssl:clear_pem_cache()."]).await;
        result.unwrap();
    }
}

/// Locks the shared TLS broker. Access is exclusive because some tests replace its certificate.
async fn tls_broker() -> MutexGuard<'static, TlsBroker> {
    static BROKER: OnceCell<Mutex<TlsBroker>> = OnceCell::const_new();
    let start = || async { Mutex::new(TlsBroker::start().await) };
    BROKER.get_or_init(start).await.lock().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn delivers_over_mutual_tls() {
    let broker = tls_broker().await;
    let server = broker.authority.issue("mongod", &["127.0.0.1"]);
    let client = &broker.client;
    let mongo = ReplicaSet::start_tls(&broker.authority.ca_path(), &server, client).await;

    let mut fixture = Fixture::new(&mongo.uri(), &broker.rabbit.uri()).await;
    let consumer = fixture.consume("created").await;
    fixture.settings = broker.settings(&fixture.settings);
    let outbox = fixture.open().await;
    commit(&outbox, 100, |_| doc! {}).await;
    consumer.wait_for(100, TIMEOUT).await;
    fixture.drained().await;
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
    let mut fixture = Fixture::shared().await;
    let plain_uri = broker.rabbit.uri();
    let consumer = TestConsumer::bind(&plain_uri, &fixture.exchange("created")).await;
    fixture.settings = configure(broker.settings(&fixture.settings));
    let log = LogCapture::start();
    let port = format!("{}", broker.rabbit.tls_port());
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    let failures = || {
        let lines = log.crate_lines(&port).into_iter();
        lines
            .filter(|line| line.contains("cannot connect"))
            .collect::<Vec<_>>()
    };
    // The log is throttled: an error is logged on its first and tenth occurrence.
    let line = eventually(TIMEOUT, "the tenth connect error is logged", async || {
        failures()
            .into_iter()
            .find(|line| line.contains("count=10"))
    })
    .await;
    assert!(line.contains(cause), "{line}");
    println!("{line}");
    assert_eq!(consumer.count(), 0);
    repair().await;
    consumer.wait_for(1, TIMEOUT).await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn untrusted_broker_certificate_is_rejected() {
    let broker = tls_broker().await;
    let untrusted_ca = CertAuthority::new();
    let (trusted, untrusted) = (broker.authority.ca_path(), untrusted_ca.ca_path());
    let configure = |settings| Settings {
        amqp_ca: Some(untrusted.clone()),
        ..settings
    };
    // Replace the CA file in place, as a certificate rotation does.
    let repair = async || {
        fs::copy(&trusted, &untrusted).unwrap();
    };
    assert_recovers(&broker, configure, "UnknownIssuer", repair).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn missing_client_certificate_is_reported() {
    let broker = tls_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings = Settings {
        amqp_cert: None,
        amqp_key: None,
        ..broker.settings(&fixture.settings)
    };
    let log = LogCapture::start();
    let outbox = fixture.open().await;
    let port = broker.rabbit.tls_port().to_string();
    // Other tests' lines may contain the port's digits, and a reset may overtake the TLS alert.
    let line = eventually(TIMEOUT, "the certificate error is logged", async || {
        let mut lines = log.crate_lines(&port).into_iter();
        lines.find(|line| line.contains("certificate and key"))
    })
    .await;
    println!("{line}");
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn untrusted_client_certificate_is_reported_until_replaced() {
    let broker = tls_broker().await;
    let untrusted_ca = CertAuthority::new();
    let untrusted = untrusted_ca.issue("untrusted", &[]);
    let configure = |settings| Settings {
        amqp_cert: Some(untrusted.cert.clone()),
        amqp_key: Some(untrusted.key.clone()),
        ..settings
    };
    let repair = async || {
        fs::copy(&broker.client.cert, &untrusted.cert).unwrap();
        fs::copy(&broker.client.key, &untrusted.key).unwrap();
    };
    assert_recovers(&broker, configure, "certificate and key", repair).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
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
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn aborted_publishes_are_not_sent_later() {
    let broker = tls_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings = broker.settings(&fixture.settings);
    // The writer must still be allowed to send the row after a slow commit.
    fixture.settings.interval = Duration::from_secs(3);
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let plain_uri = broker.rabbit.uri();
    let consumer = TestConsumer::queue(&plain_uri, &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    fixture.drained().await;
    broker.rabbit.pause();
    // Larger than the broker's receive buffer, whose content cannot be recalled.
    commit(&outbox, 1, |_| padded(1_000_000)).await;
    assert_eq!(outbox.shutdown().await.in_flight, 1);
    broker.rabbit.resume();
    let outbox = fixture.open().await;
    fixture.drained().await;
    outbox.shutdown().await;
    consumer.drain(&plain_uri).await;
    assert_eq!(consumer.distinct(), 2);
    assert_eq!(consumer.duplicates().len(), 0);
}

#[tokio::test]
async fn unreadable_ca_file_is_a_startup_error() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec!["amqps://guest:hunter2@localhost".into()];
    fixture.settings.amqp_ca = Some(Path::new("/no/such/ca.pem").into());
    let result =
        toa_outbox::Outbox::open(&fixture.database, fixture.component, fixture.settings).await;
    let error = result.err().unwrap().to_string();
    assert!(
        error.contains("`amqp_ca`") && error.contains("/no/such/ca.pem"),
        "{error}"
    );
    assert!(!error.contains("hunter2"), "{error}");
}
