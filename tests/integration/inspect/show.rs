//! What `show` reports about a row and its deliveries.

use bson::{Bson, doc, oid::ObjectId};
use mongodb::options::WriteConcern;
use serde_json::{Value, json};
use test_support::{
    Fixture, ReplicaSet,
    features::{
        message_ids::{ROW, deliver},
        seeded::{change, created, published},
    },
    state::dead_fields,
    store_test, with,
};

use crate::common::{Behavior, Library, MockSink};

#[store_test(mongodb, core)]
async fn show_accepts_any_id_format() {
    let fixture = Fixture::empty().await;
    let (uuid, object_id) = (bson::Uuid::new(), ObjectId::new());
    let simple = uuid.to_string().replace('-', "");
    let ids: [Bson; 4] = [uuid.into(), object_id.into(), "any thing".into(), 7.into()];
    fixture.insert_all(ids.map(|id| change(id, 1)).into()).await;
    for id in [&uuid.to_string(), &simple, &object_id.to_hex(), "any thing"] {
        let entry = &fixture.run(&["show", id, "--json"]).await.json()[0];
        let message = &entry["messages"][0];
        assert_eq!(message["destination"], fixture.exchange("created"));
        assert_eq!(message["body"], json!({ "material": "clay" }));
        assert_eq!(message["properties"]["delivery_mode"], 2);
        assert_eq!(message["properties"]["app_id"], fixture.component());
        assert!(entry["messages"][1]["skipped"].is_string(), "{entry}");
    }
    let output = fixture.run(&["show", &simple]).await;
    output.line(&format!("\"message_id\": \"{uuid}\""));
    let malformed = fixture.run("show 7").await;
    malformed.line("unreadable: row 7: _id is not a UUID");
    let missing = fixture.try_run("show 8").await.assert_code(1);
    assert!(missing.stderr.contains("no row 8"), "{missing:?}");
}

#[store_test(mongodb, sql, core)]
async fn published_row_is_shown_as_delivered() {
    let fixture = Fixture::new().await;
    fixture
        .insert(published(created(&fixture, "done", 1)))
        .await;
    let entry = &fixture.run("show done --json").await.json()[0];
    let delivery = &entry["messages"][0]["delivery"];
    assert_eq!(delivery["state"], "delivered", "{entry}");
    assert_eq!(entry["outbox"], fixture.outbox);
    let output = fixture.run("show done").await;
    output.line("/created: delivered");
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn show_reports_state_per_sink() {
    let library = Library::new().await.with_cli_timers().with_broker().await;
    let [good, bad, stuck] =
        [Behavior::Accept, Behavior::Reject, Behavior::Fail].map(MockSink::new);
    let sinks = [
        ("archive", &good),
        ("bad", &bad),
        ("gone", &bad),
        ("good", &good),
        ("stuck", &stuck),
    ];
    let (pattern, _consumer) = (
        library.exchange("created"),
        library.consumer("created").await,
    );
    // A sink must be registered before it can be paused.
    let service = library.service_for(&pattern, &sinks[..1]).await;
    service.shutdown().await;
    library.run("sinks pause archive").await;
    let service = library.service_for(&pattern, &sinks).await;
    library.insert(created(&library, "pot", 0)).await;
    library.wait_for_failed(1, 2).await;
    let routes = if library.store.is_mongo() {
        ["archive/created", "stuck/created"]
    } else {
        ["archive/*:created", "stuck/*:created"]
    };
    library.wait_outstanding(1, &routes).await;
    service.shutdown().await;

    assert_eq!(library.list_ids("--state dead").await, ["pot"]);
    let row = &library.run("show pot --json").await.json()[0];
    let text = |message: &Value, field| message["delivery"][field].as_str().unwrap().to_owned();
    let messages = row["messages"].as_array().unwrap().iter();
    let messages = messages.filter(|it| text(it, "label") == "created");
    let mut states = Vec::from_iter(messages.map(|it| [text(it, "sink"), text(it, "state")]));
    states.sort();
    let expected = [
        ["amqp", "delivered"],
        ["archive", "pending"],
        ["bad", "dead"],
        ["gone", "dead"],
        ["good", "delivered"],
        ["stuck", "retrying"],
    ];
    assert_eq!(states, expected, "{row}");
    let output = library.run("show pot").await;
    let mut timelines = output.stdout.split("\n\n");
    let stuck = timelines.find(|it| it.starts_with("stuck/created: retrying"));
    for text in ["printer jammed", " in 23h "] {
        assert!(stuck.is_some_and(|it| it.contains(text)), "{output:?}");
    }
    let deleted = Vec::from_iter(output.stdout.lines().filter(|it| it.contains("/deleted: ")));
    assert_eq!(!deleted.is_empty(), library.store.is_mongo(), "{output:?}");
    for text in ["skipped", "condition does not match"] {
        assert!(deleted.iter().all(|line| line.contains(text)), "{output:?}");
    }

    assert_eq!(library.sink_status("gone").await["dead"], 1);
    let sink = library.sink_status("stuck").await;
    assert_eq!([&sink["dead"], &sink["retrying"]], [0, 1]);
    let error = sink["error"].as_str().unwrap();
    assert!(error.contains("printer jammed"), "{sink}");
    let filtered = library.run("list --state dead --sink gone --event created");
    filtered.await.line("no such account");
    let empty = library.run("list --state dead --event updated").await;
    assert_eq!(empty.stdout, "");
    assert!(empty.stderr.contains("no dead rows match"), "{empty:?}");
    for command in ["list", "replay", "discard"] {
        let output = library.try_run(&[command, "--sink", "goon"]);
        let output = output.await.assert_code(2);
        let expected = "unknown sink; expected one of amqp, archive";
        assert!(output.stderr.contains(expected), "{output:?}");
    }
    let paused = library.try_run("replay pot --sink archive");
    let paused = paused.await.assert_code(1);
    paused.line("archive/created: unchanged: already in the backlog");
    assert!(
        paused.stderr.contains("sink archive is paused"),
        "{paused:?}"
    );
    library.try_run("show missing").await.assert_code(1);
}

#[store_test(mongodb)]
async fn commands_agree_while_the_majority_lags() {
    let set = ReplicaSet::start(1).await;
    let fixture = Fixture::on_mongo(&set.uri()).await;
    fixture.insert(change("dead", 1)).await;
    let stall = doc! { "configureFailPoint": "disableSnapshotting", "mode": "alwaysOn" };
    let admin = set.client().await.database("admin");
    admin.run_command(stall).await.unwrap();
    let rows = [
        with(change("dead", 1), dead_fields(["amqp/created"])),
        with(change("malformed", 1), doc! { "event": 1 }),
    ];
    let outbox = fixture.collection();
    for row in rows {
        let write = outbox.replace_one(doc! { "_id": row.get("_id") }, &row);
        let write = write.upsert(true).write_concern(WriteConcern::nodes(1));
        write.await.unwrap();
    }
    assert!(fixture.dead().await.is_empty(), "a majority has the update");

    assert_eq!(fixture.list_ids("--state dead").await, ["dead"]);
    let shown = &fixture.run("show dead --json").await.json()[0];
    assert_eq!(shown["messages"][0]["delivery"]["state"], "dead");
    assert_eq!(fixture.list_ids("--state unreadable").await, ["malformed"]);
    fixture.try_run("status").await.line("unreadable");
}

#[store_test(mongodb, sql)]
async fn admin_takes_message_ids() {
    let library = Library::new().await;
    let fixture = Fixture::clone(&library).init().await.with_sink("shop", "");
    let _sidecar = fixture.start();
    let ids = deliver(&fixture).await;

    let service = library.without_sinks().open().await;
    for id in &ids {
        let row = service.admin().show(id).await.unwrap().expect(id);
        assert_eq!(row.fields()["_id"], ROW);
    }
    service.shutdown().await;
}
