//! The ids by which consumers know a row.

use bson::doc;

use crate::{EVENT, Fixture, event, with};

/// Needs escaping in every kind of message id.
pub const ROW: &str = "order 7/a.b";

/// Delivers [`ROW`], and returns its `webhook-id`, its `toa-row` header and its CloudEvents id.
pub async fn deliver(fixture: &Fixture) -> [String; 3] {
    let row = with(event(EVENT, 1), doc! { "_id": ROW });
    fixture.insert(row).await;
    fixture.wait_received("shop", &[ROW]).await;

    let request = &fixture.requests("shop")[0];
    [
        request.header("webhook-id").to_owned(),
        request.header("toa-row").to_owned(),
        format!("order%207/a%2Eb.{EVENT}"),
    ]
}
