//! Messages that reach no queue, and exchanges that the broker has lost.

use test_support::{BrokerAdmin, EVENT, Fixture, Sidecar, event, store_test};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{wait_depth, with_sink};
use crate::sinks::{
    isolation::{in_sequence, number_rows},
    wait_output, wait_status,
};

const UNROUTABLE: &str = "--state skipped --reason unroutable";

/// Returns a fixture whose configuration ends with the default sink, and that sink's exchange.
async fn with_broker() -> (Fixture, BrokerAdmin, String) {
    let mut fixture = Fixture::new().await.with_broker().await;
    let exchange = fixture.exchange(EVENT);
    fixture.declare("");
    fixture.config += &format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = '{exchange}'\n");
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    (fixture, admin, exchange)
}

/// Returns the sum of the series of a metric.
async fn metric(sidecar: &Sidecar, name: &str) -> f64 {
    let (_, body) = sidecar.get("/metrics").await;
    let series = body.lines().filter(|line| line.starts_with(name));
    series
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap())
        .sum()
}

#[store_test(mongodb, sql)]
async fn messages_of_a_lost_exchange_are_kept_across_a_restart() {
    let (fixture, admin, exchange) = with_broker().await;
    admin.queue(&exchange).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;

    admin.delete_exchange(&exchange).await;
    fixture.write(200).await;
    sidecar.wait_for_log("no exchange").await;
    assert!(sidecar.stop().await.success());
    let sidecar = fixture.start();
    sidecar.wait_for_log("sinks forget").await;

    // A consumer declares the exchange before it binds its queue.
    admin.declare_fanout(&exchange).await;
    sidecar.wait_for_log("returned by the broker").await;
    let queue = admin.queue(&exchange).await;
    wait_depth(&admin, &queue, 200).await;
    fixture.wait_listed("--state delivered", 201).await;
}

#[store_test(mongodb, sql)]
async fn forgotten_consumer_releases_the_messages_of_a_lost_exchange() {
    let (fixture, admin, exchange) = with_broker().await;
    admin.queue(&exchange).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;
    admin.delete_exchange(&exchange).await;
    fixture.write(3).await;
    sidecar.wait_for_log("sinks forget").await;

    let typo = fixture
        .try_run("sinks forget amqp typo")
        .await
        .assert_code(2);
    assert!(typo.stderr.contains(&exchange), "{typo:?}");
    let forget = format!("sinks forget amqp {exchange}");
    fixture.run(&forget).await;
    fixture.wait_listed(UNROUTABLE, 3).await;
}

#[store_test(mongodb, sql)]
async fn messages_are_kept_while_their_queue_is_recreated() {
    let (fixture, admin, exchange) = with_broker().await;
    let fixture = fixture.with_default_timers();
    let queue = admin.queue(&exchange).await;
    let _sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;

    admin.delete_queue(&queue).await;
    fixture.write(100).await;
    let forget = format!("sinks forget amqp {exchange}");
    wait_status(&fixture, &["bind one", &forget, "`discard`", "mandatory"]).await;

    let queue = admin.queue(&exchange).await;
    wait_depth(&admin, &queue, 100).await;
}

#[store_test(mongodb, sql)]
async fn move_to_an_exchange_without_consumer_is_an_issue_across_restarts() {
    let (fixture, admin, old) = with_broker().await;
    let mut fixture = fixture.with_default_timers();
    admin.queue(&old).await;
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());

    let new = fixture.exchange("moved");
    fixture.config = fixture.config.replace(&old, &new);
    let sidecar = fixture.start();
    fixture.write(100).await;
    fixture.wait_listed(UNROUTABLE, 100).await;
    assert!(sidecar.stop().await.success());

    let _sidecar = fixture.start().ready().await;
    let issue = format!("100 messages to {new} were unroutable");
    wait_status(&fixture, &[&issue, "toa-outbox replay"]).await;
    fixture.run(&format!("sinks forget amqp {new}")).await;
    assert_no_issue(&fixture).await;
}

/// Returns the arguments of the command that follows `text` in the output of `status`.
async fn advice(fixture: &Fixture, text: &str) -> String {
    let status = wait_output(fixture, "status", &[&[text]]).await;
    let (_, advice) = status.split_once(text).unwrap();
    let command = advice.split('`').nth(1).unwrap().replace('\'', "");
    command.trim_start_matches("toa-outbox ").to_owned()
}

#[store_test(mongodb, sql)]
async fn advice_for_a_mandatory_sink_discards_only_the_named_row() {
    let (fixture, _admin) = with_sink("mandatory = true").await;
    let _sidecar = fixture.start();
    let ids = fixture.write(3).await;
    fixture.wait_listed("--state retrying", 3).await;

    let command = advice(&fixture, "gone for good").await;
    let discard = fixture.run(&*command.replace("ID", &ids[0])).await;
    discard.line("discarded 1 row");
    fixture.wait_listed("--state retrying", 2).await;
}

#[store_test(mongodb, sql)]
async fn advice_replays_only_the_skipped_messages_of_its_exchange() {
    let (fixture, _admin) = with_sink("").await;
    let _sidecar = fixture.start();
    fixture.write(3).await;
    fixture.insert(event("other", 1)).await;
    fixture.wait_listed(UNROUTABLE, 4).await;

    let note = format!("exchange {}: it has no queue", fixture.exchange(EVENT));
    let note = format!("{note} (or only some that need a `routing_key`)");
    let command = advice(&fixture, &note).await;
    fixture.run(&*command).await.line("replayed 3 rows");
}

/// Deleting the exchanges has the effect of a broker that restarts empty.
#[store_test(mongodb, sql)]
async fn lost_exchange_that_never_had_a_consumer_blocks_no_key() {
    let (fixture, admin) = with_sink("order = 'key'").await;
    let fixture = fixture.with_default_timers();
    number_rows(&fixture).await;
    let [ignored, consumed] = ["ignored", "consumed"].map(|name| fixture.exchange(name));
    let write = async |seq| {
        let first = in_sequence(event("ignored", 1), 7, seq);
        let second = in_sequence(event("consumed", 1), 7, seq + 1);
        fixture.insert_all(vec![first, second]).await;
    };
    admin.queue(&consumed).await;
    let _sidecar = fixture.start();
    write(1).await;
    fixture.wait_published().await;

    admin.delete_exchange(&ignored).await;
    admin.delete_exchange(&consumed).await;
    let queue = admin.queue(&consumed).await;
    write(3).await;
    wait_depth(&admin, &queue, 1).await;
    fixture.wait_listed(UNROUTABLE, 2).await;
}

/// Waits until `status` reports `count` unroutable messages as an issue, and returns that line.
async fn wait_issue(fixture: &Fixture, count: usize) -> String {
    let exchange = fixture.exchange(EVENT);
    let text = match count {
        1 => format!("1 message to {exchange} was unroutable"),
        _ => format!("{count} messages to {exchange} were unroutable"),
    };
    let status = wait_output(fixture, "status", &[&[&text]]).await;
    let line = status.lines().rfind(|line| line.contains(&text));
    line.unwrap().to_owned()
}

async fn assert_no_issue(fixture: &Fixture) {
    let status = fixture.try_run("status").await;
    assert!(!status.stdout.contains("reached no consumer"), "{status:?}");
}

#[store_test(mongodb, sql)]
async fn unroutable_messages_are_an_issue_until_replayed_or_discarded() {
    let (fixture, admin, exchange) = with_broker().await;
    let sidecar = fixture.start();
    let lost = fixture.write(3).await;
    fixture.wait_listed(UNROUTABLE, 3).await;
    assert_no_issue(&fixture).await;

    let queue = admin.queue(&exchange).await;
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;
    assert_eq!(metric(&sidecar, "toa_outbox_delivered_total").await, 1.0);
    assert_eq!(metric(&sidecar, "toa_outbox_unroutable_total").await, 3.0);
    wait_issue(&fixture, 3).await;

    fixture.run(&["discard", &lost[0]]).await;
    let issue = wait_issue(&fixture, 2).await.replace('\'', "");
    let (_, command) = issue.split_once("`toa-outbox ").unwrap();
    let replay = fixture.run(command.split('`').next().unwrap()).await;
    replay.line("replayed 2 rows");
    wait_depth(&admin, &queue, 3).await;
    assert_no_issue(&fixture).await;
}

const TOKEN: &str = "anna-0123456789abcdefghij";

/// Returns the response to a request with [`TOKEN`]. HTTP/1.0 avoids chunked encoding.
async fn console_page(sidecar: &Sidecar, path: &str) -> String {
    let mut stream = TcpStream::connect(sidecar.address().await).await.unwrap();
    let headers = format!("Host: localhost\r\nVia: test\r\nAuthorization: Bearer {TOKEN}");
    let request = format!("GET {path} HTTP/1.0\r\n{headers}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[store_test(mongodb, sql)]
async fn unroutable_issue_has_a_replay_button_and_is_silenced_by_mandatory_false() {
    let (fixture, admin, exchange) = with_broker().await;
    let tokens = fixture.dir().join("tokens");
    std::fs::write(&tokens, format!("anna write {TOKEN}")).unwrap();
    let fixture = fixture.with("CONSOLE_TOKENS", tokens.display());
    let sidecar = fixture.start();
    fixture.write(2).await;
    fixture.wait_listed(UNROUTABLE, 2).await;
    admin.queue(&exchange).await;
    fixture.write(1).await;
    wait_issue(&fixture, 2).await;

    let overview = console_page(&sidecar, "/").await;
    let (_, link) = overview.split_once("href=\"/review").expect(&overview);
    let link = link.split('"').next().unwrap().replace("&amp;", "&");
    let review = console_page(&sidecar, &format!("/review{link}")).await;
    assert!(review.contains("Replay 2"), "{review}");

    assert!(sidecar.stop().await.success());
    let fixture = fixture.with("MANDATORY", false);
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    assert_no_issue(&fixture).await;
}

#[store_test(mongodb, sql)]
async fn mandatory_is_set_by_the_sink_or_a_variable() {
    let keeps = async |variable: &str, sink: &str| {
        let (mut fixture, admin, exchange) = with_broker().await;
        fixture.settings.insert("MANDATORY", variable.into());
        fixture.config += sink;
        fixture.write(2).await;
        let sidecar = fixture.start();
        sidecar.wait_for_log("returned by the broker").await;
        let queue = admin.queue(&exchange).await;
        wait_depth(&admin, &queue, 2).await;
        let config = fixture.run("config --json --mandatory").await.json();
        assert_eq!(config[0]["settings"]["mandatory"]["value"], true);
    };
    tokio::join!(keeps("true", ""), keeps("false", "mandatory = true"));
}
