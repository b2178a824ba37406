//! `sinks`: what there is, paused, resumed and removed, beside services that run.

use std::time::Duration;

use bson::{Document, doc};
use toa_outbox::{Component, Label, Outbox, Settings};

use crate::{
    stage::{Stage, owing, row, with},
    support::{eventually, state},
    till::{Conduct, PATIENCE, Till, create},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_is_paused_by_a_circuit_and_resumed_by_no_other() {
    let (stage, till) = (Stage::new().await, Till::default());
    let pots = stage.service(&[("till", &till)]).await;
    let paused = stage
        .quick(&["sinks", "pause", "till", "--reason", "a count", "--json"])
        .await
        .ends_with(0)
        .json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let again = stage.quick(&["sinks", "pause", "till"]).await.ends_with(0);
    assert!(
        again.line("was paused already: a count").contains(circuit),
        "{again:?}"
    );
    let sink = stage.sink("till").await;
    assert_eq!(sink["paused"]["circuit"], circuit);
    let before = stage.stands(&pots, "till").await;
    create(&pots, 19).await;
    stage.owing_come_to(20, &["till/created"]).await;
    assert_eq!(till.taken().len() as u64, before);
    let sink = stage.sink("till").await;
    assert_eq!(sink["outstanding"], 20);
    let pinned = sink["oldest"]["row"].as_str().unwrap().to_owned();
    let table = stage.quick(&["status"]).await.ends_with(0);
    assert!(
        table.line("till is paused").contains("a count"),
        "{table:?}"
    );
    assert!(table.out.contains(&pinned), "{table:?}");
    assert!(table.line("amqp ").contains("broker"), "{table:?}");
    let checked = stage.quick(&["check"]).await;
    assert!(
        checked.line("it is paused: a count").contains(circuit),
        "{checked:?}"
    );
    assert!(table.line(&pinned).contains("paused"), "{table:?}");

    let wrong = stage
        .quick(&["sinks", "resume", "till", "--circuit", "other"])
        .await
        .ends_with(2);
    assert!(
        wrong.err.contains("toa-outbox status") && !wrong.err.contains(circuit),
        "{wrong:?}"
    );
    assert_eq!(stage.sink("till").await["paused"]["circuit"], circuit);
    let few = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--max-rows",
        "5",
    ];
    let few = stage.quick(&few).await.ends_with(2);
    assert!(few.err.contains("20 rows"), "{few:?}");
    let resumed = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--canary",
        "--approval",
        "OPS-7",
    ];
    stage.quick(&resumed).await.ends_with(0).line("resumed");
    stage
        .rows_come_to(before + 20, doc! { "published": true })
        .await;
    let taken = till.taken();
    assert!(taken.values().all(|&times| times == 1));
    assert_eq!(taken.len() as u64, before + 20);
    assert!(state::is_approved(&stage.database, "till", "OPS-7").await);
    stage
        .quick(&["sinks", "resume", "till", "--circuit", circuit])
        .await
        .ends_with(0)
        .line("nothing to do");
    let stranger = stage.quick(&["sinks", "pause", "tell"]).await.ends_with(2);
    assert!(stranger.err.contains("till"), "{stranger:?}");
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_resumed_for_nobody_is_paused_again() {
    let (stage, till) = (Stage::new().await, Till::that(Conduct::Fails));
    let pots = stage.service(&[("till", &till)]).await;
    create(&pots, 3).await;
    stage.failed_come_to(3, 0).await;
    stage.owing_come_to(3, &["till/created"]).await;
    pots.shutdown().await;
    let paused = stage
        .quick(&["sinks", "pause", "till", "--json"])
        .await
        .json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let resume = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--canary",
        "--max-time",
        "1s",
    ];
    let ran = stage.quick(&resume).await.ends_with(1);
    assert!(
        ran.err.contains("paused again by the same circuit"),
        "{ran:?}"
    );
    assert_eq!(stage.sink("till").await["paused"]["circuit"], circuit);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_refuses_what_it_is_sent_first_is_paused_again() {
    let (stage, till) = (Stage::new().await, Till::default());
    let pots = stage.service(&[("till", &till)]).await;
    let pause = ["sinks", "pause", "till", "--json"];
    let paused = stage.quick(&pause).await.ends_with(0).json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let before = stage.stands(&pots, "till").await;
    create(&pots, 3).await;
    stage.owing_come_to(4, &["till/created"]).await;
    till.now(Conduct::Rejects);
    let resume = ["sinks", "resume", "till", "--circuit", circuit, "--canary"];
    let ran = stage.quick(&resume).await.ends_with(1);
    assert!(
        ran.err.contains("none of its messages was taken"),
        "{ran:?}"
    );
    assert_eq!(stage.sink("till").await["paused"]["circuit"], circuit);
    assert_eq!(till.taken().len() as u64, before);
    pots.shutdown().await;
}

/// Nobody need wait until the next attempt is due, which is in a day.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_was_repaired_has_at_once_what_failed_before() {
    let (stage, till) = (Stage::new().await, Till::that(Conduct::Fails));
    let pots = stage.service(&[("till", &till)]).await;
    create(&pots, 3).await;
    stage.failed_come_to(3, 0).await;
    till.now(Conduct::Takes);
    // One that was written for tomorrow stays so.
    let tomorrow = bson::DateTime::now().timestamp_millis() + 86_400_000;
    let owed = doc! { "sink": "till", "label": "created", "due": tomorrow, "replays": 0_i64, "attempts": 0_i64 };
    let later = with(row("later", -86_400), "owed", vec![owed]);
    stage.insert([later]).await;
    let ran = stage
        .quick(&["replay", "--state", "retrying", "--sink", "till", "--json"])
        .await;
    assert_eq!(ran.ends_with(0).json()[0]["rows"], 3);
    eventually(PATIENCE, "it has them", async || till.taken().len() == 3).await;
    stage.failed_come_to(0, 0).await;
    let ran = stage
        .quick(&["replay", "--state", "retrying", "--sink", "till"])
        .await
        .ends_with(0);
    ran.line("replayed 0 rows");
    let ran = stage
        .quick(&["replay", "--state", "retrying", "--sink", "tilt"])
        .await
        .ends_with(2);
    assert!(ran.err.contains("there is no such sink"), "{ran:?}");
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_gone_is_removed_and_its_rows_released() {
    let (stage, till) = (Stage::new().await, Till::default());
    let pots = stage.service(&[("till", &till)]).await;
    pots.shutdown().await;
    let other = Till::default();
    // The next version has another.
    let pots = stage.service(&[("ledger", &other)]).await;
    create(&pots, 30).await;
    stage.owing_come_to(30, &["till/created"]).await;
    let sink = stage.sink("till").await;
    assert_eq!(
        (&sink["served"], &sink["outstanding"]),
        (&false.into(), &30.into())
    );
    let checked = stage.quick(&["check"]).await;
    let line = checked.line("nobody serves it, and 30 rows are kept");
    let remedy = format!("sinks remove till --collection {} --yes", stage.outbox());
    assert!(line.contains(&remedy), "{checked:?}");
    assert!(line.contains("dead letters in 6d 23h"), "{line}");

    let served = stage
        .quick(&["sinks", "remove", "ledger", "--yes"])
        .await
        .ends_with(1);
    assert!(served.err.contains("is served by"), "{served:?}");
    stage
        .quick(&["sinks", "remove", "till", "--dry-run"])
        .await
        .ends_with(0)
        .line("30 rows would be released");
    let meant = stage.quick(&["sinks", "remove", "till"]).await.ends_with(2);
    assert!(meant.err.contains("add --yes"), "{meant:?}");
    assert_eq!(stage.sink("till").await["outstanding"], 30);
    stage
        .quick(&["sinks", "remove", "till", "--yes"])
        .await
        .ends_with(0)
        .line("removed");
    assert_eq!(
        stage
            .rows()
            .count_documents(doc! { "published": true })
            .await
            .unwrap(),
        30
    );
    // Once all replicas know it.
    eventually(2 * PATIENCE, "it is forgotten", async || {
        !state::is_known(&stage.database, "till").await
    })
    .await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_label_that_the_next_version_has_no_more_is_removed_alone() {
    let stage = Stage::new().await;
    let pots = stage.service(&[]).await;
    pots.shutdown().await;
    let variable = format!("TOA_EVENTS_{}_POTS", stage.namespace.to_uppercase());
    let created = |settings: &mut toa_outbox::Settings| {
        let labels = vec!["created".to_owned()];
        settings.events.insert(variable.clone(), labels);
    };
    let pots = stage.service_with(&[], created).await;
    create(&pots, 5).await;
    let routes = ["amqp/updated", "amqp/deleted"];
    stage.owing_come_to(5, &routes).await;
    // The replica of the last version may count as alive for a moment.
    eventually(PATIENCE, "nobody serves two labels", async || {
        let status = stage.quick(&["status"]).await.ends_with(0);
        status.out.contains("served, but deleted,updated")
    })
    .await;
    let checked = stage.quick(&["check"]).await;
    let line = checked.line("nobody serves its labels deleted, updated");
    let remedy = format!("remove amqp --collection {} --label", stage.outbox());
    assert!(line.contains(&remedy), "{line}");
    let remove = |label| ["sinks", "remove", "amqp", "--yes", "--label", label];
    let served = stage.quick(&remove("created")).await.ends_with(1);
    assert!(served.err.contains("is served by"), "{served:?}");
    let stranger = stage.quick(&remove("boiled")).await.ends_with(2);
    assert!(stranger.err.contains("toa-outbox status"), "{stranger:?}");
    for label in ["updated", "deleted"] {
        let removed = stage.quick(&remove(label)).await.ends_with(0);
        removed.line("5 rows released");
    }
    stage.rows_come_to(5, doc! { "published": true }).await;
    let sink = stage.sink("amqp").await;
    assert_eq!(
        sink["labels"],
        serde_json::json!(["*", "created"]),
        "{sink}"
    );
    pots.shutdown().await;
}

/// The rows of another service owe the same label, which is registered there: that service may only be down.
#[tokio::test]
async fn what_check_advises_to_remove_is_removed_from_that_collection_alone() {
    let stage = Stage::new().await;
    let boiled = |id: &str| owing(row(id, 1), ["amqp/boiled"]);
    stage.insert([boiled("pot")]).await;
    let cups = format!("{}_cups_outbox", stage.namespace);
    let cups = stage.database.collection::<Document>(&cups);
    cups.insert_one(boiled("cup")).await.unwrap();
    state::register(&cups, "amqp/boiled", false).await;
    let outbox = stage.outbox();
    let remove = format!("sinks remove amqp --collection {outbox} --label boiled");
    let checked = stage.quick(&["check"]).await;
    let line = checked.line("1 rows owe amqp/boiled");
    assert!(line.contains(&remove), "{checked:?}");
    let mut remove: Vec<&str> = remove.split(' ').collect();
    remove.push("--yes");
    let removed = stage.quick(&remove).await.ends_with(0);
    removed.line("1 rows released");
    stage.rows_come_to(1, doc! { "published": true }).await;
    let kept = cups.count_documents(doc! { "published": false });
    assert_eq!(kept.await.unwrap(), 1);
}

/// A row is kept for as long as it is owed, and no longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_paused_for_longer_than_the_retention_loses_nothing() {
    let (stage, till) = (Stage::new().await, Till::default());
    let pots = stage
        .service_with(&[("till", &till)], |settings| {
            settings.retention = Some(toa_outbox::Retention::For(Duration::from_secs(1)));
        })
        .await;
    stage.quick(&["sinks", "pause", "till"]).await.ends_with(0);
    stage.stands(&pots, "till").await;
    create(&pots, 9).await;
    stage.owing_come_to(10, &["till/created"]).await;
    // One that is owed to nobody goes, and so the reaper has been there.
    let past = bson::DateTime::from_millis(bson::DateTime::now().timestamp_millis() - 5000);
    let mut done = row("done", 9);
    done.extend(state::done(past));
    stage.insert([done]).await;
    eventually(2 * PATIENCE, "the reaper has been there", async || {
        stage
            .rows()
            .count_documents(doc! { "_id": "done" })
            .await
            .unwrap()
            == 0
    })
    .await;
    stage.rows_come_to(10, doc! { "published": false }).await;
    let sink = stage.sink("till").await;
    assert_eq!(sink["outstanding"], 10);
    assert!(sink["oldest"]["seconds"].as_i64().unwrap() >= 0, "{sink}");
    pots.shutdown().await;
    stage
        .quick(&["sinks", "remove", "till", "--yes"])
        .await
        .ends_with(0)
        .line("10 rows released");
    stage.rows_come_to(0, doc! { "published": false }).await;
    assert!(!state::is_registered(&stage.database, "till").await);
    let paused = state::paused(&stage.database, "till").await;
    assert!(paused.is_none(), "should it come back, it begins anew");
    let listed = stage.quick(&["status", "--json"]).await.ends_with(0).json();
    assert!(
        listed.iter().all(|sink| sink["sink"] != "till"),
        "{listed:?}"
    );
}

/// Ten thousand rows are counted of a kind.
#[tokio::test]
async fn a_number_says_to_programs_too_that_there_may_be_more() {
    let stage = Stage::new().await;
    let rows = stage.rows();
    state::register(&rows, "till/created", false).await;
    let many = |kind: &str| -> Vec<Document> {
        let one = |number| row(format!("{kind}-{number}"), 1);
        (0..10_001).map(one).collect()
    };
    state::insert_dead(&rows, many("dead"), "till/created").await;
    let sink = stage.sink("till").await;
    assert_eq!(
        (&sink["dead"], &sink["deadMore"]),
        (&10_000.into(), &true.into())
    );
    assert_eq!(sink["retryingMore"], false);
    let later = bson::DateTime::from_millis(bson::DateTime::now().timestamp_millis() + 3_600_000);
    state::insert_later(&rows, many("later"), "till/created", later).await;
    let sink = stage.sink("till").await;
    assert_eq!(
        (&sink["retrying"], &sink["retryingMore"]),
        (&10_000.into(), &true.into())
    );
}

#[tokio::test]
async fn init_makes_what_they_need() {
    let stage = Stage::new().await;
    stage.run(&["init", &stage.outbox()]).await.ends_with(0);
    assert!(state::is_indexed(&stage.rows()).await);
}

/// Others have read that it was there: a service of another collection, and one of the same that has no sinks and is no replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_a_service_that_is_gone_stays_removed_beside_others() {
    let (stage, till) = (Stage::new().await, Till::default());
    let pots = stage.service(&[("till", &till)]).await;
    let settings = Settings {
        amqp: vec![stage.amqp.clone()],
        interval: Duration::from_millis(100),
        ..Settings::default()
    };
    let cups = Component::new(&stage.namespace, "cups").labels(Label::system());
    let cups = Outbox::builder(&stage.database, cups, settings);
    let cups = cups.open().await.unwrap();
    let variable = format!("TOA_EVENTS_{}_POTS", stage.namespace.to_uppercase());
    let writer = |settings: &mut Settings| {
        settings.events.insert(variable.clone(), Vec::new());
    };
    let writer = stage.service_with(&[], writer).await;
    pots.shutdown().await;
    eventually(PATIENCE, "it is served no more, and removed", async || {
        let removed = stage.quick(&["sinks", "remove", "till", "--yes"]).await;
        removed.code == Some(0)
    })
    .await;
    assert!(!state::is_registered(&stage.database, "till").await);
    // Time is the subject: the other service reads several times what there is.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!state::is_registered(&stage.database, "till").await);
    cups.shutdown().await;
    writer.shutdown().await;
}
