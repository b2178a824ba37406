//! Inspecting, replaying and discarding dead letters in the console.

use bson::doc;
use test_support::{
    EVENT, Fixture, Reply, event, eventually,
    features::seeded::{created, keyed},
    row, state, store_test, with,
};

use super::{Console, TIMEOUT, WRITE_TOKEN, events};

#[store_test(mongodb, sqlite)]
async fn dead_letter_is_inspected_and_replayed() {
    let console = Console::new().await;
    console.hook.respond_with(|_| Reply::status(400));
    let rows = (0..3).map(|_| created(&console, bson::Uuid::new(), 0));
    let ids = console.insert_all(rows.collect()).await;
    let browser = console.sign_in(WRITE_TOKEN).await;

    // Navigate from the overview to the error and then to the row.
    browser.wait_for("3 dead").await;
    browser.click("Failures").await;
    browser.wait_for("400").await;
    browser.click("3").await;
    browser.click(&ids[0]).await;
    if console.store.is_mongo() {
        browser.wait_for("Changes").await;
    }
    browser.wait_for("\"clay\"").await;

    console.hook.respond_with(|_| Reply::status(204));
    browser.click("Replay").await;
    browser.wait_for("1 delivered").await;
    browser
        .open(&console.page(&format!("/row?id={}", ids[0])))
        .await;
    browser.wait_for("delivered").await;

    // Replay the other two through the confirmation page.
    browser.open(&console.page("/rows?state=dead")).await;
    browser.click("Replay all matching …").await;
    browser.wait_for("2 dead letters will be replayed").await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;
    browser.click("Overview").await;
    browser.wait_for("No issues found.").await;
    console.wait_published().await;
    let received = console.received("shop");
    assert!(ids.iter().all(|id| received.contains(id)), "{received:?}");
}

#[store_test(mongodb, sql)]
async fn named_event_is_reported_by_name() {
    let console = Console::ordered().await;
    console.hook.respond_with(|_| Reply::status(400));
    let row = keyed(event(EVENT, doc! {}), "order-7");
    let id = console
        .insert(with(row, doc! { "key": "order-7", "seq": 1_i64 }))
        .await;

    let line = console.sidecar.wait_for_log("message dead-lettered").await;
    assert!(line.contains("placed"), "{line}");
    let selection = format!("{}%7C{id}%7Cshop/placed", console.outbox);
    for (path, expected) in [
        ("/metrics".into(), r#"event="placed",kind="rejected"}"#),
        ("/failures".into(), "placed"),
        ("/rows?state=dead&event=placed".into(), ">placed</td>"),
        (format!("/row?id={id}"), ">order-7</a>"),
        (
            format!("/review?action=replay&dead_letter={selection}"),
            "1 dead letter",
        ),
    ] {
        eventually(TIMEOUT, &path, async || {
            console.sidecar.get(&path).await.1.contains(expected)
        })
        .await;
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn message_that_waits_for_a_consumer_is_an_issue_but_no_failure() {
    let console = Console::start(Fixture::new().await.with_broker().await).await;
    console.write(1).await;
    console.wait_published().await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page("/sinks")).await;
    browser.click("1 issue").await;
    browser.wait_for("waits for a consumer").await;
    browser.open(&console.page("/failures")).await;
    browser.wait_for("No failed deliveries").await;
}

/// The state is per outbox: the same sink is healthy on a second outbox.
#[store_test(mongodb, sqlite, nightly)]
async fn sink_with_dead_letters_is_not_healthy() {
    let console = Console::new().await;
    console.hook.respond_with(|_| Reply::status(400));
    console.write(1).await;
    console.wait_dead(1).await;
    let browser = console.browse("/").await;
    for (path, issue) in [("/", "1 dead"), ("/sinks", "1 issue")] {
        browser.open(&console.page(path)).await;
        browser.wait_for(issue).await;
        let text = browser.text().await;
        assert!(!text.contains("healthy"), "{text}");
    }
    console.hook.respond_with(|_| Reply::status(204));
    let other = console.sibling("tea_cups_outbox").init().await;
    other.write(1).await;
    other.wait_published().await;
    browser.wait_for("healthy").await;
    browser.click("1 issue").await;
    browser.wait_for("1 delivery is dead-lettered").await;
}

#[store_test(mongodb, sqlite, nightly)]
async fn discard_requires_confirmation_and_is_audited() {
    let console = Console::new().await;
    console.hook.respond_with(|_| Reply::status(400));
    console.write(2).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 dead").await;
    browser
        .open(&console.page("/rows?state=dead&sink=shop"))
        .await;
    browser.click("Discard all matching …").await;
    browser.wait_for("will be discarded").await;
    assert_eq!(console.dead().await.len(), 2);
    browser.click("Discard 2").await;
    browser.wait_for("2 discarded").await;
    browser.wait_for("anna").await;
    assert!(console.dead().await.is_empty());
}

#[store_test(mongodb, sqlite, nightly)]
async fn cancelling_review_returns_to_previous_page() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(1).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    let search = "/rows?state=dead&sink=shop";
    browser.open(&console.page(search)).await;
    browser.click("Discard all matching …").await;
    browser.click("Cancel").await;
    browser.wait_for("Discard all matching …").await;
    let url = browser.eval("location.href").await;
    assert_eq!(url, Some(console.page(search).into()));
}

/// The row has a second dead letter, on another route, which must remain.
#[store_test(mongodb, nightly)]
async fn discard_affects_only_selected_deliveries() {
    let console = Console::new().await;
    console.publish_row().await;
    let dead = state::dead_fields(["shop/created", "shop/deleted"]);
    console.insert(with(row(doc! {}), dead)).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 dead").await;
    browser.open(&console.page("/rows?state=dead")).await;
    let script = "[...document.querySelectorAll('tr')]
        .find((row) => row.innerText.includes('shop/created')).querySelector('input').click()";
    browser.eval(script).await;
    browser.click("Discard selected …").await;
    browser.wait_for("to shop/created").await;
    browser.click("Discard 1").await;
    browser.wait_for("1 discarded").await;
    let dead = console.dead().await;
    let routes: Vec<&str> = dead.iter().map(|letter| letter.route.as_str()).collect();
    assert_eq!(routes, ["shop/deleted"]);
}

/// Proxies such as nginx reject URLs longer than 8 KB.
#[store_test(mongodb, sqlite, nightly)]
async fn selecting_full_page_keeps_url_short() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(100).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page("/rows?state=dead")).await;
    let script = "document.querySelectorAll('td input').forEach((box) => box.click())";
    browser.eval(script).await;
    browser.click("Discard selected …").await;
    browser.wait_for("100 dead letters will be discarded").await;
    let length = browser.eval("location.href.length").await;
    let length = length.and_then(|length| length.as_u64()).unwrap();
    assert!(length < 1000, "{length}");
    browser.click("Discard 100").await;
    browser.wait_for("100 discarded").await;
    assert!(console.dead().await.is_empty());
}

#[store_test(mongodb, sqlite, nightly)]
async fn discard_skips_dead_letters_created_after_review() {
    let console = Console::new().await;
    console.hook.respond_with(|_| Reply::status(400));
    console.write(2).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 dead").await;
    let review = "/review?action=discard&sink=shop";
    browser.open(&console.page(review)).await;
    browser.wait_for("will be discarded").await;
    console.write(1).await;
    console.wait_dead(3).await;
    browser.click("Discard 2").await;
    browser.wait_for("2 discarded").await;
    assert_eq!(console.dead().await.len(), 1);
}

#[store_test(mongodb, nightly)]
async fn failed_replay_shows_reason() {
    let console = Console::new().await;
    console.publish_row().await;
    console
        .insert_dead(vec![row(doc! {})], "shop/steeped")
        .await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser
        .open(&console.page("/review?action=replay&sink=shop"))
        .await;
    browser.click("Replay 1").await;
    browser
        .wait_for("the sink no longer selects this event")
        .await;
}

#[store_test(mongodb, nightly)]
async fn bulk_action_selects_every_match() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(20_001).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser
        .open(&console.page("/review?action=replay&sink=shop"))
        .await;
    browser.fill("max_rows", "1").await;
    browser.fill("approval", "OPS-17").await;
    browser.click("Replay 10\u{202f}000+").await;
    browser.wait_for("20\u{202f}000 remaining").await;
}

#[store_test(mongodb, nightly)]
async fn bulk_replay_runs_in_background_and_can_stop() {
    let console = Console::new().await;
    console.publish_row().await;
    let ids = console.insert_dead(events(4000), "shop/*").await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    let reason = console.dead().await[0].error.replace(' ', "+");
    let review = format!("/review?action=replay&sink=shop&reason={reason}");
    browser.open(&console.page(&review)).await;
    browser
        .wait_for("Approval is required for more than 100 rows")
        .await;
    browser.fill("approval", "OPS-17").await;

    // A transaction on one row of the second batch holds the replay up.
    let mut session = console.mongo().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let rows = console.collection();
    let held = doc! { "_id": console.row(&ids[1500]).await.get("_id") };
    rows.delete_one(held).session(&mut session).await.unwrap();

    browser.click("Replay 4\u{202f}000").await;
    browser.wait_for("1\u{202f}000 of 4\u{202f}000").await;
    browser.click("Stop").await;
    browser.wait_for("Stopping…").await;
    session.abort_transaction().await.unwrap();

    browser.wait_for("stopped by anna").await;
    browser.wait_for("2\u{202f}000 remaining").await;
    assert_eq!(console.dead().await.len(), 2000);
    let approval = doc! { "approval": "OPS-17", "sink": "shop" };
    assert_eq!(console.store.records(&approval).await.len(), 1);
}

#[store_test(mongodb, sqlite, nightly)]
async fn discarded_dead_letters_are_listed_and_replayable() {
    let console = Console::new().await;
    console.hook.respond_with(|_| Reply::status(400));
    let ids = console.write(3).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("3 dead").await;
    browser
        .open(&console.page("/review?action=discard&sink=shop"))
        .await;
    browser.click("Discard 3").await;
    browser.wait_for("3 discarded").await;
    console.hook.respond_with(|_| Reply::status(204));

    browser.open(&console.page("/rows?state=skipped")).await;
    browser.click(&ids[0]).await;
    browser.wait_for("an operator discarded it").await;
    browser.click("Replay").await;
    browser.wait_for("1 delivered").await;

    browser.open(&console.page("/rows?state=skipped")).await;
    browser.click("Replay all matching …").await;
    browser
        .wait_for("2 skipped deliveries will be replayed")
        .await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;
}
