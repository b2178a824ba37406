//! Webhooks over TLS with a private CA and client certificates.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use test_support::{CertAuthority, Reply, WebhookServer, store_test};
use tokio::{
    io::{copy, split},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::{PATH, delivered, one_attempt, open, sorted_numbers, webhook};
use crate::{
    common::{Library, LogCapture},
    sinks::{emit, retry_forever, wait_log},
};

/// Starts a TLS-terminating proxy for `hook` and returns its URL. Like many servers, it closes
/// connections without `close_notify`.
async fn tls_proxy(
    hook: &WebhookServer,
    issuer: &CertAuthority,
    client_ca: Option<&CertAuthority>,
) -> String {
    let identity = issuer.issue("hook", &["localhost"]);
    let certificates = CertificateDer::pem_file_iter(&identity.cert).unwrap();
    let key = PrivateKeyDer::from_pem_file(&identity.key).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(ca.ca_path()).unwrap())
            .unwrap();
        let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        builder.build().unwrap()
    });
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates.map(Result::unwrap).collect(), key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let upstream = hook.url("").replace("http://", "");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (acceptor, upstream) = (acceptor.clone(), upstream.clone());
            tokio::spawn(async move {
                let (mut client_rx, mut client_tx) = split(acceptor.accept(stream).await.ok()?);
                let (mut server_rx, mut server_tx) =
                    TcpStream::connect(upstream).await.ok()?.into_split();
                tokio::select! {
                    result = copy(&mut client_rx, &mut server_tx) => result.ok(),
                    result = copy(&mut server_rx, &mut client_tx) => result.ok(),
                }
            });
        }
    });
    format!("https://localhost:{port}{PATH}")
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn only_configured_ca_is_trusted() {
    let log = LogCapture::start();
    let fixture = Library::new().await;
    let (issuer, other) = (CertAuthority::new(), CertAuthority::new());
    let url = tls_proxy(&fixture.hook, &issuer, None).await;
    let sink = webhook(url).ca(other.ca_path());
    let outbox = open(&fixture, sink, retry_forever()).await;
    emit(&outbox, 0..3).await;
    let line = wait_log(&log, &fixture.name, "UnknownIssuer").await;
    assert!(line.contains("`ca`"), "{line}");
    fixture.wait_unpublished(3).await;
    assert_eq!(fixture.hook.connections(), 0);
    // Replace the CA file while the sink is running.
    fs::copy(issuer.ca_path(), other.ca_path()).unwrap();
    fixture.wait_published().await;
    outbox.shutdown().await;
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn expired_client_certificate_costs_no_attempts_until_renewed() {
    let log = LogCapture::start();
    let (fixture, issuer) = (Library::new().await, CertAuthority::new());
    let url = tls_proxy(&fixture.hook, &issuer, Some(&issuer)).await;
    let client = issuer.issue_expired("client", &["client"]);
    let sink = webhook(url)
        .ca(issuer.ca_path())
        .client_cert(client.cert, client.key);
    let outbox = open(&fixture, sink, one_attempt()).await;
    emit(&outbox, 0..3).await;
    let line = wait_log(&log, &fixture.name, "CertificateExpired").await;
    assert!(line.contains("`cert`"), "{line}");
    assert_eq!(fixture.hook.connections(), 0);
    issuer.issue("client", &["client"]);
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(delivered(&fixture), [0, 1, 2]);
}

/// nginx completes the handshake with an expired certificate, and then responds with 400.
#[store_test(mongodb, sqlite, workers = 2)]
async fn bad_request_is_repeated_with_a_renewed_certificate() {
    let (fixture, issuer) = (Library::new().await, CertAuthority::new());
    let url = tls_proxy(&fixture.hook, &issuer, Some(&issuer)).await;
    let client = issuer.issue("client", &["client"]);
    let sink = webhook(url)
        .ca(issuer.ca_path())
        .client_cert(client.cert, client.key);
    let outbox = open(&fixture, sink, one_attempt()).await;

    issuer.issue("client", &["client"]);
    let is_first = AtomicBool::new(true);
    fixture.hook.respond_with(move |_| {
        Reply::body(
            if is_first.swap(false, Relaxed) {
                400
            } else {
                204
            },
            "",
        )
    });
    emit(&outbox, 0..1).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert_eq!(delivered(&fixture), [0]);
}

#[store_test(mongodb, sqlite, workers = 2)]
async fn response_without_length_ends_at_close() {
    let (fixture, issuer) = (Library::new().await, CertAuthority::new());
    fixture.hook.respond_with(|_| Reply::NoLength(200));
    let url = tls_proxy(&fixture.hook, &issuer, None).await;
    let sink = webhook(url).ca(issuer.ca_path());
    let outbox = open(&fixture, sink, retry_forever()).await;
    emit(&outbox, 0..3).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    let ids = sorted_numbers(&fixture.hook.requests());
    assert_eq!(ids, [0, 1, 2], "expected each message exactly once");
}
