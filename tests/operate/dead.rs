//! Listing, showing, replaying and discarding dead letters.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use toa_outbox::{Component, Label, Outbox, Settings, SinkOptions};

use crate::{
    stage::Stage,
    support::state,
    till::{Conduct, Till, create},
};

/// The ids of the rows of failed deliveries, as the program prints them.
async fn dead(stage: &Stage) -> Vec<String> {
    let listed = stage
        .quick(&["list", "--state", "dead", "--json", "--limit", "0"])
        .await
        .ends_with(0);
    let id = |one: &serde_json::Value| one["id"].as_str().unwrap().to_owned();
    listed.json().iter().map(id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_are_replayed_by_two_at_once_and_each_is_sent_once() {
    let (stage, till) = (Stage::new().await, Till::that(Conduct::Rejects));
    let pots = stage.service(&[("till", &till)]).await;
    create(&pots, 510).await;
    stage.failed_come_to(0, 510).await;
    assert_eq!(stage.sink("till").await["dead"], 510);
    let all = dead(&stage).await;
    assert_eq!(all.len(), 510);
    let listed = stage.quick(&["list", "--state", "dead"]).await.ends_with(0);
    assert_eq!(listed.out.lines().count(), 100);

    let discarded: Vec<&str> = all[..10].iter().map(String::as_str).collect();
    let discard = [&["discard"], &discarded[..]].concat();
    stage
        .quick(&discard)
        .await
        .ends_with(0)
        .line("discarded 10 rows");
    let before = stage
        .quick(&["replay", "--state", "dead", "--limit", "0"])
        .await
        .ends_with(2);
    assert!(
        before.err.contains("500 rows would go") && before.err.contains("--approval"),
        "{before:?}"
    );
    assert_eq!(dead(&stage).await.len(), 500);

    till.now(Conduct::Takes);
    let replay = [
        "replay",
        "--state",
        "dead",
        "--limit",
        "0",
        "--approval",
        "OPS-17",
        "--json",
    ];
    let (one, other) = tokio::join!(stage.quick(&replay), stage.quick(&replay));
    let replayed = |ran: crate::stage::Ran| {
        let summary = ran
            .ends_with(0)
            .json()
            .into_iter()
            .find(|line| !line["rows"].is_null());
        summary.unwrap()["rows"].as_u64().unwrap()
    };
    assert_eq!(replayed(one) + replayed(other), 500);
    stage.failed_come_to(0, 0).await;
    let taken = till.taken();
    assert_eq!((taken.len(), till.replays()), (500, 500));
    assert!(taken.values().all(|&times| times == 1));
    assert!(discarded.iter().all(|id| !taken.contains_key(*id)));
    let again = stage.quick(&["discard", discarded[0]]).await.ends_with(1);
    assert!(
        again.err.contains("none of its deliveries matches"),
        "{again:?}"
    );
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_is_replayed_after_the_retention_and_to_its_sink_alone() {
    let (stage, bad, good) = (
        Stage::new().await,
        Till::that(Conduct::Rejects),
        Till::default(),
    );
    let pots = stage.service(&[("bad", &bad), ("good", &good)]).await;
    create(&pots, 2).await;
    stage.rows_come_to(2, doc! { "published": true }).await;
    state::expire(&stage.rows()).await;
    let all = dead(&stage).await;
    let told = stage.quick(&["show", &all[0]]).await.ends_with(0);
    assert!(told.line("bad ").contains("no such account"), "{told:?}");
    let shown = stage.quick(&["show", &all[0]]).await.ends_with(0);
    assert!(
        shown.out.contains("\"material\": \"clay\"") && shown.out.contains("dead"),
        "{shown:?}"
    );

    let dry = stage
        .quick(&["replay", &all[0], "--dry-run"])
        .await
        .ends_with(0);
    dry.line("would replay 1 rows (1 deliveries");
    // It fails again, and nothing else goes.
    let canary = stage
        .quick(&["replay", "--sink", "bad", "--canary"])
        .await
        .ends_with(1);
    assert!(canary.err.contains("was dead-lettered again"), "{canary:?}");
    assert_eq!(dead(&stage).await.len(), 2);
    bad.now(Conduct::Takes);
    let canary = stage
        .quick(&["replay", "--sink", "bad", "--canary"])
        .await
        .ends_with(0);
    canary.line("replayed 2 rows");
    stage.failed_come_to(0, 0).await;
    assert_eq!(
        (bad.taken().len(), bad.replays(), good.replays()),
        (2, 2, 0)
    );
    assert!(good.taken().values().all(|&times| times == 1));
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_became_of_a_row_is_told_sink_by_sink() {
    let stage = Stage::new().await;
    let [good, bad, away, gone, stuck] = [
        Conduct::Takes,
        Conduct::Rejects,
        Conduct::Takes,
        Conduct::Rejects,
        Conduct::Fails,
    ]
    .map(Till::that);
    let sinks = [
        ("good", &good),
        ("bad", &bad),
        ("away", &away),
        ("gone", &gone),
        ("stuck", &stuck),
    ];
    // Registered before it is paused, and paused before the others are there.
    let pots = stage.service(&[("away", &away)]).await;
    stage.quick(&["sinks", "pause", "away"]).await.ends_with(0);
    stage.stands(&pots, "away").await;
    pots.shutdown().await;
    stage.rows().delete_many(doc! {}).await.unwrap();
    let pots = stage.service(&sinks).await;
    create(&pots, 1).await;
    stage.failed_come_to(1, 2).await;
    stage
        .owing_come_to(1, &["away/created", "stuck/created"])
        .await;
    pots.shutdown().await;

    let rows: Vec<Document> = stage
        .rows()
        .find(doc! {})
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    let id = dead(&stage).await[0].clone();
    let states = async || {
        let told = stage
            .quick(&["show", &id, "--json"])
            .await
            .ends_with(0)
            .json();
        let mut states: Vec<(String, String)> = told[0]["messages"]
            .as_array()
            .unwrap()
            .iter()
            .map(|message| &message["delivery"])
            .filter(|state| state["label"] == "created")
            .map(|state| {
                let text = |field: &str| state[field].as_str().unwrap().to_owned();
                (text("sink"), text("state"))
            })
            .collect();
        states.sort();
        states
    };
    let expected = [
        ("amqp", "delivered"),
        ("away", "outstanding"),
        ("bad", "dead"),
        ("gone", "dead"),
        ("good", "delivered"),
        ("stuck", "outstanding"),
    ]
    .map(|(sink, state)| (sink.to_owned(), state.to_owned()));
    assert_eq!(states().await, expected, "{rows:?}");
    let told = stage.quick(&["show", &id]).await.ends_with(0);
    let stuck = told.line("stuck  ");
    assert!(
        stuck.contains("outstanding")
            && stuck.contains("the till is stuck")
            && stuck.contains(" in 23h "),
        "{told:?}"
    );
    let is_deleted = |line: &&str| line.contains(" deleted ");
    for line in told.out.lines().filter(is_deleted) {
        assert!(
            line.contains("skipped") && line.contains("does not hold"),
            "{told:?}"
        );
    }
    assert!(told.out.lines().any(|line| is_deleted(&line)), "{told:?}");
    let sink = stage.sink("gone").await;
    assert_eq!(sink["dead"], 1);
    let sink = stage.sink("stuck").await;
    assert_eq!((&sink["dead"], &sink["retrying"]), (&0.into(), &1.into()));
    assert!(
        sink["error"]
            .as_str()
            .unwrap()
            .contains("the till is stuck"),
        "{sink}"
    );
    let one = stage
        .quick(&[
            "list", "--state", "dead", "--sink", "gone", "--label", "created",
        ])
        .await;
    one.ends_with(0).line("no such account");
    let none = stage
        .quick(&["list", "--state", "dead", "--label", "updated"])
        .await
        .ends_with(0);
    assert_eq!((none.out.as_str(), none.err.as_str()), ("", ""));
    for (command, code) in [("list", 0), ("replay", 2), ("discard", 2)] {
        let ran = stage
            .quick(&[command, "--sink", "goon"])
            .await
            .ends_with(code);
        assert!(
            ran.err
                .contains("there is no such sink; there are amqp, away"),
            "{ran:?}"
        );
    }
    let paused = stage
        .quick(&["replay", &id, "--sink", "away"])
        .await
        .ends_with(1);
    paused.line("away/created: skipped: already outstanding");
    assert!(paused.err.contains("sink away is paused"), "{paused:?}");
    stage.quick(&["show", "nothing"]).await.ends_with(1);
}

/// A sink that begins now is owed nothing that was there before; but what was given up was owed to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_replayed_reaches_a_sink_that_was_registered_anew_and_begins_now() {
    let (stage, till) = (Stage::new().await, Till::that(Conduct::Rejects));
    let open = async || {
        let settings = Settings {
            interval: Duration::from_millis(100),
            ..Settings::default()
        };
        let pots = Component::new(&stage.namespace, "pots").labels(Label::system());
        let builder = Outbox::builder(&stage.database, pots, settings);
        let options = SinkOptions::new().from_now();
        let builder = builder.sink_with("till", ["*"], till.clone(), options);
        builder.open().await.unwrap()
    };
    let pots = open().await;
    create(&pots, 3).await;
    stage.failed_come_to(0, 3).await;
    pots.shutdown().await;
    stage
        .quick(&["sinks", "remove", "till", "--served"])
        .await
        .ends_with(0);
    till.now(Conduct::Takes);
    let pots = open().await;
    stage
        .quick(&["replay", "--state", "dead"])
        .await
        .ends_with(0);
    stage.failed_come_to(0, 0).await;
    stage.rows_come_to(3, doc! { "published": true }).await;
    assert_eq!(till.taken().len(), 3);
    pots.shutdown().await;
}
