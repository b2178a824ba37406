//! The `sinks remove` command.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *selector*, *declared* and
//! *discovered*.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use toa_outbox_core::{
    error::{Error, Result},
    lease::group::snapshot::MembershipSnapshot,
    model::{route::RouteId, row::Date, transition::SkipCause},
    util::text::plural,
};
use toa_outbox_relay::{
    admin::{
        audit::{Audit, Intent},
        invalid_arg, load_registry,
        sinks::{require_own_sink, require_sink},
    },
    registry::{RegistrationId, Registry, RegistrySnapshot},
    upkeep::cleanup::prune_dead,
};

use super::removal::{self, Removal};
use crate::app::{
    cli::{
        failure::{CliResult, print_stderr, unconfirmed},
        options::{Options, actor},
        output::Output,
    },
    outboxes::Outboxes,
};

#[derive(Args)]
pub(in crate::app::cli) struct RemoveArgs {
    /// The sink name, as printed by `status`
    name: String,
    /// Remove the sink only from this outbox: its name, such as shop.orders, or its table
    #[arg(long, value_name = "NAME")]
    outbox: Option<String>,
    /// Print what would be removed, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also discard the sink's dead letters
    #[arg(long)]
    discard_dead: bool,
    /// Remove the sink even if a relay serves it. One that is still running registers it again
    #[arg(long)]
    force: bool,
    /// Confirm that the sink's backlog is cancelled
    #[arg(long)]
    yes: bool,
}

/// Removes the sink unless this is a dry run, and prints what it loses in each outbox.
pub(super) async fn run(args: &RemoveArgs, options: &Options) -> CliResult {
    // Finding no outbox is not an error here: a relay that discovers outboxes registers its sink
    // even if the database has none.
    let config = options.load_config()?;
    let outboxes = Outboxes::find(&config.connect().await?, &config, &[]).await?;
    let snapshot = load_registry(&outboxes.database, &outboxes.handles).await?;

    let dead_action = if args.discard_dead {
        "discarded"
    } else {
        "kept"
    };
    let (mut removals, selectors) = args.plan(&outboxes, &snapshot).await?;
    let mut in_tenants = Vec::new();
    if args.outbox.is_none() {
        let plan = async |outboxes: &_, snapshot: &_| args.plan_tenant(outboxes, snapshot).await;
        in_tenants = removal::plan_tenants(&config, &outboxes.database, plan).await?;
    }
    let membership = Registry::new(&outboxes.database).load_membership().await?;
    let served_check = args.check_unserved(&removals, &snapshot, &membership);
    if args.dry_run {
        // People preview a removal before they stop the relays, so this is no failure.
        if let Err(error) = served_check {
            print_stderr(&format!("warning: {error}"));
        }
    } else {
        served_check?;
        args.check_confirmed(removals.iter().chain(in_tenants.iter()))?;

        let intent = Intent::new("remove", format!("sink {}", args.name));
        let audit = Audit::require(&outboxes.database, Some(&actor()), intent).await?;
        let result = args.apply(&outboxes, &mut removals, &selectors).await;
        removal::record(audit, &removals, "removed", dead_action, &result).await;
        result?;
        args.discard_dead(in_tenants.iter()).await?;
        in_tenants.iter_mut().for_each(|it| it.done = true);
    }

    let mut output = Output::best_effort(options.json);
    for removal in removals.iter().chain(&in_tenants) {
        output.print(removal, removal.describe("removed", dead_action))?;
    }
    if removals.is_empty() {
        let name = &args.name;
        let would = if args.dry_run { "would be " } else { "" };
        let text = match config.process.tenants {
            Some(_) => format!("{name}: {would}removed for all tenants"),
            None => format!("{name}: {would}removed, no outbox is affected"),
        };
        output.print(&json!({ "sink": name, "done": !args.dry_run }), text)?;
    }
    Ok(())
}

impl RemoveArgs {
    /// Returns the routes and the selectors to remove.
    ///
    /// Removing only a declaration hands the outbox to discovering sidecars with the same sink, and
    /// keeps the deliveries that they can send.
    async fn plan(
        &self,
        outboxes: &Outboxes,
        snapshot: &RegistrySnapshot,
    ) -> Result<(Vec<Removal>, Vec<RouteId>)> {
        let database = &outboxes.database;
        let name = &self.name;
        require_sink(name, snapshot, database)?;
        if self.outbox.is_none() {
            require_own_sink(name, snapshot)?;
        }

        // With `--outbox`, the selectors stay, because they apply to the other outboxes too.
        let (only, selectors) = match &self.outbox {
            Some(outbox) => (Some(outboxes.table("--outbox", outbox)?), Vec::new()),
            None => (None, snapshot.selectors(name)),
        };
        // The registry as it will be without the selectors, which are stored under no outbox.
        let remaining = snapshot.without(&RegistrationId::new(None, name), &selectors);

        let mut removals = Vec::new();
        for record in snapshot
            .sinks_named(name)
            .filter(|record| !record.is_removed())
        {
            if only.as_ref().is_some_and(|only| *only != record.outbox) {
                continue;
            }

            let routes = snapshot.routes_to(&record.outbox, name);
            // A record holds the routes from one outbox to this sink. Declared routes override
            // selectors, so once they are gone, the remaining selectors may apply to the outbox.
            // `kept` is the routes that those would derive.
            let kept = if record.is_declared() {
                remaining
                    .without(&record.source(), &routes)
                    .routes_to(&record.outbox, name)
            } else {
                Vec::new()
            };
            removals.push(Removal::plan(outboxes, record, routes, &kept).await?);
        }

        if let Some(outbox) = &self.outbox
            && removals.is_empty()
        {
            let expected = format!("sink {name} is not registered for it; see `toa-outbox status`");
            return Err(invalid_arg("--outbox", outbox, expected));
        }
        Ok((removals, selectors))
    }

    /// Returns what a tenant loses if its home no longer has the sink.
    async fn plan_tenant(
        &self,
        outboxes: &Outboxes,
        snapshot: &RegistrySnapshot,
    ) -> Result<Vec<Removal>> {
        let mut removals = Vec::new();
        for record in snapshot.sinks_named(&self.name) {
            let routes = snapshot.routes_to(&record.outbox, &self.name);
            removals.push(Removal::plan(outboxes, record, routes, &[]).await?);
        }
        Ok(removals)
    }

    async fn discard_dead(&self, removals: impl Iterator<Item = &Removal>) -> Result<()> {
        if self.discard_dead {
            for store in removals.filter_map(|removal| removal.store.as_ref()) {
                prune_dead(store, &self.name, Date(i64::MAX), SkipCause::Discarded).await?;
            }
        }
        Ok(())
    }

    /// Fails if a live instance serves the sink, because it would register it again.
    fn check_unserved(
        &self,
        removals: &[Removal],
        snapshot: &RegistrySnapshot,
        membership: &MembershipSnapshot,
    ) -> Result<()> {
        let members: BTreeSet<&str> = match (&self.outbox, removals) {
            (Some(_), [Removal { record, routes, .. }]) if record.is_declared() => routes
                .iter()
                .flat_map(|route| membership.served_by(&record.outbox, route))
                .collect(),
            (Some(_), [Removal { record, .. }]) => {
                snapshot.discoverers(&self.name, &record.outbox).collect()
            }
            // A discovering sidecar joins the sink's group even while it has no outbox to serve.
            _ => membership.live_instances(&self.name),
        };
        if members.is_empty() || self.force {
            return Ok(());
        }

        Err(Error::action_failed(format!(
            "cannot remove {}: it is served by {}; stop those instances first, or pass --force",
            self.name,
            Vec::from_iter(members).join(", ")
        )))
    }

    /// Fails if outstanding deliveries would be dropped without `--yes`.
    fn check_confirmed<'a>(&self, removals: impl Iterator<Item = &'a Removal>) -> CliResult {
        let rows: u64 = removals
            .map(|removal| removal.outstanding + removal.scheduled)
            .sum();
        if rows > 0 && !self.yes {
            let rows = plural(rows, "row");
            return Err(unconfirmed(&format!(
                "at least {rows} would never be sent to {}",
                self.name
            )));
        }
        Ok(())
    }

    async fn apply(
        &self,
        outboxes: &Outboxes,
        removals: &mut [Removal],
        selectors: &[RouteId],
    ) -> Result<()> {
        let name = &self.name;
        removal::apply(&outboxes.database, name, removals, selectors).await?;

        self.discard_dead(removals.iter()).await?;

        // With `--force`, an instance may still serve the sink and must keep its position.
        if !self.force {
            let registry = Registry::new(&outboxes.database);
            registry.reset_sink(name).await?;
            if !selectors.is_empty() {
                registry.delete_watermark(name).await?;
            }
        }
        Ok(())
    }
}
