//! Connects to the configured database, and checks what depends on its kind.

use std::{collections::HashSet, path::PathBuf};

use toa_outbox_core::{
    error::{Error, Result},
    store::{ConnectError, ConnectOptions, DatabaseRef, database::Purpose},
};

use super::Config;
use crate::app::connect;

impl Config {
    /// Validates the declared outboxes for a database of `kind`. A qualified name sets the schema.
    pub(crate) fn resolve_outboxes(&mut self, kind: &str) -> Result<()> {
        let mut names = HashSet::new();
        // The others are looked up by their names, once there is a connection.
        for component in self
            .components
            .iter_mut()
            .filter(|component| component.names_outbox())
        {
            let name =
                connect::resolve_name(kind, &component.outbox_name(), &mut self.process.schema)?;

            if !names.insert(name.clone()) {
                let problem = format!("another component uses {name}; give each its own outbox");
                return Err(Error::component(component.id(), problem));
            }
            *component = component.clone().outbox(name);
        }
        Ok(())
    }

    /// Fails unless a sink is configured.
    pub(crate) fn require_sink(&self) -> Result<()> {
        if !self.sinks.is_empty() {
            return Ok(());
        }
        let remedy = "set it, or pass --amqp, or declare a [[sink]] in the configuration file";
        Err(missing("TOA_OUTBOX_AMQP", remedy))
    }

    /// Connects to the database or the selected tenant, failing fast if no server responds. On
    /// MongoDB, the returned handle uses the driver's longer timeout, so that it survives an
    /// election.
    pub(crate) async fn connect(&self) -> Result<DatabaseRef> {
        self.connect_fail_fast().await?.probe().await?;
        self.select_tenant(self.connect_lazy().await?).await
    }

    /// Returns a handle whose requests fail fast if no server responds.
    pub(crate) async fn connect_fail_fast(&self) -> Result<DatabaseRef> {
        self.connect_for(Purpose::FailFast).await
    }

    /// Returns a handle without checking that a server responds.
    pub(crate) async fn connect_lazy(&self) -> Result<DatabaseRef> {
        self.connect_for(Purpose::General).await
    }

    pub(crate) fn store_url(&self) -> Result<&str> {
        let url = self.process.store.as_deref();
        url.ok_or_else(|| missing("TOA_OUTBOX_STORE", "set it, or pass --store"))
    }

    pub(crate) async fn connect_for(&self, purpose: Purpose) -> Result<DatabaseRef> {
        let url = self.store_url()?;
        let options = ConnectOptions {
            url_file: self.store_file(),
            database: self.process.database.clone(),
            schema: self.process.schema.clone(),
            may_create: self.process.may_create,
            max_connections: self.settings.max_connections,
            purpose,
        };

        let connect = || connect::connect(url, options);
        let result = if connect::has_one_pool(url) {
            self.database.get_or_try_init(connect).await.cloned()
        } else {
            connect().await
        };
        result.map_err(|error| self.connect_error(error))
    }

    /// Returns `None` unless the URL was read from a file. A `store` setting can override that.
    fn store_file(&self) -> Option<PathBuf> {
        let name = |key| self.layer.origins.get(key).map(|origin| &origin.name);
        if name("store") != name("store_file") {
            return None;
        }

        let path = self.layer.values.get("store_file")?;
        path.clone().into_string().ok().map(PathBuf::from)
    }

    pub(crate) fn connect_error(&self, error: ConnectError) -> Error {
        match error {
            ConnectError::InvalidUrl(problem) => self.layer.error("store", "…", problem),
            ConnectError::NoDatabase { remedy } => missing("TOA_OUTBOX_DATABASE", remedy),
            ConnectError::Failed(error) => error,
        }
    }
}

fn missing(variable: &str, remedy: &str) -> Error {
    Error::setting(variable, "not set", "", remedy)
}
