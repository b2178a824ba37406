//! The application's table of endpoints, and the rows that the relay itself writes.
//!
//! See the [glossary](crate::glossary) for *endpoint* and *fan-out*.

use async_trait::async_trait;

use crate::{
    error::Result,
    model::{event::NamedEvent, row::Sequence, sink::endpoint::EndpointRecord},
};

#[derive(Clone, Copy)]
pub enum EndpointQuery<'a> {
    All,
    Ids(&'a [&'a str]),
    Tenants(&'a [&'a str]),
}

/// The relay reads the records, and never changes one.
#[async_trait]
pub trait EndpointStore: Send + Sync {
    /// Returns at least the matching records that were committed before the call, in any order.
    async fn find_endpoints(
        &self,
        table: &str,
        query: EndpointQuery<'_>,
    ) -> Result<Vec<EndpointRecord>>;

    /// Creates the table and its index. Idempotent.
    async fn create_endpoints(&self, table: &str) -> Result<()>;

    /// Fails unless this user can read the table, and write what the relay derives from it. Changes
    /// nothing.
    async fn check_endpoints(&self, table: &str) -> Result<()>;

    /// Inserts those of `rows` whose ids are new to `outbox`. They are due at once. Afterwards all
    /// of them are durable.
    async fn insert_missing(&self, outbox: &str, rows: Vec<DerivedRow>) -> Result<()>;
}

/// A row whose id follows from its cause, so that writing it again changes nothing.
pub struct DerivedRow {
    pub id: String,
    pub lane: u8,
    pub sequence: Option<Sequence>,
    /// Its key is text or null.
    pub event: NamedEvent,
}
