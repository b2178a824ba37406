//! An audit sink receives whole events, and skips none by itself.

use std::{fs, sync::atomic::Ordering::Relaxed};

use bson::Bson;
use futures::TryStreamExt;
use test_support::store_test;

use super::*;

/// Asserts that `event` is the whole event of one of the [`changes`].
fn assert_whole_event(fixture: &Fixture, event: &Value) {
    let keys = Vec::from_iter(event.as_object().unwrap().keys());
    if fixture.store.is_mongo() {
        assert_eq!(keys, ["input", "origin", "state", "trailers"]);
        assert!(event["origin"].is_null() && event["input"].is_null());
        assert_eq!(event["state"]["material"], "clay");
    } else {
        assert_eq!(keys, ["key", "name", "payload"]);
        assert_eq!(event["payload"]["material"], "clay");
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn audit_gets_full_events_and_never_dead_letters() {
    let (library, sink) = (library().await, RecordingSink::default());
    sink.is_down.store(true, Relaxed);
    let service = open(&library, &sink, SinkOptions::audit()).await;
    for (rows, calls) in [(1, 2), (1_200, 1)] {
        library.insert_all(changes(&library, rows)).await;
        let expected = sink.calls.load(Relaxed) + calls;
        eventually(TIMEOUT, "the sink is called again", async || {
            sink.calls.load(Relaxed) >= expected
        })
        .await;
    }
    sink.is_down.store(false, Relaxed);
    sink.wait_for(1_201).await;
    library.wait_published().await;
    assert_eq!(sink.rows().len(), 1_201);
    for message in sink.messages() {
        assert_whole_event(&library, &serde_json::from_slice(message.body()).unwrap());
    }
    assert!(library.dead().await.is_empty());
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn audit_sink_gets_full_events_and_never_skips() {
    let mut fixture = with_sink(AUDIT).await;
    let log = fixture.dir().join("audit.jsonl");
    fixture.config += &format!("[[sink]]\nname = 'log'\nkind = 'file'\n{AUDIT}\npath = {log:?}\n");
    let mut ids = insert_published(&fixture, changes(&fixture, 20)).await;
    refuse(&fixture, &ids[7], 400);
    let sidecar = fixture.start();
    sidecar.wait_for_log("delivery is blocked on a row").await;
    wait_for_retries(&fixture, 400).await;
    let delivered = fixture.received(SINK);
    assert!(
        ids[..7].starts_with(&delivered),
        "no row should overtake the rejected one: {delivered:?}"
    );
    fixture.hook.respond_with(|_| Reply::status(204));
    ids.extend(fixture.insert_all(changes(&fixture, 1)).await);
    assert_receives(&fixture, &ids).await;
    assert!(fixture.failed().await.is_empty());
    let text = fs::read_to_string(&log).unwrap();
    let parse = |line| serde_json::from_str::<Value>(line).unwrap();
    let lines = Vec::from_iter(text.lines().map(parse));
    let rows = lines.iter().map(|line| line["row"].as_str().unwrap());
    assert_eq!(Vec::from_iter(rows), ids);
    for (line, message) in lines.iter().zip(fixture.messages(SINK)) {
        assert_whole_event(&fixture, &line["body"]);
        assert_whole_event(&fixture, &message["data"]);
    }
    assert!(sidecar.stop().await.success());
}

/// Returns the log of operator actions.
async fn actions(fixture: &Fixture) -> Vec<Value> {
    let actions: Vec<Document> = match &fixture.store {
        Store::Mongo(database) => {
            let cursor = database.collection("outbox_actions").find(doc! {}).await;
            cursor.unwrap().try_collect().await.unwrap()
        }
        Store::Sql(database) => database.meta("actions").await.unwrap(),
    };
    let to_json = |action| Bson::from(action).into_relaxed_extjson();
    actions.into_iter().map(to_json).collect()
}

#[store_test(mongodb, sql)]
async fn discard_unblocks_audit_sink_and_is_audited() {
    let fixture = with_sink(AUDIT).await;
    let first = fixture.write(1).await.remove(0);
    let sidecar = fixture.start();
    fixture.wait_distinct(SINK, 1).await;
    refuse(&fixture, "blocking", 413);
    for id in ["blocking", "queued", "last"] {
        fixture.insert(named_row(id)).await;
    }
    sidecar.wait_for_log("delivery is blocked on a row").await;

    let unnamed = fixture.try_run("discard blocking").await;
    assert_eq!(unnamed.code, Some(1), "the sink must be named");
    for id in ["queued", "blocking"] {
        let discard = ["discard", id, "--sink", SINK, "--json"];
        fixture.run(&discard).await.json();
    }
    assert_receives(&fixture, &[first, "last".into()]).await;
    let actions = actions(&fixture).await;
    for id in ["queued", "blocking"] {
        let shown = fixture.run(&["show", id, "--json"]).await.json();
        assert_eq!(shown[0]["messages"][0]["delivery"]["state"], "skipped");
        let entries = actions.iter().filter(|it| {
            let is_subject = it["subject"].to_string().contains(id);
            it["action"] == "discard" && is_subject && it["result"]["affected"] == 1
        });
        assert_eq!(entries.count(), 1, "{actions:?}");
    }
    assert!(sidecar.stop().await.success());
}
