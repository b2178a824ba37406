//! The overview's charts, compared with what a receiver counted.

use bson::{DateTime, Document, doc};
use test_support::{Reply, eventually, state};

use crate::{
    console::{
        browser::Browser,
        fixture::{ConsoleFixture, READ_TOKEN, TIMEOUT},
    },
    sidecar::fixture::row,
};

/// Returns the total that is shown above a chart, without thousands separators.
async fn shown_total(browser: &Browser, chart: &str) -> Option<String> {
    let script = format!("document.querySelector('[data-sink=shop] .{chart} strong')?.innerText");
    let text = browser.eval(&script).await?;
    Some(text.as_str()?.replace('\u{202f}', ""))
}

async fn wait_for_receiver_totals(browser: &Browser, fixture: &ConsoleFixture) {
    for (chart, status) in [("delivered", 204), ("failed", 422)] {
        eventually(TIMEOUT, "the chart matches the receiver", async || {
            let received = fixture.hook.requests_with_status(status).len();
            let shown = shown_total(browser, chart).await;
            if shown == Some(received.to_string()) {
                Ok(())
            } else {
                Err(format!("{chart}: shown {shown:?}, received {received}"))
            }
        })
        .await;
    }
}

#[tokio::test]
async fn charts_match_receiver_across_instances() {
    let fixture = ConsoleFixture::new().await;
    let (base, hook) = (&fixture.base, &fixture.hook);
    hook.respond_with(|request| {
        let is_invalid = request.text().contains("invalid-pot");
        Reply::status(if is_invalid { 422 } else { 204 })
    });
    fixture.publish_row().await;
    let url = hook.url("/events");
    let second = base.sidecar_with_config(&format!(
        "[[sink]]\nname = \"shop\"\nkind = \"http\"\nevents = [\"*\"]\nurl = \"{url}\"\n"
    ));
    base.wait_for_lanes(&second).await;

    let material = |index: u32| {
        if index % 200 == 7 {
            "invalid-pot"
        } else {
            "clay"
        }
    };
    let burst = (0..1000).map(|index| row(doc! { "material": material(index) }).1);
    let rows = base.rows();
    rows.insert_many(burst.collect::<Vec<_>>()).await.unwrap();
    eventually(TIMEOUT, "the burst is processed", async || {
        hook.requests_with_status(204).len() >= 996 && state::dead(&rows).await.len() == 5
    })
    .await;
    let browser = fixture.sign_in(READ_TOKEN).await;
    browser.open(&fixture.page("/")).await;
    wait_for_receiver_totals(&browser, &fixture).await;
    let stats = base.database.collection::<Document>("outbox_stats");
    let instances = stats.distinct("_id.instance", doc! {}).await.unwrap();
    assert_eq!(instances.len(), 2);

    // The counts of an instance outlive it.
    assert!(second.stop().await.success());
    let before = hook.requests_with_status(204).len();
    base.write(1).await;
    eventually(TIMEOUT, "another row is delivered", async || {
        hook.requests_with_status(204).len() > before
    })
    .await;
    wait_for_receiver_totals(&browser, &fixture).await;

    // Instances poll for the pause, so the first few rows may still be delivered.
    state::pause(&base.database, "shop").await;
    eventually(TIMEOUT, "the paused sink shows its lag", async || {
        let mut overdue = row(doc! {}).1;
        overdue.insert("pending", DateTime::now().timestamp_millis() - 7_260_000);
        rows.insert_one(overdue).await.unwrap();
        let lag = shown_total(&browser, "lag").await;
        lag.is_some_and(|lag| lag.starts_with("2h "))
    })
    .await;
}
