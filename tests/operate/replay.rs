//! `replay` of delivered and outstanding rows. Dead letters are covered in `dead.rs`.

use std::time::Duration;

use bson::doc;

use crate::{
    stage::{Stage, owing, published, row},
    support::{Checker, state},
    till::{Conduct, Till, create},
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_resends_a_row_that_is_outstanding_for_another_sink() {
    let (stage, till) = (Stage::new().await, Till::that(Conduct::Fails));
    let created = Checker::bind(&stage.amqp, &stage.exchange("created")).await;
    let pots = stage.service(&[("till", &till)]).await;
    create(&pots, 1).await;
    created.wait_for(1, TIMEOUT).await;
    stage.failed_come_to(1, 0).await;
    stage.owing_come_to(1, &["till/created"]).await;
    let outstanding = async || {
        stage
            .quick(&["list", "--json"])
            .await
            .ends_with(0)
            .json()
            .remove(0)
    };
    let before = outstanding().await;
    let id = before["id"].as_str().unwrap();

    for (args, messages) in [([id, "--json"], 2), (["--state", "delivered"], 3)] {
        let replay = [&["replay", "--sink", "amqp"], &args[..]].concat();
        let ran = stage.quick(&replay).await.ends_with(0);
        assert_eq!(ran.err, "", "a relay is running");
        crate::support::eventually(TIMEOUT, "the row is resent", async || {
            created.count() == messages
        })
        .await;
        stage.owing_come_to(1, &["till/created"]).await;
        assert_eq!(outstanding().await["outstanding"], before["outstanding"]);
    }

    // A bare id retries the unfinished delivery and does not resend the delivered one.
    till.now(Conduct::Takes);
    let ran = stage.quick(&["replay", id]).await.ends_with(0);
    ran.line("replayed 1 rows (1 deliveries");
    stage.rows_come_to(1, doc! { "published": true }).await;
    assert_eq!((till.taken().len(), created.count()), (1, 3));
    pots.shutdown().await;
}

#[tokio::test]
async fn replay_reports_unchanged_ids_and_missing_relays() {
    let stage = Stage::new().await;
    state::register(&stage.rows(), "amqp/created", false).await;
    let partial = owing(row("partial", 1), ["amqp/created"]);
    stage
        .insert([published(row("done", 1)), row("scheduled", -3600), partial])
        .await;
    let stored = async |id: &str| stage.rows().find_one(doc! { "_id": id }).await.unwrap();

    for id in ["scheduled", "partial"] {
        let before = stored(id).await;
        let ran = stage.run(&["replay", id]).await.ends_with(1);
        ran.line("skipped: already outstanding");
        assert_eq!(stored(id).await, before);
    }
    let ran = stage.run(&["replay", "done", "missing"]).await.ends_with(1);
    ran.line("replayed 1 rows");
    assert!(ran.err.contains("missing: no such row"), "{ran:?}");
    assert!(
        ran.err.contains("no relay is running for sink amqp"),
        "{ran:?}"
    );
    let done = stored("done").await.unwrap();
    assert_eq!(state::owed(&done), state::Owed::only(["amqp/created"]));
    assert!(state::done_at(&done).is_none(), "{done}");
}

#[tokio::test]
async fn replay_respects_filter_limit_dry_run_and_approval() {
    let stage = Stage::new().await;
    for route in ["amqp/created", "till/updated"] {
        state::register(&stage.rows(), route, false).await;
    }
    stage
        .insert((0..150).map(|number| published(row(format!("row-{number}"), 1))))
        .await;
    let replay = async |args: &[&str]| {
        let common = ["replay", "--state", "delivered", "--label", "created"];
        stage.run(&[&common, args].concat()).await
    };
    let reopened = async || state::count_owing(&stage.rows(), &["amqp/created"]).await;

    let dry = replay(&["--dry-run", "--limit", "2"]).await.ends_with(0);
    dry.line("would replay 2 rows (2 deliveries");
    assert!(dry.err.contains("more rows match"), "{dry:?}");
    let refused = replay(&["--limit", "0"]).await.ends_with(2);
    assert!(refused.err.contains("--approval"), "{refused:?}");
    replay(&["--until", "1h"])
        .await
        .ends_with(0)
        .line("replayed 0 rows");
    assert_eq!(reopened().await, 0);

    replay(&["--where", r#"{"_id": "row-7"}"#])
        .await
        .ends_with(0);
    assert_eq!(reopened().await, 1);
    replay(&["--max-rows", "9"]).await.ends_with(0);
    assert_eq!(reopened().await, 10);
    replay(&["--since", "1h", "--limit", "0", "--approval", "OPS-17"])
        .await
        .ends_with(0);
    assert_eq!(reopened().await, 150);
}

#[tokio::test]
async fn arguments_are_printed_without_passwords() {
    let stage = Stage::new().await;
    stage.insert([row("x", 1)]).await;
    let uri = "mongodb://me:hunter2@db/tea";
    for (args, code) in [
        (&["show", uri][..], 1),
        (&["replay", uri], 1),
        (&["discard", uri, "--json"], 1),
        (&["replay", "x", "--sink", uri], 2),
        (&["list", "--component", uri], 2),
    ] {
        let ran = stage.run(args).await.ends_with(code);
        let text = format!("{}{}", ran.out, ran.err);
        assert!(
            text.contains("db/tea") && !text.contains("hunter2"),
            "{ran:?}"
        );
    }
}
