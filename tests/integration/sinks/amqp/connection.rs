//! Broker connections that fail, are blocked or stop responding.

use std::{net::TcpListener, time::Duration};

use bson::doc;
use futures::future::join_all;
use test_support::{
    BrokerAdmin, Fixture, Proxy, TIMEOUT, TestConsumer, eventually, exclusive_rabbit,
    features::{sinks::wait_output, timeouts::DAY},
    memory, run_isolated, shared_rabbit, store_test,
};
use toa_outbox::{Amqp, Settings, Sink};

use super::{
    assert_aborted_publish_is_discarded, commit, insert, on_broker, on_shared_broker, open_with,
    padded, proxy_uri,
};
use crate::{
    common::LogCapture,
    sinks::{count_logs, wait_log},
};

fn closed_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// Passes each connection to `handler` until the process exits. Returns the listening port.
fn listen(handler: impl Fn(std::net::TcpStream) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().flatten().for_each(handler));
    port
}

#[store_test(mongodb, workers = 2)]
async fn connect_failure_logs_broker_and_cause() {
    let rabbit_port = shared_rabbit().await.port();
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
    let local = |port: u16| format!("127.0.0.1:{port}/%2f");
    let no_vhost = format!("127.0.0.1:{rabbit_port}/no_such_vhost");
    let cases = [
        (local(closed_port()), "amqp", "refused"),
        (local(silent), "amqp", "timed out after 10s"),
        (local(silent), "amqps", "timed out after 10s"),
        (local(closing), "amqp", "connection aborted"),
        (local(tls), "amqp", "does not speak AMQP"),
        (local(rabbit_port), "amqps", "does not speak AMQP"),
        (no_vhost, "amqp", "vhost no_such_vhost not found"),
        (local(rabbit_port), "amqp", "ACCESS_REFUSED"),
        ("no-such-host.invalid:5672/%2f".into(), "amqp", "lookup"),
    ];
    join_all(cases.map(|(address, scheme, cause)| assert_connect_error(address, scheme, cause)))
        .await;
}

async fn assert_connect_error(address: String, scheme: &str, cause: &str) {
    // Use a wrong password, except in the vhost case, which must pass authentication.
    let password = if address.ends_with("vhost") {
        "guest"
    } else {
        "s3cr3t-w0rd"
    };
    let mut fixture = on_broker(&format!("{scheme}://guest:{password}@{address}")).await;
    // Nothing is in flight, so the shutdown must not wait for its timeout.
    fixture.settings.shutdown_timeout = DAY;
    let log = LogCapture::start();
    let outbox = fixture.open().await;
    commit(&outbox, 3, |_| doc! {}).await;
    let key = format!("{scheme}://{}", address.replace("/%2f", ""));
    let lines = || log.crate_lines(&key);
    eventually(TIMEOUT, &key, async || {
        lines()
            .iter()
            .any(|line| line.contains("cannot connect") && line.contains(cause))
    })
    .await;
    println!("{}", lines()[0]);
    let report = outbox.shutdown().await;
    assert_eq!((report.in_flight, report.unwritten), (0, 0));
    assert_eq!(fixture.unpublished().await, 3);
    let leaks = log.all_lines("s3cr3t-w0rd");
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[store_test(mongodb, nightly, workers = 2)]
async fn blocked_broker_does_not_block_writes() {
    if !run_isolated() {
        return;
    }
    let rabbit = exclusive_rabbit().await;
    let mut fixture = on_broker(&rabbit.uri()).await.with_long_lease();
    fixture.settings.shutdown_timeout = Duration::from_secs(3);
    // Must not elapse before the broker reports that it is blocking.
    fixture.settings.confirm_timeout = Duration::from_secs(5);
    fixture.settings.max_in_flight = Some(200);
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.wait_published().await;

    let log = LogCapture::start();
    let port = rabbit.port().to_string();
    rabbit.block().await;
    commit(&outbox, 100, |_| padded(1000)).await;
    wait_log(&log, &port, "broker blocked the connection").await;
    let past_timeout =
        tokio::time::sleep(fixture.settings.confirm_timeout + Duration::from_secs(1));
    let before = memory(std::process::id());
    commit(&outbox, 2500, |_| padded(20_000)).await;
    let growth = memory(std::process::id()).saturating_sub(before) / 1024;
    past_timeout.await;
    // Confirms do not time out on a blocked connection. At most 200 rows (4 MB) are in flight.
    assert_eq!(count_logs(&log, &port, "confirm timed out"), 0);
    assert!(growth < 30, "memory grew by {growth} MiB");
    rabbit.unblock().await;
    fixture.wait_published().await;

    rabbit.block().await;
    commit(&outbox, 1000, |_| padded(1000)).await;
    // The broker stays blocked, so only the shutdown timeout can end the drain.
    let report = outbox.shutdown().await;
    assert!(report.in_flight > 0, "{report:?}");
    rabbit.unblock().await;
    let outstanding = fixture.unpublished().await;
    assert!(outstanding > 0);
    let outbox = fixture.open().await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!(consumer.distinct(), 10 + 100 + 2500 + 1000);
}

/// RabbitMQ announces an alarm only to a connection that has published.
#[store_test(mongodb, nightly, workers = 2)]
async fn check_shows_the_alarm_that_the_relay_has_seen() {
    let rabbit = exclusive_rabbit().await;
    let fixture = Fixture::new().await.with("AMQP", rabbit.uri());
    let _sidecar = fixture.start().ready().await;
    rabbit.block().await;
    fixture.write(1).await;

    let lines: [&[&str]; 2] = [
        &["publishing was not tried"],
        &["blocking publishers", "memory"],
    ];
    wait_output(&fixture, "check", &lines).await;
    rabbit.unblock().await;
}

#[store_test(mongodb)]
async fn nodes_may_be_separated_by_commas_or_semicolons() {
    let fixture = Fixture::new().await.with_broker().await;
    for separator in [",", ";", ", "] {
        let nodes = ["amqp://me:a,b;c@127.0.0.1:1", fixture.amqp()].join(separator);
        let output = fixture.clone().with("AMQP", nodes).run("check").await;
        assert!(output.line("Connection refused").contains("127.0.0.1:1"));
        output.line("accepts connections");
    }
}

#[store_test(mongodb, nightly, workers = 2)]
async fn aborted_publishes_are_not_sent_later() {
    let rabbit = exclusive_rabbit().await;
    assert_aborted_publish_is_discarded(on_broker(&rabbit.uri()).await, &rabbit).await;
}

#[store_test(mongodb, workers = 2)]
async fn half_open_connection_is_detected() {
    let mut fixture = on_shared_broker().await;
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    let consumer = fixture.consumer("created").await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    // Only the missed AMQP heartbeats can end the connection, after 20 s.
    fixture.settings.confirm_timeout = DAY;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.wait_published().await;
    let log = LogCapture::start();
    proxy.blackhole();
    commit(&outbox, 10, |_| doc! {}).await;
    wait_log(&log, &proxy.port().to_string(), "lost the connection").await;
    proxy.restore();
    consumer.wait_for(20, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
}

/// A channel hangs in the broker while the connection stays up, so confirms never arrive.
#[store_test(mongodb, nightly, workers = 2)]
async fn hung_channel_times_out() {
    let rabbit = exclusive_rabbit().await;
    let mut fixture = on_broker(&rabbit.uri()).await.with_long_lease();
    let other = on_broker(&rabbit.uri()).await;
    fixture.settings.confirm_timeout = Duration::from_secs(2);
    let consumer = fixture.consumer("created").await;
    let other_consumer = other.consumer("created").await;
    let sink = Amqp::start(&fixture.settings).unwrap();
    let outbox = open_with(&fixture, &sink).await;
    let other_outbox = open_with(&other, &sink).await;
    commit(&outbox, 10, |_| doc! {}).await;
    fixture.wait_published().await;

    let log = LogCapture::start();
    let suspend = "[sys:suspend(Channel) || Channel <- rabbit_channel:list_local()], ok.";
    rabbit.ctl(&["eval", suspend]).await.unwrap();
    // The test consumers' channels hang too. They catch up after the channels are resumed.
    tokio::join!(
        commit(&outbox, 50, |_| doc! {}),
        commit(&other_outbox, 50, |_| doc! {})
    );
    fixture.wait_published().await;
    other.wait_published().await;
    let port = rabbit.port().to_string();
    assert!(count_logs(&log, &port, "confirm timed out") > 0);
    assert_eq!(count_logs(&log, &port, "lost the connection"), 0);
    let resume = "[sys:resume(Channel) || Channel <- rabbit_channel:list_local()], ok.";
    rabbit.ctl(&["eval", resume]).await.unwrap();
    consumer.wait_for(60, TIMEOUT).await;
    other_consumer.wait_for(50, TIMEOUT).await;
    tokio::join!(outbox.shutdown(), other_outbox.shutdown());
}

#[store_test(mongodb, workers = 2)]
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
    let fixture = on_shared_broker().await;
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! { "material": "porcelain" }).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(log.contains("lapin"), "the log should have been captured");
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

#[store_test(mongodb, workers = 2)]
async fn frame_size_below_the_minimum_is_raised() {
    let mut fixture = on_shared_broker().await;
    let consumer = fixture.consumer("created").await;
    fixture.settings.amqp[0] += "?frame_max=1000";
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| doc! { "text": "x".repeat(20_000) }).await;
    consumer.wait_for(1, TIMEOUT).await;
    outbox.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn batches_wait_at_the_channel_limit() {
    let mut fixture = on_shared_broker().await.with_long_lease();
    // Keep the last message outstanding until a queue is bound again.
    fixture.settings.mandatory = Some(true);
    let consumer = fixture.consumer("created").await;
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    fixture.settings.amqp[0] += "?channel_max=2";
    insert(&fixture, 1000, |_| doc! {}).await;
    let outbox = fixture.open().await;
    consumer.wait_for(1000, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(consumer.duplicates().is_empty());

    // Each attempt makes the broker close a channel, so the ids must be used again.
    let log = LogCapture::start();
    let exchange = fixture.exchange("created");
    admin.delete_exchange(&exchange).await;
    insert(&fixture, 1, |_| doc! {}).await;
    wait_log(&log, &format!("no exchange '{exchange}'"), "count=10").await;
    let consumer = fixture.consumer("created").await;
    consumer.wait_for(1, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn uri_file_is_read_on_reload_and_reconnect() {
    let port = shared_rabbit().await.port();
    let (first, second) = (Proxy::start(port).await, Proxy::start(port).await);
    let file = tempfile::NamedTempFile::new().unwrap();
    let write = |uri: &str| std::fs::write(file.path(), uri).unwrap();
    write(&proxy_uri(&first));
    let mut settings = Settings::default();
    settings.amqp_file = Some(file.path().into());
    let log = LogCapture::start();
    let wait_for = async |proxy: &Proxy, text: &str, count: usize| {
        eventually(TIMEOUT, text, async || {
            count_logs(&log, &format!(":{}", proxy.port()), text) == count
        })
        .await;
    };
    let sink = Amqp::start(&settings).unwrap();
    sink.connected().await;

    write("invalid");
    sink.reload();
    wait_log(&log, "cannot reload", "").await;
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
