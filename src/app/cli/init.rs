//! `init`: the collections, their indexes and their validators.

use clap::Args;
use serde_json::json;

use super::{
    failure::{Failure, Outcome},
    options::Options,
    output::Output,
    target::Target,
};
use crate::{
    admin::{Outboxes, refuse},
    app::config::Configuration,
    error::Error,
    routing::component::Component,
    store::{Store, init, schema_check::Drift},
};

/// Create outbox collections with their indexes, retention and validator.
///
/// For a user that may, where the service itself may not. Retention comes from TOA_OUTBOX_RETENTION.
/// Safe to repeat.
#[derive(Args)]
#[command(after_help = "Example:
  toa-outbox init --mongodb 'mongodb://localhost/tea?replicaSet=rs0' tea_pots_outbox")]
pub(super) struct Init {
    /// The outbox collections, such as tea_pots_outbox [default: those of all components]
    #[arg(value_name = "COLLECTION")]
    collections: Vec<String>,
    #[command(flatten)]
    target: Target,
}

impl Init {
    pub(super) async fn run(self, options: &Options) -> Outcome {
        let configuration = options.configuration()?;
        let database = configuration.database().await?;
        let retention = configuration.settings.retention;
        for name in &self.collections {
            named(name, &configuration, database.name())?;
        }
        let mut collections = self.collections.clone();
        if collections.is_empty() || self.target.is_narrowed() {
            let found =
                Outboxes::find(&database, &configuration.topology(), &self.target.names).await?;
            let found = found.collections.iter();
            collections.extend(found.map(|one| one.name().to_owned()));
        }
        if collections.is_empty() {
            return Err(Failure::Because(format!(
                "no component is configured and {} has no outbox collection: name one, such as tea_pots_outbox",
                database.name()
            )));
        }
        let mut output = Output::to_whoever_reads(options.json);
        for collection in &collections {
            init(&database, collection, retention).await?;
            // The outbox is ready even if this user may not list collections.
            let drift = Store::new(&database, collection).drift(retention).await;
            let warnings: Vec<_> = drift
                .iter()
                .flatten()
                .filter(|drift| matches!(drift, Drift::ForeignTtl { .. }))
                .map(|drift| format!("{drift}; {}", drift.remedy(collection)))
                .collect();
            let mut lines = vec![format!("{collection}: ready")];
            lines.extend(warnings.iter().map(|text| format!("warning: {text}")));
            let json = json!({ "collection": collection, "warnings": warnings });
            output.print(&json, lines.join("\n"))?;
        }
        Ok(())
    }
}

/// Whether a collection is one for rows: on any other the validator would refuse what belongs there.
fn named(name: &str, configuration: &Configuration, database: &str) -> Result<(), Error> {
    let declared = &configuration.components;
    if declared.iter().any(|component| component.rows() == name)
        || Component::of_rows(database, name).is_some()
    {
        return Ok(());
    }
    let meant = declared
        .iter()
        .find(|component| component.entities() == name || component.id() == name);
    let meant = meant.map_or_else(|| suggestion(name), Component::rows);
    let expected = format!("this is no outbox collection; did you mean {meant}?");
    Err(refuse("COLLECTION", name, expected))
}

/// Made of no more than a name: a connection string in its place is not repeated.
fn suggestion(name: &str) -> String {
    let is_name = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    match !name.is_empty() && name.chars().all(is_name) {
        true => format!("{}_outbox", name.replace('.', "_")),
        false => "tea_pots_outbox".into(),
    }
}
