//! Broker connections that fail, are blocked or stop responding.

use std::{
    net::TcpListener,
    time::{Duration, Instant},
};

use bson::doc;
use futures::future::join_all;
use test_support::{BrokerAdmin, Proxy, TestConsumer, eventually, memory, run_isolated, servers};
use toa_outbox::{Amqp, Outbox, Settings, Sink};

use crate::{
    library::{
        fixture::{DAY, Fixture, TIMEOUT, shut_down},
        load::{commit, exclusive_broker, p50, padded, proxy_uri},
    },
    log::LogCapture,
};

fn closed_port() -> u16 {
    TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}

/// Passes each connection to `handler` until the process exits. Returns the listening port.
fn listen(handler: impl Fn(std::net::TcpStream) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().flatten().for_each(handler));
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_failure_logs_broker_and_cause() {
    let rabbit_port = servers().await.rabbit.port();
    let silent = {
        let streams = std::sync::Mutex::new(Vec::new());
        listen(move |stream| streams.lock().unwrap().push(stream))
    };
    // Replies like a TLS server to a plaintext client: a fatal `unexpected_message` alert.
    let tls = listen(|mut stream| {
        use std::io::{Read, Write};
        let _ = stream.read(&mut [0; 64]);
        let _ = stream.write_all(&[21, 3, 3, 0, 2, 2, 10]);
    });
    let closing = listen(drop);
    let cases = [
        (
            format!("127.0.0.1:{}/%2f", closed_port()),
            "amqp",
            "refused",
        ),
        (
            format!("127.0.0.1:{silent}/%2f"),
            "amqp",
            "timed out after 10s",
        ),
        (
            format!("127.0.0.1:{silent}/%2f"),
            "amqps",
            "timed out after 10s",
        ),
        (
            format!("127.0.0.1:{closing}/%2f"),
            "amqp",
            "connection aborted",
        ),
        (
            format!("127.0.0.1:{tls}/%2f"),
            "amqp",
            "does not speak AMQP",
        ),
        (
            format!("127.0.0.1:{rabbit_port}/%2f"),
            "amqps",
            "does not speak AMQP",
        ),
        (
            format!("127.0.0.1:{rabbit_port}/no_such_vhost"),
            "amqp",
            "vhost no_such_vhost not found",
        ),
        (
            format!("127.0.0.1:{rabbit_port}/%2f"),
            "amqp",
            "ACCESS_REFUSED",
        ),
        ("no-such-host.invalid:5672/%2f".into(), "amqp", "lookup"),
    ];
    join_all(cases.map(|(address, scheme, cause)| assert_connect_error(address, scheme, cause)))
        .await;
}

async fn assert_connect_error(address: String, scheme: &str, cause: &str) {
    let mut fixture = Fixture::shared().await;
    // Use a wrong password, except in the vhost case, which must pass authentication.
    let password = if address.ends_with("vhost") {
        "guest"
    } else {
        "s3cr3t-w0rd"
    };
    fixture.settings.amqp = vec![format!("{scheme}://guest:{password}@{address}")];
    // Nothing is in flight, so the shutdown must not wait for its timeout.
    fixture.settings.shutdown_timeout = DAY;
    let log = LogCapture::start();
    let outbox = fixture.open().await;
    commit(&outbox, 3, |_| doc! {}).await;
    let key = format!("{scheme}://{}", address.replace("%2f", "/"));
    let lines = || log.crate_lines(&key);
    eventually(TIMEOUT, &key, async || {
        lines()
            .iter()
            .any(|line| line.contains("cannot connect") && line.contains(cause))
    })
    .await;
    println!("{}", lines()[0]);
    let report = shut_down(&outbox).await;
    assert_eq!((report.in_flight, report.unwritten), (0, 0));
    assert_eq!(fixture.count(doc! { "published": false }).await, 3);
    let leaks = log.all_lines("s3cr3t-w0rd");
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn blocked_broker_does_not_block_writes() {
    if !run_isolated() {
        return;
    }
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.amqp = vec![rabbit.uri()];
    fixture.settings.shutdown_timeout = Duration::from_secs(3);
    // Must not elapse before the broker reports that it is blocking.
    fixture.settings.confirm_timeout = Duration::from_secs(5);
    fixture.settings.max_in_flight = 200;
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.drained().await;

    let log = LogCapture::start();
    let port = rabbit.port().to_string();
    rabbit.block().await;
    commit(&outbox, 100, |_| padded(1000)).await;
    eventually(TIMEOUT, "the blocked connection is logged", async || {
        log.crate_lines(&port)
            .iter()
            .any(|line| line.contains("broker blocked the connection"))
    })
    .await;
    let past_timeout =
        tokio::time::sleep(fixture.settings.confirm_timeout + Duration::from_secs(1));
    let before = memory(std::process::id());
    let latencies = commit(&outbox, 2500, |_| padded(20_000)).await;
    let growth = memory(std::process::id()).saturating_sub(before) / 1024;
    println!("p50 {:?}, memory grew by {growth} MiB", p50(latencies));
    past_timeout.await;
    // Confirms do not time out on a blocked connection. At most 200 rows (4 MB) are in flight.
    assert!(
        !log.crate_lines(&port)
            .iter()
            .any(|line| line.contains("confirm timed out"))
    );
    assert!(growth < 30, "memory grew by {growth} MiB");
    rabbit.unblock().await;
    fixture.drained().await;

    rabbit.block().await;
    commit(&outbox, 1000, |_| padded(1000)).await;
    // The broker stays blocked, so only the shutdown timeout can end the drain.
    let report = shut_down(&outbox).await;
    assert!(report.in_flight > 0, "{report:?}");
    rabbit.unblock().await;
    let outstanding = fixture.count(doc! { "published": false }).await;
    assert!(outstanding > 0);
    let outbox = fixture.open().await;
    fixture.drained().await;
    outbox.shutdown().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!(consumer.distinct(), 10 + 100 + 2500 + 1000);
}

/// The broker stops reading, so most of a message is still in the send buffer when the shutdown
/// aborts it. It must be discarded, not sent once the broker resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn aborted_publishes_are_not_sent_later() {
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    // The writer must still be allowed to send the row after a slow commit.
    fixture.settings.interval = Duration::from_secs(3);
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! {}).await;
    fixture.drained().await;
    rabbit.pause();
    // Larger than the broker's receive buffer, whose content cannot be recalled.
    commit(&outbox, 1, |_| padded(1_000_000)).await;
    assert_eq!(outbox.shutdown().await.in_flight, 1);
    rabbit.resume();
    let outbox = fixture.open().await;
    fixture.drained().await;
    outbox.shutdown().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!(consumer.distinct(), 2);
    assert_eq!(consumer.duplicates().len(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_connection_is_detected() {
    let mut fixture = Fixture::shared().await;
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let direct_uri = fixture.settings.amqp[0].clone();
    let consumer = TestConsumer::bind(&direct_uri, &fixture.exchange("created")).await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    // Only the missed AMQP heartbeats can end the connection, after 20 s.
    fixture.settings.confirm_timeout = DAY;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.drained().await;
    let log = LogCapture::start();
    proxy.blackhole();
    let started = Instant::now();
    commit(&outbox, 10, |_| doc! {}).await;
    let port = proxy.port().to_string();
    eventually(TIMEOUT * 2, "the lost connection is logged", async || {
        log.crate_lines(&port)
            .iter()
            .any(|line| line.contains("lost the connection"))
    })
    .await;
    println!(
        "detected after {:?}: {}",
        started.elapsed(),
        log.crate_lines(&port)[0]
    );
    proxy.restore();
    consumer.wait_for(20, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
}

/// A channel hangs in the broker while the connection stays up, so confirms never arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn hung_channel_times_out() {
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    let mut other = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    fixture.settings.confirm_timeout = Duration::from_secs(2);
    other.settings.amqp = vec![rabbit.uri()];
    let (consumer, other_consumer) = (
        fixture.consume("created").await,
        other.consume("created").await,
    );
    let sink = Amqp::start(&fixture.settings).unwrap();
    let open = async |fixture: &Fixture| {
        let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
        let outbox = Outbox::builder(&fixture.database, component, settings)
            .amqp(&sink)
            .open();
        outbox.await.unwrap()
    };
    let (outbox, other_outbox) = (open(&fixture).await, open(&other).await);
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.drained().await;

    let log = LogCapture::start();
    let suspend = "[sys:suspend(Channel) || Channel <- rabbit_channel:list_local()], ok.";
    rabbit.ctl(&["eval", suspend]).await.unwrap();
    // The test consumers' channels hang too. They catch up after the channels are resumed.
    tokio::join!(
        commit(&outbox, 50, |_| doc! {}),
        commit(&other_outbox, 50, |_| doc! {})
    );
    fixture.drained().await;
    other.drained().await;
    let port = rabbit.port().to_string();
    assert!(
        log.crate_lines(&port)
            .iter()
            .any(|line| line.contains("confirm timed out"))
    );
    assert!(
        !log.crate_lines(&port)
            .iter()
            .any(|line| line.contains("lost the connection"))
    );
    let resume = "[sys:resume(Channel) || Channel <- rabbit_channel:list_local()], ok.";
    rabbit.ctl(&["eval", resume]).await.unwrap();
    consumer.wait_for(60, TIMEOUT).await;
    other_consumer.wait_for(50, TIMEOUT).await;
    tokio::join!(outbox.shutdown(), other_outbox.shutdown());
}

/// At trace level, lapin logs the raw bytes of every frame it sends and receives.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_log_leaks_no_secrets() {
    if !run_isolated() {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let file = log.reopen().unwrap();
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(std::sync::Mutex::new(file))
        .init();
    // No queue is bound, so the broker returns every message, and incoming frames contain it too.
    let fixture = Fixture::shared().await;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! { "material": "porcelain" }).await;
    fixture.drained().await;
    outbox.shutdown().await;
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(
        log.contains("has no queue"),
        "the log should have been captured"
    );
    // The password equals the user name, which may be logged as text, so look for its raw bytes.
    let bytes = |secret: &str| {
        let bytes: Vec<String> = secret.bytes().map(|byte| byte.to_string()).collect();
        bytes.join(", ")
    };
    for secret in [&bytes("guest"), &bytes("porcelain"), "porcelain"] {
        let is_leak = |line: &&str| line.contains("lapin") && line.contains(secret);
        let leaks: Vec<&str> = log.lines().filter(is_leak).collect();
        assert!(leaks.is_empty(), "{secret}: {} lines", leaks.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_frame_size_is_reported() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp[0] += "?frame_max=1000";
    let log = LogCapture::start();
    let sink = Amqp::start(&fixture.settings).unwrap();
    eventually(
        TIMEOUT,
        "the connect error mentions frame_max",
        async || {
            let lines = log.crate_lines("cannot connect");
            lines.iter().any(|line| line.contains("frame_max"))
        },
    )
    .await;
    assert!(!sink.is_connected());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_wait_at_the_channel_limit() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    // Keep the last message outstanding until a queue is bound again.
    fixture.settings.mandatory = Some(true);
    let consumer = fixture.consume("created").await;
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    fixture.settings.amqp[0] += "?channel_max=2";
    fixture.seed(1000, |_, _| {}).await;
    let outbox = fixture.open().await;
    fixture.drained().await;
    consumer.wait_for(1000, TIMEOUT).await;
    assert!(consumer.duplicates().is_empty());

    // Each channel that the broker closes uses up an id, until the sink reconnects.
    let log = LogCapture::start();
    admin.delete_exchange(&fixture.exchange("created")).await;
    fixture.seed(1, |_, _| {}).await;
    eventually(TIMEOUT, "the channel ids run out", async || {
        !log.crate_lines("cannot open a channel").is_empty()
    })
    .await;
    let consumer = fixture.consume("created").await;
    consumer.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uri_file_is_read_on_reload_and_reconnect() {
    let port = servers().await.rabbit.port();
    let (first, second) = (Proxy::start(port).await, Proxy::start(port).await);
    let file = tempfile::NamedTempFile::new().unwrap();
    let write = |uri: &str| std::fs::write(file.path(), uri).unwrap();
    write(&proxy_uri(&first));
    let settings = Settings {
        amqp_file: Some(file.path().into()),
        ..Settings::default()
    };
    let log = LogCapture::start();
    let wait_for = async |proxy: &Proxy, text: &str, count: usize| {
        eventually(TIMEOUT, text, async || {
            let lines = log.crate_lines(&format!(":{}/", proxy.port()));
            lines.iter().filter(|line| line.contains(text)).count() == count
        })
        .await;
    };
    let sink = Amqp::start(&settings).unwrap();
    sink.connected().await;

    write("invalid");
    sink.reload();
    eventually(TIMEOUT, "the invalid file is logged", async || {
        !log.crate_lines("cannot reload").is_empty()
    })
    .await;
    assert!(sink.is_connected());

    write(&proxy_uri(&second));
    sink.reload();
    wait_for(&second, "connected to the broker", 1).await;
    // Nothing has changed, so this does not reconnect.
    sink.reload();
    tokio::time::sleep(Duration::from_millis(200)).await;

    // Change the file only after the disconnect, so that a delayed reload cannot see the change.
    tokio::task::block_in_place(|| second.disconnect());
    wait_for(&second, "lost the connection", 1).await;
    write(&proxy_uri(&first));
    wait_for(&first, "connected to the broker", 2).await;
    wait_for(&second, "reconnecting", 0).await;
}
