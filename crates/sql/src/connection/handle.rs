//! A handle to one schema of a database. The layers above add their own requests to it.

use std::sync::Arc;

use toa_outbox_core::{
    error::{Error, Result},
    routing::tenant::Tenant,
    store::tenants::Tenancy,
};
use tokio::{sync::Mutex, time::Instant};

use super::{
    file::DatabaseFile,
    pool::{Pool, Priority},
    renewal_log::RenewalLog,
};
use crate::{
    dialect::Dialect,
    error::{ConnectionError, store_error},
    names::TableName,
};

#[derive(Clone)]
pub struct SqlHandle {
    pub(crate) dialect: Dialect,
    pub(crate) name: String,
    /// `None` for the connection's default schema.
    pub(crate) schema: Option<String>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) priority: Priority,
    pub(crate) renewals: Arc<RenewalLog>,
    /// When the next write to many rows of a SQLite file may start.
    pub(crate) next_batch_at: Arc<Mutex<Instant>>,
    pub(crate) tenancy: Option<Tenancy>,
}

impl SqlHandle {
    /// Sends no request. `name` is that of the database that `pool` connects to.
    pub(crate) fn new(pool: Arc<Pool>, name: Option<&str>, schema: Option<&str>) -> Result<Self> {
        let dialect = pool.connector.dialect;
        if let Some(schema) = schema {
            TableName::check_schema(schema, dialect)?;
        }

        // A schema of MySQL is a database.
        let name = schema
            .filter(|_| dialect == Dialect::MySql)
            .or(name)
            .ok_or_else(|| Error::setting("database", "not set", "", "name it in the URL"))?;

        Ok(Self {
            dialect,
            name: name.to_owned(),
            schema: schema.map(str::to_owned),
            pool,
            priority: Priority::Normal,
            renewals: Arc::default(),
            next_batch_at: Arc::new(Mutex::new(Instant::now())),
            tenancy: None,
        })
    }

    /// Returns a handle to the schema of `tenant`, whose home this one is.
    pub(crate) fn for_tenant(&self, tenant: &Tenant) -> Self {
        Self {
            schema: Some(tenant.to_string()),
            tenancy: Some(Tenancy {
                tenant: tenant.clone(),
                home: Arc::new(self.clone()),
            }),
            ..self.clone()
        }
    }

    /// Returns a handle for requests that must not queue behind polls and updates.
    pub(crate) fn prioritized(&self) -> Self {
        Self {
            priority: Priority::High,
            ..self.clone()
        }
    }

    /// Returns the schema of PostgreSQL that unqualified names refer to. Valid after a request.
    pub(crate) fn current_schema(&self) -> Option<&str> {
        let default = self.pool.connector.default_schema.get();
        self.schema.as_ref().or(default).map(String::as_str)
    }

    /// Returns the name of `table` for messages. It omits the default schema of PostgreSQL.
    pub(crate) fn qualify(&self, table: &str) -> String {
        match self.named_schema() {
            Some(schema) => format!("{}.{schema}.{table}", self.name),
            None => format!("{}.{table}", self.name),
        }
    }

    pub(crate) fn named_schema(&self) -> Option<&str> {
        self.current_schema()
            .filter(|name| self.dialect == Dialect::Postgres && *name != "public")
    }

    pub(crate) fn unsupported(&self, problem: impl Into<String>) -> Error {
        Error::unsupported(&self.name, problem)
    }

    /// Retires all connections, because new ones may reach the new primary.
    pub(crate) fn read_only_error(&self, operation: &'static str) -> Error {
        self.pool.retire_all();
        store_error(operation, &self.name, ConnectionError::ReadOnly)
    }

    pub(crate) fn file(&self) -> Option<&DatabaseFile> {
        self.pool.connector.file.as_deref()
    }
}
