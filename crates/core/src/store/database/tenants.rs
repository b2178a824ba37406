//! The interface of servers that hold one database for each tenant.
//!
//! See the [glossary](crate::glossary) for *tenant* and *home*.

use std::collections::BTreeSet;

use async_trait::async_trait;

use super::DatabaseRef;
use crate::{error::Result, routing::tenant::Tenant};

/// The databases of a MongoDB cluster, or the schemas of a PostgreSQL database, as seen from the
/// home.
#[async_trait]
pub trait TenantHost: Send + Sync {
    /// Returns the names of all databases, except for the home and those of the server itself.
    async fn list_databases(&self) -> Result<Vec<String>>;

    /// Returns a handle that shares the connections of the home. Sends no request.
    fn open_tenant(&self, tenant: &Tenant) -> DatabaseRef;

    /// Follows the inserts into the outboxes of all [databases](Self::list_databases).
    async fn watch_databases(&self) -> Result<Box<dyn HintFeed>>;
}

/// What makes a database a tenant.
#[derive(Clone)]
pub struct Tenancy {
    pub tenant: Tenant,
    pub home: DatabaseRef,
}

/// Says that an outbox may have a new row. The row may not be committed yet, or ever.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hint {
    pub database: String,
    pub outbox: String,
}

#[async_trait]
pub trait HintFeed: Send {
    /// Returns the hints since the last call, or none after waiting for a fraction of a second.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<BTreeSet<Hint>>;

    /// Returns the hints that it cannot give, for lack of a privilege.
    fn forbidden(&self) -> BTreeSet<Hint> {
        BTreeSet::new()
    }
}
