//! RabbitMQ as an ordinary sink: several brokers, pausing and ordering.

use bson::doc;
use test_support::{
    CommitLog, EVENT, Fixture, TIMEOUT, TestConsumer, eventually, features::sinks::with_slow_polls,
    rewinds, row, shared_rabbit, store_test,
};
use toa_outbox::{Amqp, Settings, SinkOptions};

use crate::{common::Library, sinks::emit};

const DEFAULT_TABLE: &str = "[[sink]]\nname = 'amqp'\nkind = 'amqp'\n";

#[store_test(mongodb)]
async fn one_broker_is_paused_while_another_delivers_in_commit_order() {
    let mut fixture = with_slow_polls().await.with_broker().await;
    let (uri, exchange) = (
        shared_rabbit().await.create_vhost().await,
        fixture.exchange("created"),
    );
    let main = fixture.consumer("created").await;
    let replica = TestConsumer::bind(&uri, &exchange).await;
    fixture.config = format!(
        "{DEFAULT_TABLE}concurrency = 2\nbatch_size = 10\n\
         [[sink]]\nname = 'replica'\nkind = 'amqp'\nurl = [{uri:?}]\norder = 'commit'\n\
         mandatory = true\n"
    );
    let write = |count| fixture.insert_all((0..count).map(|_| row(doc! {})).collect());
    write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    let (_, body) = sidecar.get("/readyz").await;
    let status = fixture.try_run("status").await.text();
    let check = fixture.try_run("check").await.text();
    for sink in ["amqp", "replica"] {
        assert!(body.contains(&format!("sink {sink}: ok")), "{body}");
        assert!(status.contains(&format!("(sink {sink}): up")), "{status}");
        let exchanges = format!("on first publish (sink {sink})");
        assert!(check.contains(&exchanges), "{check}");
    }

    fixture.run("sinks pause amqp").await;
    let circuit = fixture.pause_state("amqp").await.unwrap().circuit;
    // An instance applies a stored pause before it delivers anything.
    assert!(sidecar.stop().await.success());
    let sidecar = fixture.start();
    let commits = CommitLog::start(&fixture.collection()).await;
    for _ in 0..10 {
        write(20).await;
    }
    let order = commits.collect(200, TIMEOUT).await;
    replica.wait_for(201, TIMEOUT).await;
    let ids = replica.received().into_iter().map(|it| it.message_id);
    let ids: Vec<String> = ids.filter(|id| order.contains(id)).collect();
    assert!(rewinds(&ids, &order).is_empty());
    assert_eq!(main.distinct(), 1, "the paused sink should deliver nothing");
    let shown = fixture.run(&["show", &order[0]]).await.text();
    let route = format!("replica/created: to exchange {exchange}");
    assert!(
        shown.contains(&route) && shown.contains("paused"),
        "{shown}"
    );

    let resume = format!("sinks resume amqp --circuit {circuit} --approval OPS-7");
    let output = fixture.run(&resume).await.text();
    assert!(output.contains("amqp: resumed"), "{output}");
    main.wait_for(201, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn backlog_survives_switch_between_shorthand_and_table() {
    let fixture = with_slow_polls().await.with_broker().await;
    fixture.create_table().await;
    let consumer = fixture.consumer(EVENT).await;
    let with_events = format!("{DEFAULT_TABLE}events = ['*']\n");
    for (round, toml) in ["", DEFAULT_TABLE, &with_events, ""].iter().enumerate() {
        fixture.write(10).await;
        let sidecar = fixture.start_with(toml);
        consumer.wait_for((round + 1) * 10, TIMEOUT).await;
        fixture.wait_published().await;
        assert!(sidecar.stop().await.success());
    }
    let mut sidecar = fixture.start_with(&format!(
        "{DEFAULT_TABLE}order = 'commit'\nmandatory = true\n"
    ));
    assert_eq!(sidecar.wait().await.code(), Some(2));
    sidecar.wait_for_log("rename the sink").await;
}

/// On a SQL store, a sidecar does not start without an outbox.
#[store_test(mongodb)]
async fn running_sink_without_outbox_is_shown_and_not_removed() {
    let fixture = Fixture::empty()
        .await
        .with_timers(2000, 2000)
        .with_broker()
        .await;
    let sidecar = fixture.start();
    eventually(TIMEOUT, "the sidecar joins its group", async || {
        let groups = fixture.store.groups().await;
        groups
            .iter()
            .any(|it| it.get_array("members").is_ok_and(|it| !it.is_empty()))
    })
    .await;
    let status = fixture.try_run("status").await.text();
    assert!(status.contains("(sink amqp): up"), "{status}");
    let remove = async || fixture.try_run("sinks remove amqp").await.text();
    let output = remove().await;
    assert!(output.contains("it is served by"), "{output}");
    assert!(sidecar.stop().await.success());
    // The instance may stay in the group until its lease expires.
    eventually(TIMEOUT, "the stopped sink can be removed", async || {
        remove().await.contains("amqp: removed")
    })
    .await;
}

#[store_test(mongodb, sqlite)]
async fn library_publishes_to_two_brokers() {
    let fixture = Library::new().await.with_broker().await;
    let uri = shared_rabbit().await.create_vhost().await;
    let main = fixture.consumer(EVENT).await;
    let replica = TestConsumer::bind(&uri, &fixture.exchange(EVENT)).await;
    let mut settings = Settings::default();
    settings.amqp = vec![uri];
    let second = Amqp::start(&settings).unwrap();
    let builder = fixture
        .builder()
        .amqp_options(SinkOptions::commit_order().mandatory(true));
    let builder = builder.sink_with("replica", &["*"], second, SinkOptions::new());
    let outbox = builder.open().await.unwrap();
    emit(&outbox, 0..1).await;
    main.wait_for(1, TIMEOUT).await;
    replica.wait_for(1, TIMEOUT).await;
    let status = fixture.try_run("status").await.text();
    let is_ordered = |line: &str| line.contains("amqp ") && line.contains(" commit ");
    assert!(status.lines().any(is_ordered), "{status}");
    outbox.shutdown().await;
}

#[store_test(sqlite)]
async fn trailing_slash_selects_the_default_vhost() {
    let fixture = Fixture::new().await.with_broker().await;
    let uri = shared_rabbit().await.uri().replace("%2f", "");
    let consumer = fixture.consumer(EVENT).await;
    let fixture = fixture.with("AMQP", uri);
    fixture.write(1).await;
    let _sidecar = fixture.start();
    consumer.wait_for(1, TIMEOUT).await;
}
