//! RabbitMQ as an ordinary sink: several brokers, pausing and ordering.

use bson::doc;
use test_support::{
    CommitLog, Sidecar, TIMEOUT, TestConsumer, eventually, rewinds, servers, state,
};
use toa_outbox::{Amqp, Component, Event, Outbox, Settings, SinkOptions};

use crate::sidecar::fixture::Fixture;

const DEFAULT_TABLE: &str = "[[sink]]\nname = \"amqp\"\nkind = \"amqp\"\n";

fn start(fixture: &Fixture, toml: &str) -> Sidecar {
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    Sidecar::start_with_config(settings, toml)
}

#[tokio::test]
async fn one_broker_is_paused_while_another_delivers_in_commit_order() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let uri = servers().await.rabbit.create_vhost().await;
    let (main, replica) = (fixture.consumer().await, fixture.consumer_at(&uri).await);
    let config = tempfile::NamedTempFile::new().unwrap();
    let toml = format!(
        "{DEFAULT_TABLE}concurrency = 2\nbatch_size = 10\n\
         [[sink]]\nname = \"replica\"\nkind = \"amqp\"\nurl = [{uri:?}]\norder = \"commit\"\n"
    );
    std::fs::write(&config, &toml).unwrap();
    let env = [("TOA_OUTBOX_CONFIG", config.path().to_str().unwrap())];
    fixture.write(1).await;
    let sidecar = start(&fixture, &toml);
    fixture.wait_published().await;
    let (_, body) = sidecar.get("/readyz").await;
    let status = fixture.cli(&["status"], &env).await;
    let check = fixture.cli(&["check"], &env).await;
    for sink in ["amqp", "replica"] {
        assert!(body.contains(&format!("sink {sink}: ok")), "{body}");
        assert!(status.contains(&format!("(sink {sink}): up")), "{status}");
        let exchanges = format!("on first publish (sink {sink})");
        assert!(check.contains(&exchanges), "{check}");
    }

    let output = fixture.cli(&["sinks", "pause", "amqp"], &env).await;
    let pause = state::pause_state(&fixture.database, "amqp").await;
    let circuit = pause.expect(&output).circuit;
    // An instance applies a stored pause before it delivers anything.
    assert!(sidecar.stop().await.success());
    let sidecar = start(&fixture, &toml);
    let commits = CommitLog::start(&fixture.rows()).await;
    for _ in 0..10 {
        fixture.write(20).await;
    }
    let order = commits.collect(200, TIMEOUT).await;
    replica.wait_for(201, TIMEOUT).await;
    let ids = replica.received().into_iter().map(|it| it.message_id);
    let ids: Vec<String> = ids.filter(|id| order.contains(id)).collect();
    assert!(rewinds(&ids, &order).is_empty());
    assert_eq!(main.distinct(), 1, "the paused sink should deliver nothing");
    let row = fixture.cli(&["show", &order[0]], &env).await;
    let exchange = format!(
        "replica/created: to exchange {}",
        fixture.exchange("created")
    );
    assert!(row.contains(&exchange) && row.contains("paused"), "{row}");

    let resume = ["sinks", "resume", "amqp", "--circuit", &circuit];
    let resume = [&resume[..], &["--approval", "OPS-7"]].concat();
    let output = fixture.cli(&resume, &env).await;
    assert!(output.contains("amqp: resumed"), "{output}");
    main.wait_for(201, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn backlog_survives_switch_between_shorthand_and_table() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let consumer = fixture.consumer().await;
    let with_events = format!("{DEFAULT_TABLE}events = [\"*\"]\nstart = \"now\"\n");
    for (round, toml) in ["", DEFAULT_TABLE, &with_events, ""].iter().enumerate() {
        fixture.write(10).await;
        let sidecar = start(&fixture, toml);
        consumer.wait_for((round + 1) * 10, TIMEOUT).await;
        fixture.wait_published().await;
        assert!(sidecar.stop().await.success());
    }
    let mut sidecar = start(&fixture, &format!("{DEFAULT_TABLE}order = \"commit\"\n"));
    assert_eq!(sidecar.wait().await.code(), Some(2));
    sidecar.wait_for_log("rename the sink").await;
}

#[tokio::test]
async fn running_sink_without_outbox_is_shown_and_not_removed() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let sidecar = fixture.sidecar();
    let members = fixture
        .database
        .collection::<bson::Document>("outbox_members");
    eventually(TIMEOUT, "the sidecar joins its group", async || {
        let filter = doc! { "members.0": { "$exists": true } };
        members.find_one(filter).await.unwrap()
    })
    .await;
    let status = fixture.cli(&["status"], &[]).await;
    assert!(status.contains("(sink amqp): up"), "{status}");
    let output = fixture.cli(&["sinks", "remove", "amqp"], &[]).await;
    assert!(output.contains("it is served by"), "{output}");
    assert!(sidecar.stop().await.success());
    // The instance may stay in the group until its lease expires.
    eventually(TIMEOUT, "the stopped sink can be removed", async || {
        let output = fixture.cli(&["sinks", "remove", "amqp"], &[]).await;
        output.contains("amqp: removed")
    })
    .await;
}

#[tokio::test]
async fn library_publishes_to_two_brokers() {
    let fixture = Fixture::shared().await;
    let uri = servers().await.rabbit.create_vhost().await;
    let exchange = fixture.exchange("brewed");
    let main = TestConsumer::bind(&fixture.amqp, &exchange).await;
    let replica = TestConsumer::bind(&uri, &exchange).await;
    let settings = |uri: &str| Settings {
        amqp: vec![uri.into()],
        ..Settings::default()
    };
    let (namespace, name) = fixture.collection.split_once('_').unwrap();
    let component = Component::new(namespace, name);
    let second = Amqp::start(&settings(&uri)).unwrap();
    let outbox = Outbox::builder(&fixture.database, component, settings(&fixture.amqp))
        .amqp_options(SinkOptions::commit_order())
        .sink_with("replica", ["*"], second, SinkOptions::new());
    let outbox = outbox.open().await.unwrap();
    let emit = async |tx: &mut toa_outbox::Transaction| -> toa_outbox::Result<()> {
        tx.emit(Event::named("brewed", doc! {})).await?;
        Ok(())
    };
    outbox.transaction(emit).await.unwrap();
    main.wait_for(1, TIMEOUT).await;
    replica.wait_for(1, TIMEOUT).await;
    let status = fixture.cli(&["status"], &[]).await;
    let is_ordered = |line: &str| line.contains("amqp ") && line.contains(" commit ");
    assert!(status.lines().any(is_ordered), "{status}");
    outbox.shutdown().await;
}
