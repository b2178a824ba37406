//! Webhooks over TLS with a private CA.

use std::{fs, sync::Arc};

use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    io::{copy, split},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use crate::{
    PATH, TIMEOUT,
    conformance::entities,
    log::LogCapture,
    mongodb, retry_forever,
    support::{CertAuthority, Identity, Reply, SinkFixture, WebhookServer, eventually},
    webhook,
};

/// Starts a TLS-terminating proxy for `hook` and returns its port. Like many servers, it closes
/// connections without `close_notify`.
async fn tls_proxy(hook: &WebhookServer, identity: &Identity) -> u16 {
    let certificates = CertificateDer::pem_file_iter(&identity.cert).unwrap();
    let key = PrivateKeyDer::from_pem_file(&identity.key).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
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
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_configured_ca_is_trusted() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    let (issuer, other) = (CertAuthority::new(), CertAuthority::new());
    let port = tls_proxy(&hook, &issuer.issue("hook", &["localhost"])).await;
    let url = format!("https://localhost:{port}{PATH}");
    let (log, name) = (LogCapture::start(), fixture.unique_sink().await);
    let sink = webhook(url).ca(other.ca_path()).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with(&name, [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..3).await;
    let first_log = async || log.crate_lines(&name).into_iter().next();
    let line = eventually(TIMEOUT, "the TLS error is logged", first_log).await;
    assert!(
        line.contains("UnknownIssuer") && line.contains("`ca`"),
        "{line}"
    );
    fixture
        .wait_outstanding("all rows are outstanding", |backlog| backlog == 3)
        .await;
    assert_eq!(hook.connections(), 0);
    // Replace the CA file while the sink is running.
    fs::copy(issuer.ca_path(), other.ca_path()).unwrap();
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    assert_eq!(hook.connections(), 1);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_without_length_ends_at_close() {
    let (mut fixture, hook) = (
        SinkFixture::new(&mongodb().await).await,
        WebhookServer::start().await,
    );
    fixture.settings.sink_timeout = TIMEOUT;
    hook.respond_with(|_| Reply::NoLength(200));
    let issuer = CertAuthority::new();
    let port = tls_proxy(&hook, &issuer.issue("hook", &["localhost"])).await;
    let url = format!("https://localhost:{port}{PATH}");
    let sink = webhook(url).ca(issuer.ca_path()).build().unwrap();
    let builder =
        fixture
            .builder()
            .sink_with("hook", [fixture.label_pattern()], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, 0..3).await;
    fixture
        .wait_outstanding("the backlog drains", |backlog| backlog == 0)
        .await;
    outbox.shutdown().await;
    let mut ids: Vec<usize> = hook.requests().iter().flat_map(entities).collect();
    ids.sort_unstable();
    assert_eq!(ids, [0, 1, 2], "expected each message exactly once");
}
