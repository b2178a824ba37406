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
    store::{self, DatabaseRef, InitOptions, StoreOptions, check::DriftKind, registry::Registry},
};

/// Create outbox collections or tables, with their indexes and retention.
///
/// Run it as a privileged user if the service lacks the privileges to do this itself. Retention
/// comes from TOA_OUTBOX_RETENTION. The command is idempotent.
#[derive(Args)]
#[command(after_help = "Examples:
  toa-outbox init --store 'mongodb://localhost/tea?replicaSet=rs0' tea_pots_outbox
  toa-outbox init --store postgres://localhost/tea --ordered --print")]
pub(super) struct Init {
    /// The collections or tables, such as tea_pots_outbox [default: those of all components, or
    /// else the table outbox]
    #[arg(value_name = "COLLECTION")]
    collections: Vec<String>,
    /// Also create the key counters, COLLECTION_keys, which the writers of an ordered outbox need.
    /// On SQL databases, also create or repair the triggers that use them
    #[arg(long)]
    ordered: bool,
    /// Print the SQL statements for a migration tool instead of running them
    #[arg(long, conflicts_with_all = ["shard", "clear_embedded", "max_size", "names"])]
    print: bool,
    /// Make SQLite refuse inserts once the undelivered rows have this size, such as 64MiB, or `none`
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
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
    pub(super) async fn run(mut self, options: &Options) -> CliResult {
        let mut config = options.load_config()?;
        let (url, retention) = (config.store_url()?.to_owned(), config.settings.retention);
        let init_options = InitOptions {
            retention,
            ordered: self.ordered,
            max_size: self.max_size,
        };
        for name in &mut self.collections {
            *name = store::resolve_name(&url, name, &mut config.process.schema)?;
        }
        if self.collections.is_empty() && !self.target.is_filtered() {
            self.collections
                .extend(config.components.iter().map(Component::outbox_collection));
        }
        if self.print {
            let ddl = store::ddl(
                &url,
                config.process.schema.as_deref(),
                &self.collections,
                init_options,
            )?;
            return Ok(Output::new(options.json).print(&json!({ "sql": ddl }), &ddl)?);
        }
        config.process.may_create = true;
        let database = config.connect().await?;
        if init_options.max_size.is_some() && !database.can_limit_size() {
            return Err(
                invalid_arg("--max-size", "", "only SQLite supports it; omit the option").into(),
            );
        }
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
        if collections.is_empty() && !self.target.is_filtered() {
            collections.extend(database.default_outbox().map(str::to_owned));
        }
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
            let store = database.store(collection, StoreOptions::default());
            store.init(init_options).await?;
            if self.shard {
                self.shard_outbox(&config, &database, collection).await?;
            }
            // The outbox is ready even if this user may not list collections.
            let drift = store.drift(retention).await;
            let warnings: Vec<_> = drift
                .iter()
                .flatten()
                .filter(|drift| matches!(drift.kind, DriftKind::Unmanaged | DriftKind::Broken))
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
            let mut json = json!({ "collection": collection, "warnings": warnings });
            if let Some(definer) = store.definer().await? {
                lines.push(format!(
                    "{collection}: the definer of its triggers is {definer}; keep that account and its privileges, or every insert fails"
                ));
                json["definer"] = definer.into();
            }
            lines.extend(warnings.iter().map(|text| format!("warning: {text}")));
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

fn parse_size(text: &str) -> Result<u64, &'static str> {
    match (text, text.parse::<bytesize::ByteSize>()) {
        ("none", _) => Ok(u64::MAX),
        (_, Ok(size)) if size.as_u64() > 0 => Ok(size.as_u64()),
        _ => Err("expected a size such as 64MiB, or `none`"),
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
    let expected = format!(
        "neither declared in a [[component]] nor named like an outbox; did you mean {suggestion}?"
    );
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
