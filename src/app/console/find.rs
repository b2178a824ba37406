//! The search box.

use std::sync::Arc;

use axum::{extract::State, response::Redirect};

use super::{
    Console,
    auth::Session,
    form::{Fields, url},
    response::HttpError,
};
use crate::{error::Result, store::StoredId};

/// Handles the search box: redirects to the row whose id is `q`, or else to the rows with that key.
pub(super) async fn find_row_or_key(
    State(console): State<Arc<Console>>,
    _: Session,
    fields: Fields,
) -> Result<Redirect, HttpError> {
    let text = fields.get("q").unwrap_or_default();
    let is_key = console.privacy.show_payloads && !has_row(&console, text).await?;
    Ok(Redirect::to(&if is_key {
        url("/rows", [("key", text)])
    } else {
        url("/row", [("id", text)])
    }))
}

async fn has_row(console: &Console, id: &str) -> Result<bool> {
    let outboxes = console.outboxes().await?;
    let ids = StoredId::candidates(id);
    for outbox in &outboxes.handles {
        if !outbox.store.summaries(&ids).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
