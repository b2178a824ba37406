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
    store::{DatabaseRef, InitOptions, StoreOptions, check::DriftKind, registry::Registry},
};

/// Create outbox collections with their indexes, retention and validator.
///
/// Run it as a privileged user if the service lacks the privileges to do this itself. Retention
/// comes from TOA_OUTBOX_RETENTION. The command is idempotent.
#[derive(Args)]
#[command(after_help = "Example:
  toa-outbox init --store 'mongodb://localhost/tea?replicaSet=rs0' tea_pots_outbox")]
pub(super) struct Init {
    /// The outbox collections, such as tea_pots_outbox [default: those of all components]
    #[arg(value_name = "COLLECTION")]
    collections: Vec<String>,
    /// Also create the key counters, COLLECTION_keys, which the writers of an ordered outbox need
    #[arg(long)]
    ordered: bool,
    /// Also shard the outboxes by hashed _id, and with --ordered their key counters
    #[arg(long)]
    shard: bool,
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
            find_component(name, &config, &database)?;
        }
        if self.shard {
            database.probe().await?;
        }
        if self.shard && !database.is_sharded() {
            let message = "--shard needs a sharded cluster; connect to mongos, or omit the option";
            return Err(CliError::Failed(message.into()));
        }
        let mut collections = self.collections.clone();
        if collections.is_empty() || self.target.is_filtered() {
            let outboxes =
                Outboxes::find(&database, &config.topology(), &self.target.names).await?;
            let outboxes = outboxes.collections.iter();
            collections.extend(outboxes.map(|outbox| outbox.name().to_owned()));
        }
        if collections.is_empty() {
            collections.extend(database.default_outbox().map(str::to_owned));
        }
        if collections.is_empty() {
            return Err(CliError::Failed(format!(
                "no component is configured and database {} has no outbox collection; pass a name such as tea_pots_outbox",
                database.name()
            )));
        }
        let mut output = Output::best_effort(options.json);
        for collection in &collections {
            let store = database.store(collection, StoreOptions::default());
            let ordered = self.ordered;
            store.init(InitOptions { retention, ordered }).await?;
            if self.shard {
                self.shard_outbox(&config, &database, collection).await?;
            }
            // The outbox is ready even if this user may not list collections.
            let drift = store.drift(retention).await;
            let warnings: Vec<_> = drift
                .iter()
                .flatten()
                .filter(|drift| drift.kind == DriftKind::Unmanaged)
                .map(|drift| format!("{}; {}", drift.message, drift.remedy))
                .collect();
            let mut lines = vec![format!("{collection}: ready")];
            if self.shard {
                let counters = if self.ordered {
                    ", with its key counters"
                } else {
                    ""
                };
                lines.push(format!("{collection}: sharded by _id{counters}"));
            }
            if self.clear_embedded && Registry::new(&database).clear_embedded(collection).await? {
                lines.push(format!("{collection}: no longer embedded"));
            }
            lines.extend(warnings.iter().map(|text| format!("warning: {text}")));
            let json = json!({ "collection": collection, "warnings": warnings });
            output.print(&json, lines.join("\n"))?;
        }
        Ok(())
    }

    async fn shard_outbox(
        &self,
        config: &Config,
        database: &DatabaseRef,
        collection: &str,
    ) -> Result<(), Error> {
        let component = find_component(collection, config, database)?;
        let registry = Registry::new(database).load().await?;
        let ordered_sink = config.topology().ordered_sink(&component, &registry)?;
        let store = database.store(collection, StoreOptions::default());
        store.shard(ordered_sink.as_deref(), self.ordered).await
    }
}

/// Returns the component of the outbox called `name`.
///
/// Rejects names that are not outboxes. The validator would block writes to any other collection.
fn find_component(name: &str, config: &Config, database: &DatabaseRef) -> Result<Component, Error> {
    let declared = &config.components;
    let component = declared.iter().find(|it| it.outbox_collection() == name);
    if let Some(component) = component
        .cloned()
        .or_else(|| Component::from_outbox(database.name(), name, database.default_outbox()))
    {
        return Ok(component);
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
