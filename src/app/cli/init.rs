//! The `init` command.
//!
//! An outbox, whether a `[[component]]` declares it or it is discovered, gets a table and a
//! manifest. With `--from`, a *copy trigger* copies each insert into an existing SQL table to the
//! outbox.
//!
//! See the [glossary](toa_outbox_core::glossary) for *declared*, *discovered* and *manifest*.

mod endpoints;
mod from;
mod moved;
mod tenants;

use clap::Args;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::{Error, Result},
    model::{retention::Retention, sink::endpoint::is_fanout},
    routing::{
        component::{Component, Origin},
        naming::{DEFAULT_OUTBOX, is_valid_name},
    },
    store::{
        self, DatabaseRef, DdlOptions, InitOptions, StoreOptions, StoreRef,
        check::DriftKind,
        copy_trigger::{CopyTrigger, CopyTriggers},
        migration::{self, LATEST, MIGRATIONS, Migration},
    },
    telemetry::command::{CliCommand, cli_option},
    util::clock::format_duration,
};
use toa_outbox_relay::{
    admin::invalid_arg,
    registry::{Author, Registry, RegistrySnapshot, moved::Move, renamed::RenamedOutbox},
};

use self::{
    from::{FromTable, Statements},
    moved::Moved,
};
use super::{
    failure::{CliError, CliResult, print_stderr},
    options::Options,
    output::Output,
    target::Target,
};
use crate::app::{
    config::Config,
    connect,
    outboxes::{Outboxes, locate_all},
};

/// Separates printed statements. Drizzle splits a migration at the arrow, and the first two dashes
/// make the line a comment on MySQL too.
const BREAKPOINT: &str = "\n-- --> statement-breakpoint\n";

/// Create, upgrade or repair outboxes, and store their name and retention.
///
/// Run it as a privileged user if the service lacks the privileges to do this itself. Retention
/// comes from TOA_OUTBOX_RETENTION. The command is idempotent.
#[derive(Args)]
#[command(after_help = "Examples:
  toa-outbox init --store 'mongodb://localhost/tea?replicaSet=rs0' tea_pots_outbox
  toa-outbox init --store postgres://localhost/tea --name tea.pots
  toa-outbox init --print --dialect postgres --name tea.pots --ordered
  toa-outbox init --store postgres://localhost/tea events_outbox --from outboxevent")]
pub(super) struct Init {
    /// The tables, such as tea_pots_outbox, or the names of existing outboxes [default: those of
    /// all components, or else the table outbox]
    #[arg(value_name = "OUTBOX")]
    outboxes: Vec<String>,
    /// The component name that the outbox's events start with, such as shop.orders [default: the
    /// stored one, or else derived from the names of the database and the outbox]
    #[arg(long, value_name = "NS.NAME", value_parser = parse_name)]
    name: Option<String>,
    /// Also create the key counters, OUTBOX_keys, which the writers of an ordered outbox need.
    /// On SQL databases, also create or repair the triggers that use them
    #[arg(long)]
    ordered: bool,
    /// Also index the finished rows by key, which speeds up searches for a key. On SQLite,
    /// writers wait while the index is built
    #[arg(long)]
    key_index: bool,
    /// Print the SQL statements for a migration tool instead of running them. They are separated
    /// by the line `-- --> statement-breakpoint`; --json prints them as an array
    #[arg(long, conflicts_with_all = ["shard", "clear_embedded", "max_size", "names"])]
    print: bool,
    /// With --print, the SQL dialect: postgres, mysql (also for MariaDB) or sqlite [default: that
    /// of the store]
    #[arg(long, requires = "print", value_parser = parse_dialect)]
    dialect: Option<&'static str>,
    /// With --print, print only the migration to this format version
    #[arg(long, value_name = "VERSION", requires = "print", value_parser = parse_migration)]
    migration: Option<Migration>,
    /// With --print, the table in which consumers deduplicate messages, or `none`
    #[arg(
        long,
        value_name = "TABLE",
        requires = "print",
        default_value = "inbox"
    )]
    inbox: String,
    /// Make SQLite refuse inserts once the undelivered rows have this size, such as 64MiB, or
    /// `none`
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    /// Also shard the outboxes by hashed _id, and with --ordered their key counters
    #[arg(long)]
    shard: bool,
    /// Also let discovering sidecars take over these outboxes from a retired service that relayed
    /// them itself
    #[arg(long, requires = "outboxes")]
    clear_embedded: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    from: FromTable,
    #[command(flatten)]
    moved: Moved,
}

/// An outbox to initialize.
struct Selected {
    component: Component,
    /// `false` if it was only discovered. Such an outbox may be a copy, which must not expire.
    is_chosen: bool,
}

impl Init {
    /// Initializes each selected outbox. With `--print`, only prints the SQL statements for that,
    /// and with `--from --remove`, only removes the copy trigger. `--restored` and `--copied-at`
    /// only accept the outboxes that have moved.
    pub(super) async fn run(mut self, options: &Options) -> CliResult {
        let mut config = options.load_config()?;
        if self.moved.is_given() {
            let database = config.connect().await?;
            return match config.directory(&database)? {
                Some(directory) => self.moved.run_for_all(&directory, options).await,
                None => self.moved.run(&database, options).await,
            };
        }

        let kind = self.store_kind(&mut config)?;
        // An argument is a table, such as `app.outbox`, or the name of an outbox, which is looked
        // up later. `--print` has no database for that, so it takes only tables. `resolve_name`
        // moves a table's schema into `config`.
        for name in &mut self.outboxes {
            if self.print || is_table(name, &config.components) {
                *name = connect::resolve_name(kind, name, &mut config.process.schema)?;
            }
        }

        let trigger = self.from.trigger()?;
        if let Some(trigger) = &trigger
            && kind == store::MONGODB
        {
            return Err(no_triggers(trigger));
        }
        if self.print {
            return self.print_ddl(kind, &config, trigger.as_ref(), options);
        }

        // Create a missing SQLite file, unless `--from` expects a table in an existing one.
        config.process.may_create = trigger.is_none();
        let database = &config.connect().await?;

        // With `--from`, either remove the copy trigger and stop, or validate its source table.
        let mut copy = None;
        if let Some(trigger) = &trigger {
            let triggers = database
                .capabilities()
                .copy_triggers
                .ok_or_else(|| no_triggers(trigger))?;
            if self.from.remove {
                return remove_trigger(triggers, trigger, options).await;
            }
            triggers.check_source(trigger).await?;
            copy = Some((triggers, trigger));
        }
        self.check_support(database).await?;
        if self.outboxes.is_empty()
            && !self.target.is_filtered()
            && let Some(directory) = config.directory(database)?
        {
            return tenants::init_all(&self, &config, &directory, options).await;
        }

        let initializer = Initializer {
            args: &self,
            config: &config,
            database,
            snapshot: &Registry::new(database).load_optional().await?,
            copy,
        };
        let outboxes = initializer.select().await?;
        // Validate the names and formats of all outboxes before changing any of them.
        if !outboxes.is_empty() || config.endpoint_tables().is_empty() {
            initializer.check(&outboxes).await?;
        }

        let mut output = Output::best_effort(options.json);
        for outbox in &outboxes {
            initializer.init(outbox).await?.print(&mut output)?;
        }
        for table in initializer.init_endpoints().await? {
            if !output.is_json {
                output.line(format_args!("{table}: ready for endpoints"))?;
            }
        }

        let is_discovering = config.components.is_empty() && !self.target.is_filtered();
        if is_discovering && self.outboxes.is_empty() {
            upgrade_others(database).await?;
        }
        Registry::new(database).request_wake().await?;
        Ok(())
    }

    /// Fails if `database` cannot do what `--max-size` or `--shard` asks for.
    async fn check_support(&self, database: &DatabaseRef) -> CliResult {
        if self.max_size.is_some() && !database.capabilities().can_limit_size {
            return Err(
                invalid_arg("--max-size", "", "only SQLite supports it; omit the option").into(),
            );
        }

        if self.shard {
            database.probe().await?;
            if !database.capabilities().is_sharded {
                let message =
                    "--shard needs a sharded cluster; connect to mongos, or omit the option";
                return Err(CliError::Failed(message.into()));
            }
        }
        Ok(())
    }

    /// Returns the kind of database, which --dialect can give in place of a store.
    fn store_kind(&self, config: &mut Config) -> Result<&'static str> {
        let configured = config.store_url().map(connect::url_kind);
        match (self.dialect, configured) {
            (Some(dialect), Ok(kind)) if dialect != kind => {
                let expected = format!(
                    "the configured store is {kind}; omit the option, or unset TOA_OUTBOX_STORE \
                     and the setting `store`"
                );
                Err(invalid_arg("--dialect", dialect, expected))
            }
            (Some(dialect), Err(_)) => config.resolve_outboxes(dialect).map(|()| dialect),
            (None, Err(_)) if self.print => {
                let remedy = "--print needs it; pass --dialect postgres, mysql or sqlite";
                Err(Error::setting("--dialect", "not set", "", remedy))
            }
            (_, configured) => configured,
        }
    }

    fn print_ddl(
        &self,
        kind: &str,
        config: &Config,
        trigger: Option<&CopyTrigger>,
        options: &Options,
    ) -> CliResult {
        let statements = self.ddl(kind, config, trigger)?;
        for warning in self.from.warnings(config, Statements::Printed) {
            print_stderr(&format!("warning: {warning}"));
        }

        let mut output = Output::new(options.json);
        if output.is_json {
            Ok(output.json(&json!({ "statements": statements }))?)
        } else {
            Ok(output.verbatim(statements.join(BREAKPOINT))?)
        }
    }

    /// Returns the statements that create the named, declared or default outboxes and `trigger`.
    /// With `--remove`, they only drop the trigger.
    fn ddl(
        &self,
        kind: &str,
        config: &Config,
        trigger: Option<&CopyTrigger>,
    ) -> Result<Vec<String>> {
        let schema = config.process.schema.as_deref();
        if let Some(trigger) = trigger
            && self.from.remove
        {
            // Without an outbox to copy to, this yields the statements that drop the trigger.
            return connect::copy_trigger_ddl(kind, schema, trigger, None);
        }

        let mut tables = self.outboxes.clone();
        if tables.is_empty() {
            // `resolve_name` validates a name and strips its schema. Its changes to this copy can
            // be dropped: `Config::resolve_outboxes` has already moved the tables' schema into
            // `config`.
            let mut schema = config.process.schema.clone();
            for name in config.components.iter().map(Component::outbox_name) {
                tables.push(connect::resolve_name(kind, &name, &mut schema)?);
            }
        }
        let endpoint_outboxes = config.endpoint_outboxes();
        tables.retain(|table| !endpoint_outboxes.contains(table));
        if tables.is_empty() {
            tables.push(DEFAULT_OUTBOX.into());
        }
        // `--name` and `--from` apply to a single outbox, so they fail if there are several.
        self.check_single(tables.len())?;

        let endpoints = config.endpoint_tables();
        let options = DdlOptions {
            endpoints: &endpoints,
            // All migrations, unless `--migration` picks one.
            migrations: self
                .migration
                .as_ref()
                .map_or(&MIGRATIONS, std::slice::from_ref),
            ordered: self.ordered,
            key_index: self.key_index,
            // The table in which consumers deduplicate messages. `--inbox none` omits it.
            inbox: Some(self.inbox.as_str()).filter(|name| *name != "none"),
            name: self.name.as_deref(),
            retention: config.settings.retention,
        };

        let mut statements = connect::ddl(kind, schema, &tables, &options)?;
        if let Some((trigger, outbox)) = trigger.zip(tables.first()) {
            // The trigger must not copy the outbox into itself.
            check_distinct(trigger, outbox, config)?;
            statements.extend(connect::copy_trigger_ddl(
                kind,
                schema,
                trigger,
                Some(outbox),
            )?);
        }
        Ok(statements)
    }

    /// Fails if an option that applies to one outbox is given for several.
    fn check_single(&self, outboxes: usize) -> Result<()> {
        if outboxes <= 1 {
            return Ok(());
        }

        let expected =
            |verb| format!("it {verb} one outbox, but {outboxes} are selected; pass one");
        if let Some(name) = &self.name {
            return Err(invalid_arg("--name", name, expected("names")));
        }
        if let Some(source) = &self.from.source {
            return Err(invalid_arg(
                "--from",
                &source.to_string(),
                expected("fills"),
            ));
        }
        Ok(())
    }
}

/// Initializes outboxes in a database that is connected.
struct Initializer<'a> {
    args: &'a Init,
    config: &'a Config,
    database: &'a DatabaseRef,
    /// The registry before any change.
    snapshot: &'a RegistrySnapshot,
    /// The trigger of `--from`, and the means to install it.
    copy: Option<(&'a dyn CopyTriggers, &'a CopyTrigger)>,
}

impl Initializer<'_> {
    /// Checks all `outboxes` before any of them is changed.
    async fn check(&self, outboxes: &[Selected]) -> CliResult {
        if outboxes.is_empty() {
            return Err(CliError::Failed(format!(
                "no component is configured and database {} has no outbox; pass a name such as tea_pots_outbox",
                self.database.name()
            )));
        }
        self.args.check_single(outboxes.len())?;

        for outbox in outboxes {
            let component = &outbox.component;
            let table = component.outbox_name();
            if let Some((_, trigger)) = self.copy {
                check_distinct(trigger, &table, self.config)?;
            }
            self.snapshot.check_format(&table)?;
            if self.args.clear_embedded {
                self.check_exists(&table).await?;
            }

            // Only `--name` may change the name that an outbox has, or may have had.
            if self.args.name.is_some() {
                continue;
            }
            if !matches!(component.origin, Origin::Discovered) {
                self.snapshot.check_name(&table, &component.id())?;
            } else if outbox.is_chosen && self.snapshot.stored_name(&table).is_none() {
                self.check_renamed(&table, component.id()).await?;
            }
        }
        Ok(())
    }

    /// Keeps `--clear-embedded` from creating an outbox whose name is mistyped.
    async fn check_exists(&self, table: &str) -> Result<()> {
        let store = self.database.store(table, StoreOptions::default());
        if self.snapshot.manifest(table).is_some() || store.has_rows().await? {
            return Ok(());
        }

        let problem = "there is no such outbox; `toa-outbox status` lists those that exist";
        Err(invalid_arg("OUTBOX", table, problem))
    }

    /// Refuses to derive the name `id` for an outbox that may have had another one. Sinks whose
    /// patterns have that name would miss its events.
    async fn check_renamed(&self, outbox_name: &str, id: String) -> CliResult {
        let store = self.database.store(outbox_name, StoreOptions::default());
        let name_option = cli_option("--name", &id);

        let renamed = RenamedOutbox::find_all(self.database, self.snapshot).await?;
        if let Some(renamed) = renamed.iter().find(|renamed| renamed.outbox == outbox_name)
            && store.has_rows().await?
        {
            return Err(CliError::Failed(format!(
                "cannot derive a name for {outbox_name}: {renamed}; to start anew, pass {name_option}"
            )));
        }

        let vacant = self
            .snapshot
            .vacant_names(&self.database.outbox_names().await?);
        if vacant.is_empty() || vacant.contains(&id) || !store.has_rows().await? {
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "{outbox_name} has rows but no name, and the outbox of {} is gone; if it was renamed, \
             pass that name with --name, and otherwise {name_option}",
            vacant.join(", ")
        )))
    }

    /// Returns the outboxes to initialize: those named as arguments, and those that match
    /// `--outbox`. With neither, returns the declared ones, or else the database's default outbox,
    /// or else all discovered ones.
    ///
    /// `is_chosen` is `false` for an outbox that was merely discovered. It may be a backup copy,
    /// whose rows must not start to expire.
    async fn select(&self) -> Result<Vec<Selected>> {
        let declared = locate_all(self.database, &self.config.components, self.snapshot).await?;
        let is_filtered = self.args.target.is_filtered();

        let mut names = self.args.outboxes.clone();
        if names.is_empty() && !is_filtered {
            names.extend(declared.iter().map(Component::outbox_name));
        }
        // A bare `init` must not give every tenant another outbox.
        if names.is_empty() && !is_filtered && self.config.process.tenants.is_none() {
            names.extend(
                self.database
                    .naming()
                    .await?
                    .default_outbox
                    .map(str::to_owned),
            );
        }

        let mut selected = Vec::new();
        // `known` resolves an argument, which is a table or the name of an outbox, to its table.
        let known = self
            .snapshot
            .names(declared.iter().map(Component::table_and_name));
        for name in &names {
            let table = known
                .table(name)
                .map_err(|problem| invalid_arg("OUTBOX", name, problem))?;
            selected.push(Selected {
                component: self.find_component(table, &declared).await?,
                is_chosen: true,
            });
        }

        if names.is_empty() || is_filtered {
            let outboxes =
                Outboxes::find(self.database, self.config, &self.args.target.names).await?;
            // Discovery skips an outbox that needs a newer release. Fail rather than ignore it.
            for (outbox, _) in &outboxes.skipped {
                self.snapshot.check_format(outbox)?;
            }
            selected.extend(outboxes.handles.into_iter().map(|outbox| Selected {
                component: outbox.component,
                is_chosen: is_filtered,
            }));
        }

        // `init_endpoints` creates these. The options apply to them only if they are named.
        if self.args.outboxes.is_empty() && !is_filtered {
            let own = self.config.endpoint_outboxes();
            selected.retain(|outbox| !own.contains(&outbox.component.outbox_name()));
        }
        Ok(selected)
    }

    /// Returns the component of the outbox in the table `name`.
    ///
    /// Rejects names that are not outboxes. The validator would block writes to any other
    /// collection.
    async fn find_component(&self, name: &str, declared: &[Component]) -> Result<Component> {
        let component = declared
            .iter()
            .find(|component| component.outbox_name() == name);
        if let Some(component) = component {
            return Ok(component.clone());
        }
        let registry = Registry::new(self.database);
        if let Some(component) = registry.component(name, self.snapshot).await? {
            return Ok(component);
        }

        let suggestion = declared
            .iter()
            .find(|component| component.entity_collection() == name)
            .map_or_else(|| suggest_name(name), Component::outbox_name);
        let expected = format!(
            "neither declared in a [[component]] nor named like an outbox; did you mean \
             {suggestion}?"
        );
        Err(invalid_arg("OUTBOX", name, expected))
    }

    /// Initializes one outbox, and returns what to print about it.
    async fn init(&self, outbox: &Selected) -> Result<Report> {
        let store = self
            .database
            .store(&outbox.component.outbox_name(), StoreOptions::default());

        let mut report = self.create(outbox, &store).await?;
        self.apply_options(&outbox.component, &store, &mut report)
            .await?;
        let trigger_warnings = self.install_trigger(&mut report).await?;

        report.warnings = self.warnings(&store, report.retention).await;
        report.warnings.extend(trigger_warnings);
        Ok(report)
    }

    /// Creates or migrates the outbox, and stores its name and retention.
    async fn create(&self, outbox: &Selected, store: &StoreRef) -> Result<Report> {
        let Self { args, snapshot, .. } = self;
        let table = outbox.component.outbox_name();
        let registry = Registry::new(self.database);
        // Fail if the database itself could delete unfinished rows, such as through a TTL index.
        registry.refuse_hazards(&**store).await?;

        // `pending` lists the migrations after the stored format version. Without a manifest, that
        // is all of them: the notes report them as applied, since creating the outbox is
        // equivalent.
        let before = snapshot.manifest(&table);
        let pending = migration::after(before.map_or(0, |manifest| manifest.version));
        let options = InitOptions {
            // An outbox without a manifest is created in the latest format, so it needs no
            // migrations.
            migrations: if before.is_some() { pending } else { &[] },
            // The rows of a fan-out have the numbers of their events.
            ordered: args.ordered && !outbox.component.is_fanout(),
            max_size: args.max_size,
        };
        // The definer is the MySQL account that the outbox's triggers run as, if there are any.
        let definer = store.init(options).await?;

        // `--name` replaces the stored name. An outbox that has none yet gets its component's id.
        let former_name = before.and_then(|manifest| manifest.name());
        let first_name = former_name.is_none().then(|| outbox.component.id());
        let author = Author::Init {
            name: args.name.as_deref(),
            default_name: first_name.as_deref(),
            // An outbox that was merely discovered may be a copy, whose rows must not start to
            // expire.
            is_chosen: outbox.is_chosen,
        };
        let manifest = registry
            .write_manifest(&**store, snapshot, author, self.config.settings.retention)
            .await?;
        let retention = manifest.retention();
        // `None` means that no retention was chosen for existing finished rows, so they are kept.
        if let Some(retention) = retention {
            store::try_set_retention(&**store, retention).await?;
        }

        let name = manifest
            .name()
            .cloned()
            .unwrap_or_else(|| outbox.component.id());
        let name = snapshot.published_name(&name);
        let kept_for = format_retention(retention, &table);
        let mut notes = vec!["ready".to_owned()];
        for applied in pending {
            notes.push(format!(
                "applied migration {}: {}",
                applied.version, applied.summary
            ));
        }
        notes.push(format!(
            "its name is {name}, and finished rows are kept {kept_for}"
        ));
        if let Some(former) = former_name.map(|former| snapshot.published_name(former))
            && former != name
        {
            notes.push(format!(
                "a relay that is running sends its events as {former} until it restarts"
            ));
        }

        // Printing the report fills in the warnings.
        let json = json!({
            "outbox": table,
            "name": name,
            "retention": retention.map(|retention| retention.to_string()),
            "version": manifest.version,
            "warnings": [],
        });
        Ok(Report {
            table,
            retention,
            definer,
            json,
            notes,
            warnings: Vec::new(),
        })
    }

    /// Applies `--key-index`, `--shard` and `--clear-embedded`.
    ///
    /// Adds a note to `report` for each option that it applies.
    async fn apply_options(
        &self,
        component: &Component,
        store: &StoreRef,
        report: &mut Report,
    ) -> Result<()> {
        let args = self.args;
        let registry = Registry::new(self.database);

        if args.key_index {
            store.create_key_index().await?;
            report.notes.push("finished rows are indexed by key".into());
        }

        if args.shard {
            // `shard` refuses if the outbox has a sink with commit or audit order.
            let ordered_sink = self
                .config
                .ordered_sink(component, &registry.load().await?)?;
            store.shard(ordered_sink.as_deref(), args.ordered).await?;
            // With `--ordered`, the counters that number each key's rows were sharded too.
            let counters = if args.ordered {
                ", with its key counters"
            } else {
                ""
            };
            report.notes.push(format!("sharded by _id{counters}"));
        }

        // An embedded outbox is relayed by the service that writes it, so sidecars leave it alone.
        // Clearing the flag lets them take over.
        if args.clear_embedded && registry.clear_embedded(&report.table).await? {
            report.notes.push("no longer embedded".into());
        }
        Ok(())
    }

    /// Installs the trigger of `--from`, if there is one, and returns the warnings about it.
    async fn install_trigger(&self, report: &mut Report) -> Result<Vec<String>> {
        let Some((triggers, trigger)) = self.copy else {
            return Ok(Vec::new());
        };
        let installed = triggers.install(trigger, &report.table).await?;

        let existing = match trigger.unsent {
            Some(_) => "its unsent rows are copied too",
            None => "existing rows are copied only with --unsent",
        };
        report.notes.push(format!(
            "trigger {} copies the inserts into {}; {existing}",
            installed.trigger, trigger.source
        ));
        report.json["from"] = trigger.source.to_string().into();
        report.json["trigger"] = installed.trigger.into();
        report.definer = installed.definer;

        Ok([
            self.args.from.warnings(self.config, Statements::Executed),
            installed.warnings,
        ]
        .concat())
    }

    /// Returns the drift that `init` did not repair, and the risks of the chosen options.
    async fn warnings(&self, store: &StoreRef, retention: Option<Retention>) -> Vec<String> {
        // The outbox is ready even if this user may not list collections.
        let drift = store.drift(retention).await;
        let mut warnings: Vec<_> = drift
            .iter()
            .flatten()
            .filter(|drift| !matches!(drift.kind, DriftKind::Missing | DriftKind::Stale))
            .map(|drift| format!("{}; {}", drift.message, drift.remedy))
            .collect();

        if let Some(moved) = self.snapshot.moved(store.outbox()) {
            warnings.push(format!("{}; {}", moved.cause(), Move::REMEDY));
        }
        if self.args.ordered && self.copy.is_some() {
            warnings.push(
                "with key counters, transactions that write the same keys in a different order can \
                 deadlock; unless the application retries those, use order = \"commit\" instead"
                    .into(),
            );
        }
        warnings
    }
}

/// What was done to one outbox.
struct Report {
    table: String,
    retention: Option<Retention>,
    /// The MySQL account that the outbox's triggers run as.
    definer: Option<String>,
    /// The output with `--json`. Printing adds the warnings and the definer.
    json: Value,
    /// The lines of the output without `--json`.
    notes: Vec<String>,
    warnings: Vec<String>,
}

impl Report {
    fn print(mut self, output: &mut Output) -> std::io::Result<()> {
        if let Some(definer) = self.definer {
            self.notes.push(format!(
                "the definer of its triggers is {definer}; keep that account and its privileges, or every insert fails"
            ));
            self.json["definer"] = definer.into();
        }

        if output.is_json {
            self.json["warnings"] = self.warnings.into();
            return output.json(&self.json);
        }

        for note in self.notes {
            output.line(format_args!("{}: {note}", self.table))?;
        }
        for warning in self.warnings {
            output.line(format_args!("warning: {warning}"))?;
        }
        Ok(())
    }
}

/// Migrates the outboxes that a discovering relay would refuse for their format. The options and
/// the retention are meant for the selected outbox, so they do not apply to these.
async fn upgrade_others(database: &DatabaseRef) -> Result<()> {
    for table in database.outbox_names().await? {
        let store = database.store(&table, StoreOptions::default());
        if store.check_format().await.is_ok() {
            continue;
        }

        let options = InitOptions {
            migrations: &[],
            ordered: false,
            max_size: None,
        };
        store.init(options).await?;
        print_stderr(&format!("also upgraded {table}"));
    }
    Ok(())
}

fn format_retention(retention: Option<Retention>, outbox: &str) -> String {
    match retention.map(Retention::period) {
        Some(Some(time)) => format!("for {}", format_duration(time)),
        Some(None) => "forever".to_owned(),
        None => {
            let init = CliCommand::init(outbox).flags("--retention DURATION");
            format!("until you run `{init}`")
        }
    }
}

async fn remove_trigger(
    triggers: &dyn CopyTriggers,
    trigger: &CopyTrigger,
    options: &Options,
) -> CliResult {
    let source = &trigger.source;
    let was_active = triggers.remove(source).await?;
    let text = if was_active {
        format!("{source}: removed the trigger; new rows are no longer copied")
    } else {
        format!("{source}: no trigger was copying its rows")
    };
    let json = json!({ "from": source.to_string(), "removed": was_active });
    Ok(Output::best_effort(options.json).print(&json, text)?)
}

fn no_triggers(trigger: &CopyTrigger) -> CliError {
    let expected = "it needs an SQL database, because MongoDB has no triggers; change the \
                    application to write to the outbox instead";
    invalid_arg("--from", &trigger.source.to_string(), expected).into()
}

/// Fails if the trigger would copy the outbox into itself. Debezium's table is often called
/// `outbox`, like our default.
fn check_distinct(trigger: &CopyTrigger, outbox: &str, config: &Config) -> Result<()> {
    let source = &trigger.source;
    let schema = source.schema.as_ref().map(|schema| schema.as_str());
    let is_same_schema = schema.is_none() || schema == config.process.schema.as_deref();
    if !is_same_schema || source.table.as_str() != outbox {
        return Ok(());
    }

    let init = CliCommand::init("events_outbox").option("--from", source);
    let expected = format!("the new outbox needs a name of its own; run `{init}`");
    Err(invalid_arg("--from", &source.to_string(), expected))
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let expected = "expected NAMESPACE.NAME of letters, digits, `_` and `-`, such as shop.orders";
    is_valid_name(text).then(|| text.to_owned()).ok_or(expected)
}

fn parse_dialect(text: &str) -> Result<&'static str, &'static str> {
    connect::sql_kind(&text.to_ascii_lowercase()).ok_or("expected postgres, mysql or sqlite")
}

fn parse_migration(text: &str) -> Result<Migration, String> {
    MIGRATIONS
        .into_iter()
        .find(|migration| text.parse() == Ok(migration.version))
        .ok_or_else(|| format!("expected a version from 1 to {}", LATEST.version))
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    match (text, text.parse::<bytesize::ByteSize>()) {
        ("none", _) => Ok(u64::MAX),
        (_, Ok(size)) if size.as_u64() > 0 => Ok(size.as_u64()),
        _ => Err("expected a size such as 64MiB, or `none`"),
    }
}

/// Returns `false` for a name such as `shop.orders`, and `true` for a table such as `app.outbox`.
fn is_table(text: &str, declared: &[Component]) -> bool {
    text.rsplit_once('.').is_none_or(|(_, last)| {
        last.ends_with(DEFAULT_OUTBOX)
            || is_fanout(last)
            || declared
                .iter()
                .any(|component| component.outbox_name() == last)
    })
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
