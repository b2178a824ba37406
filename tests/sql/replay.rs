//! Failure groups, and the order of a key's events in lists and replays.

use test_support::{Reply, Sidecar, store_test};

use crate::fixture::{Fixture, wait_count};

/// Starts a relay whose webhook rejects events not named `accepted`, and echoes their id. Each
/// event is an id, a name and a key.
async fn start(events: &[(String, &str, &str)]) -> (Fixture, Sidecar) {
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", "--ordered"]).await;
    fixture.config += "order = 'key'\ncapture_response = true\n";
    fixture
        .hook
        .respond_with(|request| match request.header("toa-label") {
            "accepted" => Reply::status(204),
            name => Reply::body(422, format!("{name} event {}", request.header("toa-row"))),
        });
    let values = events
        .iter()
        .map(|(id, name, key)| format!("('{id}', '{name}', '1', '{key}')"));
    let insert = "INSERT INTO outbox (event_id, name, payload, msg_key) VALUES";
    fixture
        .database
        .execute(&format!("{insert} {}", Vec::from_iter(values).join(", ")))
        .await;
    let sidecar = fixture.start_with(&[("LISTEN", "127.0.0.1:0"), ("INTERVAL", "1s")]);
    wait_count(&fixture.database, "outbox WHERE state < 2", 0).await;
    (fixture, sidecar)
}

#[store_test(sql)]
#[tokio::test]
async fn cause_from_status_selects_its_group() {
    let events = [
        (1, "invalid"),
        (2, "unknown"),
        (30, "invalid"),
        (4, "unknown"),
        (5, "invalid"),
    ];
    let (fixture, _sidecar) = start(&events.map(|(id, name)| (format!("e{id}"), name, "k"))).await;
    let status = fixture.run(&["status", "--json"]).await.json();
    let groups = Vec::from_iter(status.iter().filter_map(|line| line.get("failure")));
    assert_eq!(
        Vec::from_iter(groups.iter().map(|it| &it["deliveries"])),
        [3, 2]
    );

    let cause = groups[0]["reason"].as_str().unwrap();
    fixture
        .run(&["discard", "--state", "dead", "--reason", cause])
        .await;
    fixture.wait_listed("--state dead", &["e2", "e4"]).await;
    let list = fixture.run(&["list", "--state", "dead"]).await.stdout;
    assert!(
        list.contains("unknown event e2") && list.contains("unknown event e4"),
        "{list}"
    );
}

#[store_test(sql)]
#[tokio::test]
async fn key_is_listed_in_sequence_order_across_pages() {
    // Dead letters and finished rows are in different indexes, and the ids sort differently.
    let ids = Vec::from_iter((1..=105).map(|seq| format!("e{seq}")));
    let names = ["accepted", "invalid", "invalid"].into_iter().cycle();
    let events = Vec::from_iter(
        ids.iter()
            .zip(names)
            .map(|(id, name)| (id.clone(), name, "k")),
    );
    let (fixture, sidecar) = start(&events).await;
    assert_eq!(fixture.list("--state all --key k --limit 0").await, ids);
    assert_eq!(
        fixture.list("--state all --key k --limit 4").await,
        ids[..4]
    );
    assert_eq!(
        fixture.list("--state all --key k --limit 2 --newest").await,
        ["e105", "e104"]
    );
    for (page, expected) in (1..).zip(ids.chunks(100)) {
        let (_, body) = sidecar
            .get(&format!("/api/rows?state=all&key=k&page={page}"))
            .await;
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let rows = body["rows"].as_array().unwrap().iter();
        assert_eq!(
            Vec::from_iter(rows.map(|row| row["id"].as_str().unwrap())),
            expected
        );
    }
}

#[store_test(sql)]
#[tokio::test]
async fn replay_warns_only_if_later_events_overtake() {
    let events = [
        ("a1", "invalid", "a"),
        ("a2", "accepted", "a"),
        ("a3", "accepted", "a"),
        ("b1", "invalid", "b"),
        ("b2", "invalid", "b"),
    ];
    let (fixture, _sidecar) = start(&events.map(|(id, name, key)| (id.into(), name, key))).await;
    for (args, expected) in [
        (
            "replay a1",
            Some("1 event will arrive after later events of its key"),
        ),
        ("replay a1 a2 b2", Some("2 events will arrive after")),
        ("replay b1 b2", Some("1 event may arrive after")),
        ("replay a3", None),
        ("replay b1", None),
        ("discard a1", None),
    ] {
        let args = Vec::from_iter(args.split(' ').chain(["--dry-run"]));
        let stderr = fixture.run(&args).await.stderr;
        let is_expected = expected.map_or(!stderr.contains("arrive"), |it| stderr.contains(it));
        assert!(is_expected, "{args:?}: {stderr}");
    }
    let row = &fixture.run(&["show", "a2", "--json"]).await.json()[0];
    assert!(
        row["messages"][0]["delivery"]["finishedAt"].is_string(),
        "{row}"
    );
}
