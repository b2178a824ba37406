//! Saves and deletes endpoints in a SQL table.

use sqlx::Transaction;
use toa_outbox_core::error::Result;
use toa_outbox_sql::{TableName, Writer};

use super::SqlDatabase;
use crate::client::endpoint::{DEFAULT_TABLE, Endpoint, id_taken};

/// The table of [`Endpoint`]s, which `toa-outbox init` creates for a sink with `endpoints`.
///
/// ```no_run
/// # #[cfg(feature = "postgres")]
/// # async fn example(pool: sqlx::PgPool) -> Result<(), toa_outbox::BoxError> {
/// use toa_outbox::{Endpoint, SqlEndpoints};
///
/// let endpoint = Endpoint::new("ep_1", "acme", "https://acme.example", Endpoint::new_secret());
/// let mut tx = pool.begin().await?;
/// SqlEndpoints::new().save(&mut tx, &endpoint).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct SqlEndpoints {
    name: TableName,
}

impl Default for SqlEndpoints {
    fn default() -> Self {
        Self::new()
    }
}

impl SqlEndpoints {
    /// Uses the table `webhook_endpoints`.
    pub fn new() -> Self {
        let name = TableName {
            schema: None,
            table: DEFAULT_TABLE.into(),
        };
        Self { name }
    }

    /// Uses `table`, which may be qualified with a schema.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](crate::Error::Setting) for an invalid name.
    pub fn new_in(table: &str) -> Result<Self> {
        TableName::parse(table).map(|name| Self { name })
    }

    /// Creates or updates `endpoint` in `transaction`. That also enables an endpoint which the
    /// relay has disabled. Other columns of its row are kept.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](crate::Error::Setting) if the endpoint is invalid or its id is
    /// another tenant's. Roll back after [`Error::Store`](crate::Error::Store).
    pub async fn save<DB: SqlDatabase>(
        &self,
        transaction: &mut Transaction<'_, DB>,
        endpoint: &Endpoint,
    ) -> Result<()> {
        let record = endpoint.to_record()?;
        let writer = Writer::new(DB::DIALECT, &self.name);
        let is_saved = writer
            .save_endpoint(DB::erase(transaction), &record)
            .await?;
        is_saved.then_some(()).ok_or_else(id_taken)
    }

    /// Deletes the endpoint `id` in `transaction`, if it is of `tenant`. Returns `true` if it did.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`](crate::Error::Store) if the database fails.
    pub async fn delete<DB: SqlDatabase>(
        &self,
        transaction: &mut Transaction<'_, DB>,
        id: &str,
        tenant: &str,
    ) -> Result<bool> {
        let writer = Writer::new(DB::DIALECT, &self.name);
        writer
            .delete_endpoint(DB::erase(transaction), id, tenant)
            .await
    }
}
