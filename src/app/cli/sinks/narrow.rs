//! The `sinks narrow` command.
//!
//! The registry only ever adds to what a sink receives. After the sink's `events` setting is
//! reduced, this command unregisters what it no longer selects.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *selector*, *declared*, *discovered*
//! and *tombstone*.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use toa_outbox_core::{
    error::{Error, Result},
    lease::{
        group::{
            instance_of,
            snapshot::{Group, MembershipSnapshot},
        },
        protocol::Member,
    },
    model::{
        event::EventKind,
        route::{RouteId, events_of},
    },
};
use toa_outbox_relay::{
    admin::{
        audit::{Audit, Intent},
        load_registry,
        sinks::{require_own_sink, require_sink},
    },
    registry::{RegistrationId, Registry, RegistrySnapshot},
    upkeep::cleanup::route_backlog,
};

use super::removal::{self, Removal};
use crate::app::{
    cli::{
        failure::{CliResult, unconfirmed},
        options::{Options, actor},
        output::Output,
    },
    outboxes::Outboxes,
};

#[derive(Args)]
pub(in crate::app::cli) struct NarrowArgs {
    /// The sink name, as printed by `status`
    name: String,
    /// Print what would be dropped, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Confirm that the deliveries of the events that no instance selects are cancelled
    #[arg(long)]
    yes: bool,
}

/// Unregisters the routes and selectors of a sink that none of its live instances uses any longer,
/// and prints the effect on each outbox. Changes nothing without `--yes`, or in a dry run.
pub(super) async fn run(args: &NarrowArgs, options: &Options) -> CliResult {
    let name = &args.name;
    let config = options.load_config()?;
    let outboxes = Outboxes::find(&config.connect().await?, &config, &[]).await?;
    let database = &outboxes.database;

    let snapshot = load_registry(database, &outboxes.handles).await?;
    require_sink(name, &snapshot, database)?;
    require_own_sink(name, &snapshot)?;
    let membership = Registry::new(database).load_membership().await?;
    let (mut removals, selectors) = plan(name, &outboxes, &snapshot, &membership).await?;

    let plan_tenant =
        async |outboxes: &_, snapshot: &_| Ok(plan(name, outboxes, snapshot, &membership).await?.0);
    let mut in_tenants = removal::plan_tenants(&config, database, plan_tenant).await?;
    let has_changes = !removals.is_empty() || !selectors.is_empty();
    let should_apply = args.yes && !args.dry_run;
    if should_apply {
        // A row gets its list of routes only when a relay first processes it, so a new row would
        // lose the removed ones without a trace. Write the current routes into such rows first, so
        // that they record the cancellation. `&[]` means that no sink is being added.
        for removal in removals.iter().chain(&in_tenants) {
            if let Some(store) = &removal.store {
                route_backlog(store, &[], &removal.registry).await?;
            }
        }

        let actor = has_changes.then(actor);
        let intent = Intent::new("narrow", format!("sink {name}"));
        let audit = Audit::require(database, actor.as_ref(), intent).await?;
        let result = removal::apply(database, name, &mut removals, &selectors).await;
        removal::record(audit, &removals, "narrowed", "kept", &result).await;
        result?;
        in_tenants.iter_mut().for_each(|it| it.done = true);
    }

    removals.append(&mut in_tenants);

    let mut output = Output::best_effort(options.json);
    for removal in &removals {
        // List the events that remain. Omit the labels of entity changes on SQL, which has none.
        let events: BTreeSet<_> = removal
            .kept
            .iter()
            .filter(|route| snapshot.has_entities || route.kind() == EventKind::Named)
            .map(|route| events_of(&route.matcher))
            .collect();
        let change = format!("narrowed to [{}]", Vec::from_iter(events).join(", "));
        output.print(removal, removal.describe(&change, "kept"))?;
    }
    if removals.is_empty() {
        let text = if !has_changes {
            "nothing to narrow, its instances select all that is registered"
        } else if should_apply {
            "its earlier `events` are unregistered, no outbox is affected"
        } else {
            "its earlier `events` would be unregistered, no outbox is affected"
        };
        output.print(
            &json!({ "sink": name, "done": should_apply }),
            format!("{name}: {text}"),
        )?;
    }

    // Without `--yes`, the output was only a preview. Fail, so that a script notices.
    if has_changes && !args.yes && !args.dry_run {
        return Err(unconfirmed("nothing was changed"));
    }
    Ok(())
}

/// Returns what to unregister for sink `name`: for each outbox, the routes that no live instance
/// has, and then the stale selectors.
///
/// A declared outbox without a live instance is left alone. Its service may only be stopped, and
/// the instances that are running may belong to another service with the same sink name.
async fn plan(
    name: &str,
    outboxes: &Outboxes,
    snapshot: &RegistrySnapshot,
    membership: &MembershipSnapshot,
) -> Result<(Vec<Removal>, Vec<RouteId>)> {
    let live = live_selector(name, snapshot, membership)?;

    // All selectors but the live one are stale. Without a discovering instance, keep them all.
    let mut selectors = snapshot.selectors(name);
    selectors.retain(|selector| live.is_some_and(|live| live != selector));

    // Selectors are stored under the id without an outbox. `narrowed` is the registry as it will be
    // without the stale ones.
    let discovering = RegistrationId::new(None, name);
    let narrowed = snapshot.without(&discovering, &selectors);
    // Removing a discovered route leaves a tombstone, which stops the selectors listed in the
    // route's record from deriving that route again. The live selector must stay in effect, so take
    // the records from `former`, a copy of the registry without it.
    let former = snapshot.without(&discovering, live.cloned().as_slice());

    let mut removals = Vec::new();
    // A record holds the routes from one outbox to this sink.
    for record in former.sinks_named(name) {
        let outbox = &record.outbox;
        let mut kept = narrowed.routes_to(outbox, name);

        // A declared outbox keeps the routes that its live instances serve. Refuse if they declare
        // it differently, as during a rollout. If they serve none, leave the outbox alone.
        if record.is_declared() {
            if membership.declarations(outbox, name) > 1 {
                return Err(disagreement(name));
            }
            kept.retain(|route| !membership.served_by(outbox, route).is_empty());
            if kept.is_empty() {
                continue;
            }
        }

        let routes: Vec<_> = record
            .routes
            .iter()
            .map(|entry| entry.route.clone())
            .filter(|route| !kept.contains(route))
            .collect();
        if !routes.is_empty() {
            removals.push(Removal::plan(outboxes, record, routes, &kept).await?);
        }
    }
    Ok((removals, selectors))
}

/// Returns the selector of the live instances that discover outboxes for the sink, if any do.
///
/// # Errors
///
/// [`Error::ActionFailed`] unless the sink has live instances, and they are known to agree.
fn live_selector<'a>(
    name: &str,
    snapshot: &'a RegistrySnapshot,
    membership: &MembershipSnapshot,
) -> Result<Option<&'a RouteId>> {
    let selectors = snapshot.live_selectors(name, membership);
    if membership.live_instances(name).is_empty() && selectors.is_empty() {
        let problem = "no instance runs it; wait for one with the new `events` or, if the sink is \
                       retired, use `toa-outbox sinks remove`";
        return Err(refusal(name, problem));
    }

    // Refuse while an instance is starting, or its events could be unregistered. They are known
    // once it has written a health report, and has either a selector (if it discovers outboxes) or
    // routes.
    let mut members = membership
        .groups
        .get(name)
        .into_iter()
        .flat_map(Group::live);
    let is_starting = |member: &&Member| {
        !snapshot.has_report(name, instance_of(&member.id))
            || (selectors.is_empty() && member.routes.is_empty())
    };
    if let Some(member) = members.find(is_starting) {
        let problem = format!(
            "{} is not ready; try again once `toa-outbox status` shows the sink as served",
            member.id
        );
        return Err(refusal(name, &problem));
    }

    // The instances have different `events`, as during a rollout.
    if selectors.len() > 1 {
        return Err(disagreement(name));
    }
    Ok(selectors.first().copied())
}

fn disagreement(name: &str) -> Error {
    refusal(
        name,
        "its running instances have different `events` or declarations; finish the rollout first",
    )
}

fn refusal(name: &str, problem: &str) -> Error {
    Error::action_failed(format!("cannot narrow {name}: {problem}"))
}
