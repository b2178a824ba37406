//! Follows "Taking over from Toa" in docs/reference/toa.md.

use bson::{Document, doc};
use serde_json::json;
use test_support::{Fixture, TIMEOUT, id, store_test, with};
use toa_outbox::{Component, Label};

use super::*;
use crate::common::Library;

const EVENTS: [&str; 5] = ["created", "updated", "deleted", "sync", "boiled"];

/// Returns the declaration in the guide.
fn guide() -> String {
    let page = include_str!("../../../docs/reference/toa.md");
    let mut blocks = page.split("```toml").skip(1);
    let block = blocks.find(|it| it.contains("toa_events = ")).unwrap();
    block.split_once("```").unwrap().0.to_owned()
}

async fn guide_fixture() -> Fixture {
    let mut fixture = with_vhost(toa_fixture().await).await;
    fixture.config = guide();
    fixture
}

/// Returns the event and the index of the row of each message, sorted.
fn events_by_row(messages: &[Value], rows: &[Document]) -> Vec<(usize, String)> {
    let mut events = Vec::from_iter(messages.iter().map(|message| {
        let row = rows
            .iter()
            .position(|row| message["id"] == id(row))
            .unwrap();
        (row, message["type"].as_str().unwrap().to_owned())
    }));
    events.sort();
    events
}

#[store_test(mongodb)]
async fn guide_delivers_every_event_of_the_backlog() {
    let fixture = guide_fixture().await.with_default_timers();
    let comq = Comq::bind(&fixture, &EVENTS, 8).await;
    let mut rows = lifetime("pot");
    rows[1].insert("trail", ["tea.kettles.heat"]);
    fixture.insert_all(rows.clone()).await;
    fixture.run("init").await;
    let _sidecar = fixture.start().ready().await;

    let messages = comq.receive().await;
    let expected = [
        (0, "created"),
        (0, "sync"),
        (1, "boiled"),
        (1, "sync"),
        (1, "updated"),
        (2, "deleted"),
        (2, "sync"),
        (2, "updated"),
    ];
    let expected = expected.map(|(row, event)| (row, event.to_owned()));
    assert_eq!(events_by_row(&messages, &rows), expected);
    for message in &messages {
        assert_eq!(message["headers"]["toa.io/amqp"], "0");
        assert_eq!(message["body"]["id"], message["toaId"]);
    }
    let find = |event| messages.iter().find(|it| it["type"] == event).unwrap();
    let state = json!({ "id": "pot", "VERSION": 1, "DELETED": null, "temperature": 20 });
    assert_eq!(find("created")["body"]["payload"], state);
    assert_eq!(find("boiled")["body"]["payload"], json!({ "pot": "pot" }));
    assert_eq!(find("boiled")["body"]["trail"], json!(["tea.kettles.heat"]));
    fixture.wait_published().await;
    assert_eq!(fixture.list("--state delivered").await.len(), 3);
    wait_idle(&fixture, "amqp").await;
    fixture.run("check").await;
}

#[store_test(mongodb)]
async fn incomplete_list_is_refused_before_any_row_is_finished() {
    let fixture = guide_fixture().await;
    let rows = lifetime("pot");
    fixture.insert_all(rows.clone()).await;
    let guide = guide();
    let without_label = guide.split("[[component.label]]").next().unwrap();
    let sink = |keys| format!("{guide}\n[[sink]]\nname = 'amqp'\nkind = 'amqp'\n{keys}");
    for (config, cause) in [
        (without_label.to_owned(), r#""boiled" would be lost"#),
        (guide.replace(r#", "boiled"]"#, "]"), r#"lacks ["boiled"]"#),
        (guide.replace(r#" "sync","#, ""), r#"lacks ["sync"]"#),
        (
            sink("events = ['*.created', '*ted', '*.sync']"),
            r#"lose the events ["boiled"]"#,
        ),
        (sink("envelope = 'none'"), "would lose the events"),
        (sink("exchange = 'audit.{label}'"), "would lose the events"),
    ] {
        let mut fixture = fixture.clone();
        fixture.config = config;
        fixture.assert_fails("run", cause).await;
        fixture.assert_fails("check", cause).await;
    }

    let mut forgotten = fixture.clone();
    forgotten.config = without_label.replace(r#", "boiled"]"#, "]");
    let mut command = forgotten.command("run");
    command.env("TOA_EVENTS_TEA_POTS", "created boiled");
    let output = test_support::CliOutput::of(command).await.assert_code(2);
    assert!(output.text().contains("\"boiled\""), "{output:?}");
    assert_eq!(fixture.rows().await, rows);
}

#[store_test(mongodb)]
async fn forgotten_event_can_be_replayed() {
    let fixture = guide_fixture().await;
    let boiled = fixture.consumer("boiled").await;
    fixture.insert_all(lifetime("pot")).await;
    let without_label = fixture.config.split("[[component.label]]").next().unwrap();
    let sidecar = fixture.start_with(&without_label.replace(r#", "boiled"]"#, "]"));
    fixture.wait_published().await;
    sidecar.stop().await;

    let _sidecar = fixture.start().ready().await;
    let replay = "replay --sink amqp --event boiled --state skipped --limit 0 --reason";
    fixture
        .run(&Vec::from_iter(replay.split(' ').chain(["before start"])))
        .await;
    boiled.wait_for(1, TIMEOUT).await;
}

#[store_test(mongodb)]
async fn rows_for_other_destinations_stay_with_toa() {
    let fixture = guide_fixture().await;
    let created = fixture.consumer("created").await;
    let new_row = |fields| with(toa_row(None, pot("pot", 1, 20)), fields);
    let published = doc! { "outstanding": [], "published": true, "publishedAt": bson::DateTime::from_millis(now_millis() - 60_000) };
    let foreign = [
        new_row(published),
        new_row(doc! { "outstanding": ["events", "realtime"] }),
        new_row(doc! { "outstanding": ["realtime"] }),
    ];
    fixture.insert_all(foreign.to_vec()).await;
    let _sidecar = fixture.start().ready().await;
    let ours = fixture.insert(new_row(doc! {})).await;
    created.wait_for(1, TIMEOUT).await;
    fixture.wait_unpublished(2).await;
    assert!(!fixture.row(&ours).await.contains_key("outstanding"));
    assert_eq!(fixture.rows().await[..3], foreign);
    let issue = wait_issue(&fixture, "amqp", "toa_managed", "Toa manages").await;
    assert_eq!(issue["severity"], "error");

    let now = bson::DateTime::now();
    for (outstanding, fields) in [
        (doc! { "$eq": "events" }, doc! { "outstanding": ["events"] }),
        (
            doc! { "$exists": true, "$ne": "events" },
            doc! { "outstanding": [], "published": true, "publishedAt": now },
        ),
    ] {
        let (rows, filter) = (
            fixture.collection(),
            doc! { "published": false, "outstanding": outstanding },
        );
        rows.update_many(filter, doc! { "$set": fields })
            .await
            .unwrap();
    }
    fixture.wait_published().await;
    created.wait_for(2, TIMEOUT).await;
    fixture.run("check").await;
}

#[store_test(mongodb)]
async fn ordered_sink_gets_both_history_and_backlog() {
    let fixture = guide_fixture().await.with("HEARTBEAT", 3000);
    let fixture = fixture.with_sink("hook", "order = 'commit'\nevents = ['*.sync']");
    let mut ids = fixture.insert_all(lifetime("old")).await;
    settle(&fixture).await;
    ids.extend(fixture.insert_all(lifetime("new")).await);
    let _sidecar = fixture.start().ready().await;
    ids.extend(fixture.insert_all(lifetime("live")).await);
    fixture.wait_published().await;
    assert_eq!(fixture.received("hook"), ids);
}

#[store_test(mongodb)]
async fn sink_that_ran_beside_toa_repeats_the_backlog_in_order() {
    let fixture = guide_fixture().await;
    let sink = fixture.sink("hook", "order = 'commit'\nevents = ['*.updated']");
    let update = |version| toa_row(Some(pot("pot", version - 1, 20)), pot("pot", version, 20));
    let mut expected = fixture.insert_all(vec![update(1)]).await;
    settle(&fixture).await;
    let backlog = fixture.insert_all((2..20).map(update).collect()).await;
    let mut beside = fixture.clone();
    beside.settings.remove("AMQP");
    beside.config = fixture.declaration("") + &sink;
    let sidecar = beside.start();
    fixture.wait_received("hook", &backlog).await;
    wait_idle(&beside, "hook").await;
    sidecar.stop().await;

    let last = fixture.insert(update(20)).await;
    let _sidecar = fixture.start_with(&(guide() + &sink));
    fixture.wait_published().await;
    expected.extend([&backlog[..], &backlog, &[last]].concat());
    assert_eq!(fixture.received("hook"), expected);
}

#[store_test(mongodb)]
async fn library_takes_over() {
    let mut library = Library::new().await.with_broker().await;
    let boiled = Label::new("boiled").when(|change| Ok(change.state.get_i32("VERSION")? == 2));
    library.component = Component::new(&library.name, "pots").take_over_from_toa([boiled]);
    start_toa(&library, 3600).await;
    let comq = Comq::bind(&library, &EVENTS, 8).await;
    library.insert_all(lifetime("pot")).await;
    let _outbox = library.open().await;
    for message in comq.receive().await {
        assert_eq!(message["body"]["id"], message["toaId"]);
    }
    library.wait_published().await;
}
