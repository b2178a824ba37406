//! Which components a command is about.

use clap::Args;

use super::options::Options;
use crate::{admin::Outboxes, app::config::Config, error::Error, store::other_databases};

/// By default all of them: those that are configured or, where none is, those that have an outbox collection.
#[derive(Args, Default)]
pub(super) struct Target {
    /// Only this component, such as tea.pots, or this outbox collection; repeat it for several
    #[arg(long = "component", value_name = "NS.NAME")]
    pub(super) names: Vec<String>,
}

impl Target {
    /// The settings, and the collections that are meant. Where there is none, and none is left alone either, the wrong database was asked.
    pub(super) async fn open(&self, options: &Options) -> Result<(Config, Outboxes), Error> {
        let config = options.load_config()?;
        let database = &config.connect().await?;
        let outboxes = Outboxes::find(database, &config.topology(), &self.names).await?;
        if !outboxes.collections.is_empty() || !outboxes.skipped.is_empty() {
            return Ok((config, outboxes));
        }
        let databases = other_databases(database).await;
        let remedy = match databases.as_slice() {
            [] => {
                "`toa-outbox init NAME` makes one, and so does a service with its first row".into()
            }
            databases => format!("these databases have some: {}", databases.join(", ")),
        };
        let expected = format!("the database has no outbox collection; {remedy}");
        // The one of the two that the database comes from.
        let key = if config.layer.values.contains_key("database") {
            "database"
        } else {
            "mongodb"
        };
        Err(config.setting_error(key, database.name(), expected))
    }

    /// Whether some are picked out.
    pub(super) fn is_filtered(&self) -> bool {
        !self.names.is_empty()
    }
}
