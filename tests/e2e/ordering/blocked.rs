//! Rows that an ordered sink cannot read or render: how they are reported, and released.

use aws_lc_rs::digest::{SHA256, digest};
use bson::{Binary, Bson, spec::BinarySubtype};
use test_support::store_test;

use super::*;

/// Returns a row that cannot be read until [`repair`] is called.
fn unreadable(fixture: &Fixture) -> Document {
    let fields = match fixture.store {
        Store::Mongo(_) => doc! { "event": { "state": "a text" } },
        Store::Sql(_) => doc! { "digest": "abcd" },
    };
    with(event(EVENT, 1), fields)
}

async fn repair(fixture: &Fixture, row: &Document) {
    let fields = doc! { "event.state": { "temperature": 20 } };
    edit_row(fixture, row, fields, "digest = NULL").await;
}

/// The audit sink allows no gaps and waits for the repair. The commit-ordered sink continues.
#[store_test(mongodb, sql)]
async fn repaired_row_reaches_ordered_sinks() {
    // On MongoDB, `init` would add a validator that refuses the unreadable row.
    let fixture = without_outbox(COMMIT).await.with_sink("audit", AUDIT);
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_distinct(SINK, 1).await;
    fixture.wait_distinct("audit", 1).await;
    let row = unreadable(&fixture);
    let id = fixture.insert(row.clone()).await;
    fixture.write(3).await;
    fixture.wait_distinct(SINK, 4).await;
    repair(&fixture, &row).await;
    for sink in [SINK, "audit"] {
        fixture.wait_distinct(sink, 5).await;
        assert!(fixture.received(sink).contains(&id));
    }
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

fn row_with_digest(fixture: &Fixture) -> Document {
    if !fixture.store.is_mongo() {
        let digest = digest(&SHA256, format!("{EVENT}\n\n\n1").as_bytes());
        return with(event(EVENT, 1), doc! { "digest": hex::encode(digest) });
    }
    let event = doc! { "input": null, "origin": null, "state": {}, "trailers": null };
    let bytes = digest(&SHA256, &event.to_vec().unwrap()).as_ref().to_vec();
    let subtype = BinarySubtype::Generic;
    with(
        row(doc! {}),
        doc! { "digest": Bson::from(Binary { subtype, bytes }) },
    )
}

#[store_test(mongodb, sql)]
async fn disabling_integrity_releases_rows_to_ordered_sinks() {
    let fixture = with_sink(COMMIT).await.with_sink("audit", AUDIT);
    let start = |options| fixture.start_with(&(fixture.declaration(options) + &fixture.config));
    // Register the sinks first, so that the rows are outstanding for them.
    let strict = start("integrity = true").ready().await;
    fixture.insert_all(changes(&fixture, 5)).await;
    fixture.insert(row_with_digest(&fixture)).await;
    fixture.wait_distinct(SINK, 1).await;
    assert!(strict.stop().await.success());
    let lenient = start("");
    fixture.wait_distinct(SINK, 6).await;
    fixture.wait_distinct("audit", 6).await;
    fixture.wait_published().await;
    assert!(lenient.stop().await.success());
}

/// Starts a sink that never skips a row, and writes three rows. Returns the second, which blocks it
/// until [`repair`] is called: its label fails to render, or on a SQL store it is unreadable.
async fn start_blocked() -> (Fixture, Sidecar, Document) {
    let mut fixture = Fixture::new().await;
    let rows = if fixture.store.is_mongo() {
        let label = "[[component.label]]\nname = 'hot'\npayload = \"{'t': state.temperature}\"";
        fixture.declare(&format!("labels = []\n{label}"));
        let options = format!("{COMMIT}\nevents = ['*.hot']\nretry = 'forever'");
        fixture.add_sink(SINK, &options);
        ["temperature", "temp", "temperature"].map(|field| row(doc! { field: 20 }))
    } else {
        fixture.declare("");
        fixture.add_sink(SINK, AUDIT);
        [event(EVENT, 1), unreadable(&fixture), event(EVENT, 1)]
    };
    let sidecar = fixture.start();
    sidecar.wait_for_log(OWNER_LOG).await;
    fixture.insert_all(rows.to_vec()).await;
    fixture.wait_distinct(SINK, 1).await;
    let [_, bad_row, _] = rows;
    (fixture, sidecar, bad_row)
}

#[store_test(mongodb, sql)]
async fn blocking_row_is_reported_once() {
    let (fixture, sidecar, bad_row) = start_blocked().await;
    let id = id(&bad_row);
    sidecar.wait_for_log(&id).await;
    let issue_since = async || {
        let status = sink_status(&fixture).await;
        let mut issues = status["issues"].as_array()?.iter();
        let issue =
            issues.find(|issue| fixture.store.is_mongo() || issue["kind"] != "unreadable_rows")?;
        let is_named = issue["cause"].to_string().contains(&id);
        is_named.then(|| issue["since"].as_str().expect("a time").to_owned())
    };
    // The sidecar logs the row first and saves the failure to the registry afterwards.
    let blocked_since = eventually(TIMEOUT, "`status` names the row", &issue_since).await;
    let before = sidecar.logs("").len();
    // A sink that restarted every second would log on each restart.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let new_lines = sidecar.logs("").split_off(before);
    assert!(new_lines.len() <= 2, "{new_lines:#?}");
    assert_eq!(issue_since().await, Some(blocked_since));
    repair(&fixture, &bad_row).await;
    fixture.wait_distinct(SINK, 3).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn lag_grows_while_ordered_sink_is_blocked() {
    let (_fixture, sidecar, _) = start_blocked().await;
    eventually(TIMEOUT, "the cursor lag reaches 2 s", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let parse_lag = |line: &str| {
            let sample = line.strip_prefix("toa_outbox_cursor_lag_seconds{")?;
            sample.rsplit(' ').next()?.parse::<f64>().ok()
        };
        metrics.lines().filter_map(parse_lag).any(|lag| lag >= 2.0)
    })
    .await;
    assert!(sidecar.stop().await.success());
}
