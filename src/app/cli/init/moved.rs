//! The options of `init` that say whether a database with another name is a restore or a copy.

use clap::Args;
use serde_json::json;
use toa_outbox_core::{
    model::{row::Date, sink::endpoint::endpoints_of},
    store::{DatabaseRef, inherited::CopyTime, tenants::Tenancy},
    telemetry::command::CliCommand,
    util::text::counted,
};
use toa_outbox_relay::{
    registry::{Registry, RegistrySnapshot, moved::MovedOutbox},
    tenants::directory::Directory,
};

use crate::app::{
    cli::{
        failure::{CliError, CliResult, print_stderr},
        options::Options,
        output::Output,
    },
    parse,
};

/// The arguments that create or change outboxes, which these options do not.
const CONFLICTS: [&str; 10] = [
    "outboxes",
    "names",
    "name",
    "ordered",
    "key_index",
    "print",
    "max_size",
    "shard",
    "clear_embedded",
    "source",
];

/// The most ids that an error lists.
const MAX_LISTED: usize = 10;

#[derive(Args)]
#[command(next_help_heading = "A database with another name")]
pub(super) struct Moved {
    /// The database replaces the one that its outboxes were written in. Keep their names, and
    /// deliver all rows
    #[arg(long, conflicts_with = "copied_at", conflicts_with_all = CONFLICTS)]
    restored: bool,
    /// The database is a copy. Delete the rows that were written before this time, and name the
    /// outboxes after this database. Give a time between the copy and its first own row (RFC 3339,
    /// or an age such as 2h), or `now` to delete every row
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = CONFLICTS)]
    copied_at: Option<CopyTime>,
    /// With --copied-at, deliver the scheduled rows that do not show when they were written
    #[arg(long, requires = "copied_at")]
    keep_undated: bool,
    /// With --copied-at, send the copy's events to the webhook endpoints that it has now
    #[arg(long, requires = "copied_at")]
    keep_endpoints: bool,
}

impl Moved {
    pub(super) fn is_given(&self) -> bool {
        self.restored || self.copied_at.is_some()
    }

    /// Like [`run`](Self::run), for a home and the tenants that have moved together with it. A
    /// tenant with a new name of its own needs a decision of its own.
    pub(super) async fn run_for_all(&self, directory: &Directory, options: &Options) -> CliResult {
        let home = directory.home().clone();
        let tenants = directory.list().await?.tenants;
        let mut is_changed = false;
        let mut undecided = 0;
        for database in tenants.iter().map(|it| directory.open(it)).chain([home]) {
            let registry = Registry::new(&database);
            let outboxes = registry
                .find_moved(&registry.load_optional().await?)
                .await?;
            let Some(MovedOutbox { moved, .. }) = outboxes.first() else {
                continue;
            };

            if let Some(Tenancy { tenant, .. }) = database.tenancy() {
                if !moved.keeps_schema(tenant.as_str()) {
                    print_stderr(&format!("{tenant}: {}", moved.cause()));
                    undecided += 1;
                    continue;
                }
                let json = json!({ "tenant": tenant.as_str() });
                Output::best_effort(options.json).print(&json, format!("{tenant}:"))?;
            }
            self.run(&database, options).await?;
            is_changed = true;
        }

        if undecided > 0 {
            let tenants = counted(undecided, "tenant needs", "tenants each need");
            return Err(CliError::Failed(format!(
                "{tenants} a decision; repeat this with --tenant NAME"
            )));
        }
        if !is_changed {
            print_stderr("nothing was changed");
        }
        Ok(())
    }

    /// Lets relays deliver the outboxes that have moved. Changes no other outbox.
    pub(super) async fn run(&self, database: &DatabaseRef, options: &Options) -> CliResult {
        let mut output = Output::best_effort(options.json);
        let registry = Registry::new(database);
        let snapshot = registry.load_optional().await?;
        let is_released = registry.leave_other_home(&snapshot).await?;
        if is_released {
            let json = json!({ "released": database.name() });
            output.print(&json, "it is no longer a tenant of its former home")?;
        }

        let result = self.accept(&registry, &snapshot, is_released, output).await;
        registry.request_wake().await?;
        result
    }

    async fn accept(
        &self,
        registry: &Registry,
        snapshot: &RegistrySnapshot,
        is_released: bool,
        mut output: Output,
    ) -> CliResult {
        let outboxes = registry.find_moved(snapshot).await?;
        if outboxes.is_empty() && !is_released {
            print_stderr("no outbox belongs to another database, so nothing was changed");
            return Ok(());
        }

        if let Some(copied) = self.copied_at {
            return self
                .accept_copies(registry, snapshot, &outboxes, copied, output)
                .await;
        }

        for outbox in &outboxes {
            let table = outbox.store.outbox();
            if snapshot.outbox(table).is_none() {
                continue;
            }

            registry.accept(outbox).await?;
            let json = json!({ "outbox": table, "name": snapshot.stored_name(table) });
            output.print(&json, format!("{table}: restored, with its name and rows"))?;
        }
        Ok(())
    }

    async fn accept_copies(
        &self,
        registry: &Registry,
        snapshot: &RegistrySnapshot,
        outboxes: &[MovedOutbox],
        copied: CopyTime,
        mut output: Output,
    ) -> CliResult {
        for outbox in outboxes {
            if !self.keep_undated {
                check_dated(registry, outbox, copied).await?;
            }
            if !self.keep_endpoints {
                check_no_endpoints(registry, outbox).await?;
            }
        }

        for outbox in outboxes {
            let Some(copy) = registry.accept_copy(outbox, snapshot, copied).await? else {
                continue;
            };
            let table = outbox.store.outbox();

            let rows = counted(copy.deleted, "inherited row", "inherited rows");
            let mut text = format!("{table}: deleted {rows}");
            let name = copy.name.map(|name| snapshot.published_name(&name));
            if let Some((name, original)) = name.as_ref().zip(snapshot.stored_name(table))
                && *name != snapshot.published_name(original)
            {
                let keep = CliCommand::init(table).option("--name", original);
                text += &format!(
                    "; its name is {name}, so use that in declarations, `events` and \
                     TOA_EVENTS_*, or run `{keep}` if the copy shares no destination with its \
                     original"
                );
            }

            let json = json!({ "outbox": table, "name": name, "deleted": copy.deleted });
            output.print(&json, text)?;
        }
        Ok(())
    }
}

/// Fails if `outbox` has rows that would be lost if they are its own, and leaked otherwise.
async fn check_dated(registry: &Registry, outbox: &MovedOutbox, copied: CopyTime) -> CliResult {
    let undated = registry.find_undated(outbox, copied).await?;
    if undated.is_empty() {
        return Ok(());
    }

    let ids: Vec<_> = undated
        .iter()
        .take(MAX_LISTED)
        .map(|id| format!("{:?}", id.to_string()))
        .collect();
    Err(CliError::Failed(format!(
        "{} has scheduled rows whose ids do not show when they were written, such as {}; \
         run `toa-outbox discard --state scheduled ID` for the inherited ones, and repeat this \
         with --keep-undated",
        outbox.store.outbox(),
        ids.join(", ")
    )))
}

/// Fails if the copy's events would go to the original's customers, signed with their secrets.
async fn check_no_endpoints(registry: &Registry, outbox: &MovedOutbox) -> CliResult {
    let Some(table) = endpoints_of(outbox.store.outbox()) else {
        return Ok(());
    };
    let count = registry.count_enabled_endpoints(table).await?;
    if count == 0 {
        return Ok(());
    }

    let endpoints = counted(count, "enabled endpoint", "enabled endpoints");
    Err(CliError::Failed(format!(
        "{table} has {endpoints}, so this copy would call the original's customers; delete or \
         disable the inherited records, and add --keep-endpoints if others remain"
    )))
}

fn parse_time(text: &str) -> Result<CopyTime, String> {
    if text == "now" {
        return Ok(CopyTime::Now);
    }

    let time = parse::timestamp(text)?;
    if time > Date::now() {
        return Err("expected a time in the past".into());
    }
    Ok(CopyTime::At(time))
}
