//! The search box.

use std::sync::Arc;

use axum::{extract::State, response::Redirect};
use toa_outbox_core::error::Result;
use toa_outbox_relay::admin::lookup::find_row_id;

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    response::HttpError,
};

/// Handles the search box: redirects to the row that `q` is the id or a message id of, or else to
/// the rows with that key.
pub(super) async fn find_row_or_key(
    State(console): State<Arc<Console>>,
    _: Session,
    fields: Fields,
) -> Result<Redirect, HttpError> {
    let text = fields.get("q").unwrap_or_default();
    let outboxes = console.outboxes().await?;
    let target = match find_row_id(&outboxes.handles, text).await? {
        Some(id) => url("/row", [("id", id.as_str())]),
        None if console.privacy.show_payloads => url("/rows", [("key", text)]),
        None => url("/row", [("id", text)]),
    };
    Ok(Redirect::to(&target))
}
