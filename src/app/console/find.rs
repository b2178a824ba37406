//! The search box.

use std::sync::Arc;

use axum::{extract::State, response::Redirect};
use toa_outbox_core::error::Result;
use toa_outbox_relay::admin::lookup::{find_row_id, find_tenant};

use super::{
    Site,
    auth::Session,
    form::{Fields, TENANT_PARAM, url},
    response::HttpError,
};

/// Handles the search box: redirects to the row that `q` is the id or a message id of, or else to
/// the rows with that key. Among tenants, `q` may also be a name, or a part of one.
pub(super) async fn find_row_or_key(
    State(site): State<Arc<Site>>,
    _: Session,
    fields: Fields,
) -> Result<Redirect, HttpError> {
    let text = fields.get("q").unwrap_or_default();
    let (mut console, _) = site.select(&fields).await?;

    if let (Some(directory), Some(patterns)) = (&console.tenants, &console.config.process.tenants) {
        if directory.find(text).await?.is_some() {
            return Ok(Redirect::to(&url("/", [(TENANT_PARAM, text)])));
        }
        if let Some(tenant) = find_tenant(patterns, text) {
            (console, _) = site
                .select(&fields.with(TENANT_PARAM, tenant.as_str()))
                .await?;
        } else if console.outboxes().await?.are_in_tenants(&console.config) {
            return Ok(Redirect::to(&url("/tenants", [("name", text)])));
        }
    }

    let outboxes = console.outboxes().await?;
    let id = find_row_id(&outboxes.handles, text).await?;
    let target = site.render(&console, || match id {
        Some(id) => url("/row", [("id", id.as_str())]),
        None if console.privacy.show_payloads => url("/rows", [("key", text)]),
        None => url("/row", [("id", text)]),
    });
    Ok(Redirect::to(&target))
}
