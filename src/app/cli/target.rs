//! The `--outbox` option.

use clap::Args;
use toa_outbox_core::error::Result;
use toa_outbox_relay::registry::Registry;

use super::options::Options;
use crate::app::{config::Config, outboxes::Outboxes};

/// The outboxes that a command applies to. Defaults to all declared or discovered ones.
#[derive(Args, Default)]
pub(super) struct Target {
    /// Select an outbox by its name, such as shop.orders, or by its table; can be repeated
    #[arg(long = "outbox", value_name = "NAME")]
    pub(super) names: Vec<String>,
}

impl Target {
    /// Loads the configuration and opens the selected outboxes. Fails if the database has neither
    /// an outbox nor a registered sink, since that usually means the wrong database.
    pub(super) async fn open(&self, options: &Options) -> Result<(Config, Outboxes)> {
        self.open_with(options.load_config()?).await
    }

    pub(super) async fn open_with(&self, config: Config) -> Result<(Config, Outboxes)> {
        let database = &config.connect().await?;
        let mut outboxes = Outboxes::find(database, &config, &self.names).await?;
        if outboxes.handles.is_empty() {
            outboxes.find_undiscoverable().await?;
        }

        outboxes.require_tenant(&config, "--tenant")?;
        let has_outbox = !outboxes.handles.is_empty() || !outboxes.skipped.is_empty();

        let registry = Registry::new(database);
        if has_outbox || !registry.load_optional().await?.sink_names().is_empty() {
            return Ok((config, outboxes));
        }

        let databases = database.other_databases().await;
        let remedy = if databases.is_empty() {
            "create one with `toa-outbox init NAME`, or by writing a first row from a service"
        } else {
            let names = databases.join(", ");
            &format!("found outboxes in these databases: {names}")
        };
        let expected = format!("the database has no outbox; {remedy}");

        // Attribute the error to the setting that named the database.
        let key = if config.layer.values.contains_key("database") {
            "database"
        } else {
            "store"
        };
        Err(config.layer.error(key, database.name(), expected))
    }

    pub(super) fn is_filtered(&self) -> bool {
        !self.names.is_empty()
    }
}
