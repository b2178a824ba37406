//! Which components a command is about.

use clap::Args;

use super::options::Options;
use crate::{admin::Outboxes, app::config::Configuration, error::Error, store::others};

/// By default all of them: those that are configured or, where none is, those that have an outbox collection.
#[derive(Args, Default)]
pub(super) struct Target {
    /// Only this component, such as tea.pots, or this outbox collection; repeat it for several
    #[arg(long = "component", value_name = "NS.NAME")]
    pub(super) names: Vec<String>,
}

impl Target {
    /// The settings, and the collections that are meant. Where there is none, and none is left alone either, the wrong database was asked.
    pub(super) async fn open(&self, options: &Options) -> Result<(Configuration, Outboxes), Error> {
        let configuration = options.configuration()?;
        let database = &configuration.database().await?;
        let outboxes = Outboxes::find(database, &configuration.topology(), &self.names).await?;
        if !outboxes.collections.is_empty() || !outboxes.alone.is_empty() {
            return Ok((configuration, outboxes));
        }
        let others = others(database).await;
        let remedy = match others.as_slice() {
            [] => {
                "`toa-outbox init NAME` makes one, and so does a service with its first row".into()
            }
            others => format!("these databases have some: {}", others.join(", ")),
        };
        let expected = format!("the database has no outbox collection; {remedy}");
        // The one of the two that the database comes from.
        let key = match configuration.layer.values.contains_key("database") {
            true => "database",
            false => "mongodb",
        };
        Err(configuration.refuse(key, database.name(), expected))
    }

    /// Whether some are picked out.
    pub(super) fn is_narrowed(&self) -> bool {
        !self.names.is_empty()
    }
}
