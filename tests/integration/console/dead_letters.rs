//! Inspecting, replaying and discarding dead letters in the console.

use bson::{Document, doc};
use test_support::{Reply, eventually, servers, state};

use crate::{
    console::{
        browser::Browser,
        fixture::{ConsoleFixture, TIMEOUT, WRITE_TOKEN},
    },
    sidecar::fixture::row,
};

#[tokio::test]
async fn dead_letter_is_inspected_and_replayed() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    let ids = fixture.base.write(3).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;

    // Navigate from the overview to the error and then to the row.
    browser.wait_for("3 deliveries are dead-lettered").await;
    browser.click("Failures").await;
    browser.wait_for("400").await;
    browser.click("3").await;
    browser.click(&ids[0]).await;
    browser.wait_for("Changes").await;
    browser.wait_for("\"glass\"").await;

    fixture.hook.respond_with(|_| Reply::status(204));
    browser.click("Replay").await;
    browser.wait_for("1 delivered").await;
    browser
        .open(&fixture.page(&format!("/row?id={}", ids[0])))
        .await;
    browser.wait_for("delivered").await;

    // Replay the other two through the confirmation page.
    browser.open(&fixture.page("/rows?state=dead")).await;
    browser.click("Replay all matching …").await;
    browser.wait_for("2 dead letters will be replayed").await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;
    browser.click("Overview").await;
    browser.wait_for("No issues found.").await;
    fixture.base.wait_published().await;
    let requests = fixture.hook.requests_with_status(204);
    let bodies: String = requests
        .iter()
        .map(|request| request.text().to_owned())
        .collect();
    assert!(
        ids.iter().all(|id| bodies.contains(id.as_str())),
        "{bodies}"
    );
}

#[tokio::test]
async fn named_event_is_reported_by_name() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    let (id, mut row) = row(doc! {});
    row.insert("event", doc! { "name": "placed", "payload": {} });
    row.extend(doc! { "key": "order-7", "seq": 1_i64 });
    fixture.base.rows().insert_one(row).await.unwrap();

    let line = fixture.sidecar.wait_for_log("message dead-lettered").await;
    assert!(line.contains("placed"), "{line}");
    let selection = format!("{}%7C{id}%7Cshop/placed", fixture.base.rows().name());
    for (path, expected) in [
        ("/metrics".into(), r#"event="placed",kind="rejected"}"#),
        ("/failures".into(), "placed"),
        ("/rows?state=dead&event=placed".into(), "shop/placed"),
        (format!("/row?id={id}"), ">order-7</a>"),
        (
            format!("/review?action=replay&dead_letter={selection}"),
            "1 dead letters",
        ),
    ] {
        eventually(TIMEOUT, &path, async || {
            fixture.sidecar.get(&path).await.1.contains(expected)
        })
        .await;
    }
}

/// RabbitMQ drops messages for an exchange without a bound queue. Other exchanges are unaffected.
#[tokio::test]
async fn exchange_that_never_had_a_consumer_is_a_note() {
    let amqp = servers().await.rabbit.uri();
    let fixture = ConsoleFixture::with_settings(&[("AMQP", amqp.as_str())]).await;
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.open(&fixture.page("/sinks")).await;
    browser.wait_for("it has no queue").await;
    browser.wait_for("healthy").await;
    browser.open(&fixture.page("/failures")).await;
    browser.wait_for("No failed deliveries").await;
}

/// The state is per collection: the same sink is healthy on a second collection.
#[tokio::test]
async fn sink_with_dead_letters_is_not_healthy() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    fixture.base.write(1).await;
    let rows = fixture.base.rows();
    eventually(TIMEOUT, "the row is dead-lettered", async || {
        state::has_dead(&rows).await
    })
    .await;
    let browser = Browser::start().await;
    for path in ["/", "/sinks"] {
        browser.open(&fixture.page(path)).await;
        browser.wait_for("deliveries are dead-lettered").await;
        let text = browser.text().await;
        assert!(!text.contains("healthy"), "{text}");
    }
    fixture.hook.respond_with(|_| Reply::status(204));
    let other = fixture.base.sibling();
    other.write(1).await;
    other.wait_published().await;
    browser.wait_for("healthy").await;
    browser.wait_for("deliveries are dead-lettered").await;
}

#[tokio::test]
async fn discard_requires_confirmation_and_is_audited() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    fixture.base.write(2).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 deliveries are dead-lettered").await;
    browser
        .open(&fixture.page("/rows?state=dead&sink=shop"))
        .await;
    browser.click("Discard all matching …").await;
    browser.wait_for("will be discarded").await;
    assert_eq!(state::dead(&fixture.base.rows()).await.len(), 2);
    browser.click("Discard 2").await;
    browser.wait_for("2 discarded").await;
    browser.wait_for("anna").await;
    assert!(state::dead(&fixture.base.rows()).await.is_empty());
}

#[tokio::test]
async fn cancelling_review_returns_to_previous_page() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let dead = vec![row(Document::new()).1];
    state::insert_dead(&fixture.base.rows(), dead, "shop/created").await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let search = "/rows?state=dead&sink=shop";
    browser.open(&fixture.page(search)).await;
    browser.click("Discard all matching …").await;
    browser.click("Cancel").await;
    browser.wait_for("Discard all matching …").await;
    let url = browser.eval("location.href").await;
    assert_eq!(url, Some(fixture.page(search).into()));
}

/// The row has a second dead letter, on another route, which must remain.
#[tokio::test]
async fn discard_affects_only_selected_deliveries() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let (_, mut dead_row) = row(Document::new());
    dead_row.extend(state::dead_fields(["shop/created", "shop/deleted"]));
    rows.insert_one(dead_row).await.unwrap();
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.wait_for("deliveries are dead-lettered").await;
    browser.open(&fixture.page("/rows?state=dead")).await;
    let script = "[...document.querySelectorAll('tr')]
        .find((row) => row.innerText.includes('shop/created')).querySelector('input').click()";
    browser.eval(script).await;
    browser.click("Discard selected …").await;
    browser.wait_for("to shop/created").await;
    browser.click("Discard 1").await;
    browser.wait_for("1 discarded").await;
    let dead = state::dead(&rows).await;
    let routes: Vec<&str> = dead.iter().map(|letter| letter.route.as_str()).collect();
    assert_eq!(routes, ["shop/deleted"]);
}

/// Proxies such as nginx reject URLs longer than 8 KB.
#[tokio::test]
async fn selecting_full_page_keeps_url_short() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let letters = (0..100).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&rows, letters, "shop/created").await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.open(&fixture.page("/rows?state=dead")).await;
    let script = "document.querySelectorAll('td input').forEach((box) => box.click())";
    browser.eval(script).await;
    browser.click("Discard selected …").await;
    browser.wait_for("100 dead letters will be discarded").await;
    let length = browser.eval("location.href.length").await;
    let length = length.and_then(|length| length.as_u64()).unwrap();
    assert!(length < 1000, "{length}");
    browser.click("Discard 100").await;
    browser.wait_for("100 discarded").await;
    assert!(!state::has_dead(&rows).await);
}

#[tokio::test]
async fn discard_skips_dead_letters_created_after_review() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    fixture.base.write(2).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 deliveries are dead-lettered").await;
    let review = "/review?action=discard&sink=shop";
    browser.open(&fixture.page(review)).await;
    browser.wait_for("will be discarded").await;
    fixture.base.write(1).await;
    let rows = fixture.base.rows();
    eventually(TIMEOUT, "a third row is dead-lettered", async || {
        state::dead(&rows).await.len() == 3
    })
    .await;
    browser.click("Discard 2").await;
    browser.wait_for("2 discarded").await;
    assert_eq!(state::dead(&rows).await.len(), 1);
}

#[tokio::test]
async fn failed_replay_shows_reason() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let dead = vec![row(Document::new()).1];
    state::insert_dead(&fixture.base.rows(), dead, "shop/steeped").await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser
        .open(&fixture.page("/review?action=replay&sink=shop"))
        .await;
    browser.click("Replay 1").await;
    browser.wait_for("the sink no longer has this route").await;
}

#[tokio::test]
async fn bulk_action_size_is_capped() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let letters = (0..20_001).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&fixture.base.rows(), letters, "shop/created").await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser
        .open(&fixture.page("/review?action=replay&sink=shop"))
        .await;
    browser.fill("max_rows", "1").await;
    browser.fill("approval", "OPS-17").await;
    browser.click("Replay 10\u{202f}000+").await;
    browser.wait_for("19\u{202f}999 unchanged").await;
    browser
        .wait_for("repeat the action or narrow the filter")
        .await;
}

#[tokio::test]
async fn bulk_replay_runs_in_background_and_can_stop() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let letters: Vec<Document> = (0..9000).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&rows, letters, "shop/created").await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let reason = state::dead(&rows).await[0].error.replace(' ', "+");
    let review = format!("/review?action=replay&sink=shop&reason={reason}");
    browser.open(&fixture.page(&review)).await;
    browser
        .wait_for("Approval is required for more than 100 rows")
        .await;
    browser.fill("approval", "OPS-17").await;
    browser.click("Replay 9\u{202f}000").await;
    browser.wait_for("of 9\u{202f}000").await;
    browser.open(&fixture.page("/sinks")).await;
    eventually(TIMEOUT, "the first batch is replayed", async || {
        let dead = doc! { "dead.sink": "shop" };
        rows.count_documents(dead).await.unwrap() < 9000
    })
    .await;
    browser.open(&fixture.page("/actions")).await;
    browser.click("Stop").await;
    browser.wait_for("unchanged").await;
    let dead = state::dead(&rows).await.len();
    assert!((1..9000).contains(&dead), "{dead}");
    assert!(state::is_approved(&fixture.base.database, "shop", "OPS-17").await);
}

#[tokio::test]
async fn discarded_dead_letters_are_listed_and_replayable() {
    let fixture = ConsoleFixture::new().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    let ids = fixture.base.write(3).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.wait_for("3 deliveries are dead-lettered").await;
    browser
        .open(&fixture.page("/review?action=discard&sink=shop"))
        .await;
    browser.click("Discard 3").await;
    browser.wait_for("3 discarded").await;
    fixture.hook.respond_with(|_| Reply::status(204));

    browser.open(&fixture.page("/rows?state=skipped")).await;
    browser.click(&ids[0]).await;
    browser.wait_for("an operator discarded it").await;
    browser.click("Replay").await;
    browser.wait_for("1 delivered").await;

    browser.open(&fixture.page("/rows?state=skipped")).await;
    browser.click("Replay all matching …").await;
    browser
        .wait_for("2 skipped deliveries will be replayed")
        .await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;
}
