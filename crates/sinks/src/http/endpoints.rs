//! Webhooks that customers register, as two sinks that the relay drives like any other.
//!
//! ```text
//! outbox ──► FanOut ──► <endpoints>_toa_fanout ──► Deliver ──► each endpoint
//!                                                     └──────► <endpoints>_outbox (`disabled`)
//! ```
//!
//! [`fan_out`] writes one [row] per event and endpoint. [`deliver`] sends those, with each endpoint
//! as a partition, so that attempts, backoff, breakers and key order are the relay's own.
//!
//! See the [glossary](toa_outbox_core::glossary) for *endpoint* and *fan-out*.

mod address;
mod client;
pub(super) mod config;
mod deliver;
mod directory;
mod fan_out;
mod row;
mod standing;

use std::sync::OnceLock;

use toa_outbox_core::{
    error::Error,
    routing::{message::Message, tenant::Tenant},
    sink::BatchError,
    store::DatabaseRef,
};

use crate::config::Databases;

/// Where the endpoints are. The sinks start before the relay has connected.
struct Source {
    table: String,
    databases: OnceLock<Databases>,
}

impl Source {
    /// Returns the tenant in whose own database `message` is, if it is not in the home.
    fn tenant_of<'a>(&self, message: &'a Message) -> Option<&'a Tenant> {
        let has_tenants = self.databases.get().is_some_and(|it| it.has_tenants);
        message.database_tenant().filter(|_| has_tenants)
    }

    fn open(&self, tenant: Option<&Tenant>) -> Result<DatabaseRef, BatchError> {
        let unbound = || BatchError::unavailable("the database is not connected");
        let home = &self.databases.get().ok_or_else(unbound)?.home;
        Ok(match tenant.zip(home.capabilities().tenants) {
            Some((tenant, host)) => host.open_tenant(tenant),
            None => home.clone(),
        })
    }
}

/// Only an error that a message may have caused counts as an attempt.
fn to_batch_error(error: Error) -> BatchError {
    if error.is_missing_table() {
        BatchError::unavailable(format!(
            "{error}; run `toa-outbox init` with this configuration"
        ))
    } else if error.is_outage() || error.is_unauthorized() {
        BatchError::unavailable(error)
    } else {
        BatchError::failed(error)
    }
}
