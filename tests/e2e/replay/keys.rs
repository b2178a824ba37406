//! Failure groups, and the order of a key's events in lists and replays.

use std::collections::HashMap;

use bson::doc;
use serde_json::Value;
use test_support::{
    Fixture, OUTBOX, Reply, Sidecar,
    features::seeded::{due, keyed, renamed},
    store_test, with,
};

/// Starts a relay whose webhook rejects events not named `accepted`, and echoes their id. Each
/// event is an id, a name and a key.
async fn start(events: &[(impl AsRef<str>, &str, &str)]) -> (Fixture, Sidecar) {
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", OUTBOX, "--ordered"]).await;
    fixture.add_sink("hook", "order = 'key'\ncapture_response = true");
    let hook = &fixture.hook;
    hook.respond_with(|request| match request.header("toa-label") {
        "accepted" => Reply::status(204),
        name => Reply::body(422, format!("{name} event {}", request.header("toa-row"))),
    });
    let mut counters = HashMap::new();
    let rows = events.iter().map(|(id, name, key)| {
        let seq = *counters
            .entry(key)
            .and_modify(|seq| *seq += 1)
            .or_insert(1_i64);
        let row = keyed(renamed(due(id.as_ref(), 0), name), *key);
        with(row, doc! { "key": key, "seq": seq })
    });
    fixture.insert_all(rows.collect()).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    (fixture, sidecar)
}

fn ids(rows: &[Value]) -> Vec<&str> {
    rows.iter().map(|row| row["id"].as_str().unwrap()).collect()
}

#[store_test(mongodb, sql, core)]
async fn cause_from_status_selects_its_group() {
    let events = [
        ("e1", "invalid", "k"),
        ("e2", "unknown", "k"),
        ("e30", "invalid", "k"),
        ("e4", "unknown", "k"),
        ("e5", "invalid", "k"),
    ];
    let (fixture, _sidecar) = start(&events).await;
    let status = fixture.run("status --json").await.json();
    let groups = Vec::from_iter(status.iter().filter_map(|line| line.get("failure")));
    let sizes = Vec::from_iter(groups.iter().map(|it| &it["deliveries"]));
    assert_eq!(sizes, [3, 2]);

    // Lists and `status` show a shorter form of an error and of its cause.
    for (shown, count) in [
        ("HTTP 422: invalid event *", 3),
        ("HTTP 422: unknown event e2", 1),
    ] {
        let list = ["list", "--json", "--state", "dead", "--reason", shown];
        assert_eq!(fixture.run(&list).await.json().len(), count, "{shown}");
    }

    let cause = groups[0]["reason"].as_str().unwrap();
    let discard = ["discard", "--state", "dead", "--reason", cause];
    fixture.run(&discard).await;
    fixture.wait_listed_ids("--state dead", &["e2", "e4"]).await;
    let list = fixture.run("list --state dead").await.stdout;
    for error in ["unknown event e2", "unknown event e4"] {
        assert!(list.contains(error), "{list}");
    }
}

#[store_test(mongodb, sql, core, every_store)]
async fn key_is_listed_in_sequence_order_across_pages() {
    // Dead letters and finished rows are in different indexes, and the ids sort differently.
    let all = Vec::from_iter((1..=105).map(|seq| format!("e{seq}")));
    let names = ["accepted", "invalid", "invalid"].into_iter().cycle();
    let events = Vec::from_iter(all.iter().zip(names).map(|(id, name)| (id, name, "k")));
    let (fixture, sidecar) = start(&events).await;
    let list = async |limit: &str| {
        let args = format!("list --json --state all --key k --limit {limit}");
        fixture.run(&args).await.json()
    };
    assert_eq!(ids(&list("0").await), all);
    assert_eq!(ids(&list("4").await), all[..4]);
    assert_eq!(ids(&list("2 --newest").await), ["e105", "e104"]);
    let mut after = String::new();
    for expected in all.chunks(100) {
        let path = format!("/api/rows?state=all&key=k&after={after}");
        let body: Value = serde_json::from_str(&sidecar.get(&path).await.1).unwrap();
        assert_eq!(ids(body["rows"].as_array().unwrap()), expected);
        after = body["next"].as_str().unwrap_or_default().to_owned();
    }
    assert_eq!(after, "");
}

#[store_test(mongodb, sql, core)]
async fn replay_warns_only_if_later_events_overtake() {
    let events = [
        ("a1", "invalid", "a"),
        ("a2", "accepted", "a"),
        ("a3", "accepted", "a"),
        ("b1", "invalid", "b"),
        ("b2", "invalid", "b"),
    ];
    let (fixture, _sidecar) = start(&events).await;
    let overtaken = "1 event will arrive after later events of its key";
    for (args, expected) in [
        ("replay a1", Some(overtaken)),
        ("replay a1 a2 b2", Some("2 events will arrive after")),
        ("replay b1 b2", Some("1 event may arrive after")),
        ("replay --state all --key a --max-rows 1", Some(overtaken)),
        ("replay a3", None),
        ("replay b1", None),
        ("discard a1", None),
    ] {
        let stderr = fixture.run(&format!("{args} --dry-run")).await.stderr;
        let is_expected = expected.map_or(!stderr.contains("arrive"), |it| stderr.contains(it));
        assert!(is_expected, "{args}: {stderr}");
    }
    let row = &fixture.run("show a2 --json").await.json()[0];
    let delivery = &row["messages"][0]["delivery"];
    assert!(delivery["finishedAt"].is_string(), "{row}");
}
