//! The `init` command.

use clap::Args;
use serde_json::json;

use super::{
    failure::{CliError, CliResult},
    options::Options,
    output::Output,
    target::Target,
};
use crate::{
    admin::{Outboxes, invalid_arg},
    app::config::Config,
    error::Error,
    routing::component::Component,
    store::{Store, init, keys::KeyCounters, registry::Registry, schema_check::SchemaDrift},
};

/// Create outbox collections with their indexes, retention and validator.
///
/// Run it as a privileged user if the service lacks the privileges to do this itself. Retention
/// comes from TOA_OUTBOX_RETENTION. The command is idempotent.
#[derive(Args)]
#[command(after_help = "Example:
  toa-outbox init --mongodb 'mongodb://localhost/tea?replicaSet=rs0' tea_pots_outbox")]
pub(super) struct Init {
    /// The outbox collections, such as tea_pots_outbox [default: those of all components]
    #[arg(value_name = "COLLECTION")]
    collections: Vec<String>,
    /// Also create the key counters, COLLECTION_keys, which the writers of an ordered outbox need
    #[arg(long)]
    ordered: bool,
    /// Also let discovering sidecars take over these outboxes from a retired service that relayed
    /// them itself
    #[arg(long, requires = "collections")]
    clear_embedded: bool,
    #[command(flatten)]
    target: Target,
}

impl Init {
    pub(super) async fn run(self, options: &Options) -> CliResult {
        let config = options.load_config()?;
        let database = config.connect().await?;
        let retention = config.settings.retention;
        for name in &self.collections {
            check_outbox_name(name, &config, database.name())?;
        }
        let mut collections = self.collections.clone();
        if collections.is_empty() || self.target.is_filtered() {
            let outboxes =
                Outboxes::find(&database, &config.topology(), &self.target.names).await?;
            let outboxes = outboxes.collections.iter();
            collections.extend(outboxes.map(|outbox| outbox.name().to_owned()));
        }
        if collections.is_empty() {
            return Err(CliError::Failed(format!(
                "no component is configured and database {} has no outbox collection; pass a name such as tea_pots_outbox",
                database.name()
            )));
        }
        let mut output = Output::best_effort(options.json);
        for collection in &collections {
            init(&database, collection, retention).await?;
            let store = Store::new(&database, collection);
            if self.ordered {
                KeyCounters::new(&store).create().await?;
            }
            // The outbox is ready even if this user may not list collections.
            let drift = store.drift(retention).await;
            let warnings: Vec<_> = drift
                .iter()
                .flatten()
                .filter(|drift| matches!(drift, SchemaDrift::ForeignTtl { .. }))
                .map(|drift| format!("{drift}; {}", drift.remedy(collection)))
                .collect();
            let mut lines = vec![format!("{collection}: ready")];
            if self.clear_embedded && Registry::new(&database).clear_embedded(collection).await? {
                lines.push(format!("{collection}: no longer embedded"));
            }
            lines.extend(warnings.iter().map(|text| format!("warning: {text}")));
            let json = json!({ "collection": collection, "warnings": warnings });
            output.print(&json, lines.join("\n"))?;
        }
        Ok(())
    }
}

/// Rejects names that are not outboxes. The validator would block writes to any other collection.
fn check_outbox_name(name: &str, config: &Config, database: &str) -> Result<(), Error> {
    let declared = &config.components;
    if declared
        .iter()
        .any(|component| component.outbox_collection() == name)
        || Component::from_outbox(database, name).is_some()
    {
        return Ok(());
    }
    let suggestion = declared
        .iter()
        .find(|component| component.entity_collection() == name || component.id() == name);
    let suggestion = suggestion.map_or_else(|| suggest_name(name), Component::outbox_collection);
    let expected = format!("not an outbox collection; did you mean {suggestion}?");
    Err(invalid_arg("COLLECTION", name, expected))
}

/// Echoes only plain names, so that a misplaced connection string is not leaked.
fn suggest_name(name: &str) -> String {
    let is_name_char = |c: char| c.is_alphanumeric() || "_-.".contains(c);
    if !name.is_empty() && name.chars().all(is_name_char) {
        format!("{}_outbox", name.replace('.', "_"))
    } else {
        "tea_pots_outbox".into()
    }
}
