//! The whole cluster is unavailable.

use bson::{Document, doc};
use futures::TryStreamExt;
use rustix::process::Signal;
use test_support::{
    Proxy, TIMEOUT, eventually,
    features::sinks::wait_status,
    kafka::{Kafka as Cluster, Listener, PASSWORD, shared},
    state::{self, Outstanding},
    store_test,
};

use super::{events, login, numbers, sorted_numbers, start, topic_of, with_sink};
use crate::sinks::numbered;

#[store_test(mongodb, nightly)]
async fn outage_rewrites_no_rows_and_bounds_memory() {
    let kafka = Cluster::start().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 3).await;
    let mut sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..10)).await;
    kafka.wait_for(&topic, 10).await;

    let idle_kib = sidecar.memory();

    // The first of these rows are in flight when the sink notices the outage.
    kafka.node().pause();
    for chunk in 0..15 {
        let numbers = 10 + chunk * 100..110 + chunk * 100;
        fixture
            .insert_all(
                numbers
                    .map(|n| numbered("placed", "k", n, 100_000))
                    .collect(),
            )
            .await;
    }
    wait_status(&fixture, &["not connected to Kafka"]).await;
    kafka.node().kill().await;
    wait_status(&fixture, &["not connected to Kafka", "refused"]).await;
    let collection = fixture.collection();
    let rows = collection.find(doc! {}).projection(doc! { "event": 0 });
    let rows: Vec<_> = rows.await.unwrap().try_collect().await.unwrap();
    let is_untouched = |row: &&Document| state::outstanding(row) == Outstanding::All;
    assert_eq!(rows.iter().filter(is_untouched).count(), 1500);
    // The memory of the idle process is mostly the code of a debug build.
    let growth_mib = (sidecar.peak_memory() - idle_kib) / 1024;
    assert!(growth_mib < 128, "{growth_mib} MiB");
    assert!(sidecar.logs("Kafka client error").len() < 10);

    // Nothing is in flight, so the shutdown does not wait.
    sidecar.signal(Signal::TERM);
    assert!(sidecar.wait().await.success());
    assert_eq!(sidecar.logs("timed_out=false").len(), 1);

    let _sidecar = start(&fixture).await;
    kafka.node().restart().await;
    eventually(TIMEOUT * 2, "the backlog drains", async || {
        fixture.unpublished().await == 0
    })
    .await;
    assert_eq!(kafka.count(&topic).await, 1510);
}

#[store_test(mongodb, nightly)]
async fn topic_that_the_broker_creates_is_no_failure() {
    let kafka = Cluster::start_with(1, &["auto.create.topics.enable=true"]).await;
    let mut fixture = with_sink(&kafka.brokers(), "").await;
    let template = format!("topic = '{}'", topic_of(&fixture, "{label}"));
    fixture.config = fixture.config.replace(&template, "");
    // No check creates it. Only some get their metadata on the bootstrap connection.
    for _ in 0..10 {
        let output = fixture.try_run("check").await;
        output.line("topic shop.orders: will be created");
    }

    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..10)).await;
    let records = kafka.wait_for("shop.orders", 10).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..10));
}

#[store_test(mongodb, sqlite)]
async fn unreachable_cluster_is_explained() {
    for (address, cause) in [
        ("127.0.0.1:1", "refused"),
        ("kafka.invalid:9092", "resolve"),
    ] {
        let fixture = with_sink(&[address.into()], "").await;
        let sidecar = fixture.start();
        fixture.write(10).await;
        wait_status(&fixture, &["not connected to Kafka", cause]).await;
        let output = fixture.try_run("check").await;
        assert!(
            output.code != Some(0) && output.stdout.contains(cause),
            "{output:?}"
        );
        assert!(sidecar.stop().await.success());
    }
}

#[store_test(mongodb, nightly)]
async fn possibly_persisted_message_is_not_delivered() {
    let kafka = Cluster::start().await;
    let fixture = with_sink(&kafka.brokers(), "timeout = '3s'\norder = 'commit'").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 1).await;
    let sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..1)).await;
    fixture.wait_listed("--state delivered", 1).await;

    // The request reaches the broker's socket, and is stored once the broker resumes.
    kafka.node().pause();
    fixture.insert_all(events("placed", 1..2)).await;
    sidecar.wait_for_log("ordered delivery is blocked").await;
    fixture.insert_all(events("placed", 2..3)).await;
    assert_eq!(fixture.list("--state delivered").await.len(), 1);
    kafka.node().resume();
    fixture.wait_listed("--state delivered", 3).await;
    let mut numbers = numbers(&kafka.read(&topic).await);
    numbers.dedup();
    assert_eq!(numbers, [0, 1, 2]);
}

/// librdkafka gives up for good if the user may write to no topic.
#[store_test(mongodb, nightly)]
async fn producer_is_rebuilt_after_a_fatal_error() {
    let closed = Cluster::start_with(1, &["allow.everyone.if.no.acl.found=false"]).await;
    let port = |cluster: &Cluster| cluster.node().port() + Listener::Sasl as u16;
    let proxy = Proxy::start(port(&closed)).await;
    let brokers = [format!("127.0.0.1:{}", proxy.port())];
    let fixture = with_sink(&brokers, &login("PLAIN", PASSWORD)).await;
    let (open, topic) = (shared().await, topic_of(&fixture, "placed"));
    open.create_topic(&topic, 1).await;
    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..10)).await;
    wait_status(
        &fixture,
        &["not connected to Kafka", "authorization failed"],
    )
    .await;

    proxy.retarget(port(open));
    let records = open.wait_for(&topic, 10).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..10));
}
