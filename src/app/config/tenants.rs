//! What the setting `tenants` requires of the others, and which database a command applies to.

use toa_outbox_core::{
    error::Result,
    model::canonical::short_digest,
    routing::format::Renderer,
    store::{DatabaseRef, RelayRole},
};
use toa_outbox_relay::tenants::directory::Directory;

use super::Config;

/// The default of `max_connections`, with which a few locked tenants leave enough for the others.
const MAX_CONNECTIONS: u32 = 16;

impl Config {
    /// Fails if another setting does not work with `tenants`, and applies their defaults.
    pub(super) fn prepare_for_tenants(&mut self) -> Result<()> {
        if self.process.tenants.is_none() {
            return Ok(());
        }

        if let Some(sink) = self.sinks.iter().find(|it| it.options.order.has_cursor()) {
            return Err(self.tenants_error(&format!(
                "sink {} has {} order, which would need a stream for each tenant; use key order, \
                 or a sidecar for each database",
                sink.name,
                sink.options.order.name()
            )));
        }
        if !self.components.is_empty() {
            let problem = "the outboxes of tenants are discovered; remove the [[component]] tables";
            return Err(self.tenants_error(problem));
        }

        if !self.layer.values.contains_key("max_connections") {
            self.settings.max_connections = MAX_CONNECTIONS;
        }
        Ok(())
    }

    fn tenants_error(&self, problem: &str) -> toa_outbox_core::error::Error {
        let patterns = self.process.tenants.iter().flat_map(|it| it.as_slice());
        let patterns: Vec<_> = patterns.map(String::as_str).collect();
        self.layer.error("tenants", &patterns.join(" "), problem)
    }

    /// Fails if one of the `tenants` is selected, for a process that serves them all.
    pub(crate) fn require_all_tenants(&self) -> Result<()> {
        let (Some(_), Some(tenant)) = (&self.process.tenants, &self.process.tenant) else {
            return Ok(());
        };
        let problem = "`tenants` is also set, and their names are those of their databases; remove \
                       one of the two";
        Err(self.layer.error("tenant", tenant.as_str(), problem))
    }

    /// Returns `true` if `database` is the home of `tenants`.
    pub(crate) fn is_home(&self, database: &DatabaseRef) -> bool {
        self.process.tenants.is_some() && database.tenancy().is_none()
    }

    /// Returns the role whose needs `database` must meet at startup. A home needs no outbox.
    pub(crate) fn checked_role(&self, database: &DatabaseRef) -> RelayRole {
        if self.is_home(database) {
            RelayRole::Declaring
        } else {
            self.role()
        }
    }

    /// Returns the tenants of `database`, or `None` if it is not their home.
    pub(crate) fn directory(&self, database: &DatabaseRef) -> Result<Option<Directory>> {
        let patterns = self.process.tenants.as_ref();
        patterns
            .filter(|_| self.is_home(database))
            .map(|patterns| Directory::new(database, patterns))
            .transpose()
    }

    /// Returns the database of the selected one of the `tenants`, or else `home`.
    pub(crate) async fn select_tenant(&self, home: DatabaseRef) -> Result<DatabaseRef> {
        let (Some(directory), Some(tenant)) = (self.directory(&home)?, &self.process.tenant) else {
            return Ok(home);
        };

        if directory.parse(tenant.as_str()).is_none() {
            let problem = "the patterns in `tenants` do not select it";
            return Err(self.layer.error("tenant", tenant.as_str(), problem));
        }
        if !self.process.may_create && directory.find(tenant.as_str()).await?.is_none() {
            let problem =
                "it does not exist, or is the home; `toa-outbox status --all` lists the tenants";
            return Err(self.layer.error("tenant", tenant.as_str(), problem));
        }
        Ok(directory.open(tenant))
    }

    /// Returns a digest of the settings in which all instances of a home must agree.
    pub(crate) fn tenants_digest(&self) -> String {
        let mut parts: Vec<_> = self
            .sinks
            .iter()
            .map(|sink| {
                let format = Renderer::digest(&sink.preview().renderer);
                format!("{} {format:?}", sink.selector.to_route(&sink.name))
            })
            .collect();
        parts.extend(
            self.process
                .tenants
                .iter()
                .flat_map(|it| it.as_slice().to_vec()),
        );
        parts.sort();
        short_digest(&parts.join("\n"))
    }
}
