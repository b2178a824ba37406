//! A tenant's backlog delays only that tenant.

use bson::{Document, doc};
use test_support::{
    EVENT, Fixture, event,
    features::{routing::numbered, seeded::keyed},
    store_test,
};

/// A backlog has 750 rows in flight to a webhook.
const MAX_OVERTAKING: usize = 500;

/// Writes one row while another tenant has a backlog, and counts the deliveries that precede it.
async fn assert_passes_backlog(options: &str, new_row: fn(usize) -> Document) {
    let options = format!("{options}\nrate_limit = {{ requests = 20, per = '1s' }}");
    let home = Fixture::empty()
        .await
        .with_tenants()
        .with_sink("hook", &options);
    let (busy, quiet) = (
        home.create_tenant("busy").await,
        home.create_tenant("quiet").await,
    );
    // Building indexes can take long on a busy server.
    let (busy, quiet) = (busy.init().await, quiet.init().await);
    busy.insert_all((0..2000).map(new_row).collect()).await;

    let _sidecar = home.start().ready().await;
    home.wait_distinct("hook", 40).await;
    let ids = quiet.qualify(&[quiet.insert(new_row(0)).await]);
    let before = home.received("hook").len();
    home.wait_received("hook", &ids).await;

    let position = home.received("hook").iter().position(|id| *id == ids[0]);
    let overtaking = position.unwrap().saturating_sub(before);
    assert!(overtaking < MAX_OVERTAKING, "{overtaking} rows went first");
}

#[store_test(mongodb, postgres)]
async fn event_passes_the_backlog_of_another_tenant() {
    assert_passes_backlog("", |_| event(EVENT, doc! {})).await;
}

#[store_test(mongodb)]
async fn event_in_key_order_passes_the_backlog_of_another_tenant() {
    assert_passes_backlog("order = 'key'", |index| {
        let key = format!("key-{index}");
        numbered(keyed(event(EVENT, doc! {}), &*key), &key, index % 128, 1)
    })
    .await;
}
