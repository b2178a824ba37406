//! The `sinks remove` command.

use std::collections::HashSet;

use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::format_count;
use crate::{
    admin::{
        OutboxHandle, invalid_arg, load_registry,
        sinks::{require_sink, sink_backlog, store_with_rows},
    },
    app::{
        cli::{failure::CliResult, options::Options, output::Output},
        outboxes::Outboxes,
    },
    error::{Error, Result},
    health::sink::{MAX_COUNT, SinkCounts, SinkStatus, is_truncated},
    lease::group::snapshot::MembershipSnapshot,
    model::{
        route::RouteId,
        row::{Date, EventKind, Row},
        transition::SkipCause,
    },
    registry::{RegistrationId, Registry, RegistrySnapshot, SinkRecord},
    relay::upkeep::cleanup,
    routing::{outbox_name::OutboxName, routes::matches_name},
    store::{DatabaseRef, RemainingRoutes, StoreRef, backlog::BacklogStats},
    util::text::plural,
};

#[derive(Args, Clone)]
pub(in crate::app::cli) struct RemoveArgs {
    /// The sink name, as printed by `status`
    name: String,
    /// Remove the sink only from this outbox: its name, such as shop.orders, or its table
    #[arg(long, value_name = "NAME")]
    outbox: Option<String>,
    /// Remove only this route, as printed by `status`: an entity label, `*` or `*:PATTERN`
    #[arg(long = "route", value_name = "ROUTE", conflicts_with = "discard_dead")]
    label: Option<String>,
    /// Remove only a discovering sidecar's earlier `events` setting that lists this pattern
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["outbox", "label", "discard_dead"])]
    events: Option<String>,
    /// Print what would be removed, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also discard the sink's dead letters
    #[arg(long)]
    discard_dead: bool,
    /// Remove the sink even if a running relay serves it and will re-register it within 5 minutes
    #[arg(long)]
    force: bool,
    /// Confirm that the sink's outstanding deliveries are cancelled
    #[arg(long)]
    yes: bool,
}

/// The result of removing a sink from one outbox. Counts are capped as in [`SinkStatus`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RemovalReport {
    sink: String,
    outbox: String,
    component: String,
    #[serde(skip)]
    title: String,
    outstanding: u64,
    outstanding_more: bool,
    dead: u64,
    dead_more: bool,
    done: bool,
}

impl RemovalReport {
    fn new(args: &RemoveArgs, outbox: OutboxName, outstanding: u64, dead: u64) -> Self {
        Self {
            sink: args.name.clone(),
            title: outbox.to_string(),
            outbox: outbox.table,
            component: outbox.name,
            outstanding,
            outstanding_more: is_truncated(outstanding),
            dead,
            dead_more: is_truncated(dead),
            done: !args.dry_run,
        }
    }
}

pub(super) async fn run(args: &RemoveArgs, options: &Options) -> CliResult {
    // A discovering sink is registered even if the database has no outbox.
    let config = options.load_config()?;
    let outboxes = Outboxes::find(&config.connect().await?, &config, &[]).await?;
    let mut output = Output::best_effort(options.json);
    let mut args = args.clone();
    if let Some(text) = &mut args.outbox {
        *text = outboxes.table("--outbox", text)?;
    }
    let args = &args;
    let reports = remove(&outboxes, args).await?;
    for report in &reports {
        output.print(report, format_removal(report, args))?;
    }
    if reports.is_empty() {
        let (name, would) = (&args.name, if args.dry_run { "would be " } else { "" });
        let text = format!("{name}: {would}removed, no outbox is affected");
        output.print(&json!({ "sink": name, "done": !args.dry_run }), text)?;
    }
    Ok(())
}

fn format_removal(report: &RemovalReport, args: &RemoveArgs) -> String {
    let outstanding = format_count(report.outstanding, report.outstanding_more);
    let outstanding = plural(outstanding, "outstanding row");
    let dead = plural(format_count(report.dead, report.dead_more), "dead letter");
    // The count covers all of the sink's routes.
    let qualifier = if args.label.is_some() || args.events.is_some() {
        "at most "
    } else {
        ""
    };
    let would = if report.done { "" } else { "would be " };
    // A relay cancels the deliveries once the removal has taken effect everywhere.
    let will = if report.done { "will be " } else { would };
    let part = args.label.as_ref().or(args.events.as_ref());
    let part = part.map(|part| format!("`{part}` ")).unwrap_or_default();
    let action = if args.discard_dead {
        "discarded"
    } else {
        "kept"
    };
    format!(
        "{} of {}: {part}{would}removed, deliveries of {qualifier}{outstanding} {will}dropped, {dead} {would}{action}",
        report.sink, report.title
    )
}

/// Removes a sink, or one of its routes, and drops the outstanding deliveries that none of its
/// remaining patterns selects.
///
/// Removing only a declaration hands the outbox to discovering sidecars with the same sink, and
/// keeps the deliveries that they can send. Instances with a stale registry snapshot may still
/// record deliveries for a removed route. They drop those within a minute.
async fn remove(outboxes: &Outboxes, args: &RemoveArgs) -> Result<Vec<RemovalReport>> {
    let (database, handles) = (&outboxes.database, &outboxes.handles);
    let name = args.name.as_str();
    let snapshot = load_with_orphans(outboxes, args).await?;
    let gaps = args.gaps(handles, &snapshot);
    if gaps.is_empty() {
        require_sink(name, &snapshot, database)?;
    }
    let membership = MembershipSnapshot::load(database).await?;
    let selectors = match (&args.outbox, &args.label) {
        (None, None) => snapshot.selectors(name, args.events.as_deref()),
        _ => Vec::new(),
    };
    let remaining = snapshot.without(&RegistrationId::new(None, name), &selectors);
    let (mut targets, mut reports) = (Vec::new(), Vec::new());
    for sink in snapshot.sinks_named(name) {
        let mut routes = args.routes(sink);
        if args.events.is_some() {
            routes.retain(|route| remaining.registration(&sink.outbox, route).is_none());
        }
        if routes.is_empty() {
            continue;
        }
        let after = remaining.without(&sink.source(), &routes);
        let mut kept = after.routes_to(&sink.outbox, name);
        // A discovered route is removed by a tombstone, which `after` does not have.
        kept.retain(|route| sink.is_declared() || !routes.contains(route));
        let (mut outstanding, mut dead) = (BacklogStats::default(), 0);
        if let Some(store) = store_with_rows(database, sink).await? {
            if !routes.iter().all(|route| kept.contains(route)) {
                outstanding = sink_backlog(&store, sink).await?;
                let dropped = count_dropped(&store, &routes, &kept).await?;
                outstanding.rows = dropped.unwrap_or(outstanding.rows);
            }
            dead = store.count_dead(name, None, MAX_COUNT).await?;
        }
        let title = outboxes.names.get(&sink.outbox);
        let report = RemovalReport::new(args, title.clone(), outstanding.rows, dead);
        reports.push(report);
        if !args.dry_run {
            let counts = SinkCounts {
                outstanding,
                dead,
                ..SinkCounts::default()
            };
            args.check_orphaned(
                &routes,
                &SinkStatus::new(sink, title, &membership, &snapshot, counts),
            )?;
        }
        targets.push((sink, routes));
    }
    let mut expired = gaps.clone();
    expired.retain(|store| reports.iter().all(|it| it.outbox != store.outbox()));
    for store in &expired {
        let dead = store.count_dead(name, None, MAX_COUNT).await?;
        reports.push(RemovalReport::new(
            args,
            outboxes.names.get(store.outbox()),
            0,
            dead,
        ));
    }
    if reports.is_empty() && selectors.is_empty() {
        return Err(args.no_match());
    }
    if args.dry_run {
        return Ok(reports);
    }
    // A discovering sidecar joins the sink's group even while it has no outbox to serve.
    if targets.is_empty()
        && args.events.is_none()
        && args.outbox.is_none()
        && !args.force
        && let Some(group) = membership.groups.get(name).filter(|it| it.live_count() > 0)
    {
        let members: Vec<&str> = group.live().map(|member| &*member.id).collect();
        return Err(still_served(name, &members.join(", ")));
    }
    args.check_confirmed(&reports)?;
    let registry = Registry::new(database);
    // Mark all routes as removed before updating rows, so that no instance adds them back. A
    // discovered route would vanish with its selector, so its tombstone comes first. A declaration
    // comes last, because the selectors would take its place.
    for (sink, routes) in targets.iter().filter(|it| !it.0.is_declared()) {
        registry.remove(sink, routes).await?;
    }
    registry.remove_selectors(name, &selectors).await?;
    for (sink, routes) in targets.iter().filter(|it| it.0.is_declared()) {
        registry.remove(sink, routes).await?;
    }
    release(database, &targets, args).await?;
    for store in &gaps {
        registry.close_gap(store.outbox(), name).await?;
    }
    for store in expired.iter().filter(|_| args.discard_dead) {
        cleanup::prune_dead(store, name, Date(i64::MAX), SkipCause::Discarded).await?;
    }
    // With `--force`, an instance may still serve the sink and must keep its position.
    if !args.force {
        registry.reset_sink(name).await?;
        if !selectors.is_empty() && args.events.is_none() {
            registry.delete_watermark(name).await?;
        }
    }
    Ok(reports)
}

/// Reads the registry. If `args` select no registered route, adds those that only rows reference.
async fn load_with_orphans(outboxes: &Outboxes, args: &RemoveArgs) -> Result<RegistrySnapshot> {
    let (handles, name) = (&outboxes.handles, args.name.as_str());
    let mut snapshot = load_registry(&outboxes.database, handles).await?;
    if snapshot
        .sinks_named(name)
        .all(|sink| args.routes(sink).is_empty())
    {
        let is_selected = |outbox: &&OutboxHandle| args.includes(outbox.name());
        for outbox in handles.iter().filter(is_selected) {
            let routes: Vec<RouteId> = snapshot
                .sinks_for(outbox.name())
                .flat_map(|sink| sink.all_routes().cloned())
                .collect();
            for (route, _) in outbox.store.unknown_routes(&routes).await? {
                snapshot.add_orphan(outbox.name(), route);
            }
        }
    }
    Ok(snapshot)
}

/// Hands the deliveries of removed routes to the sink's remaining patterns, and drops the rest.
async fn release(
    database: &DatabaseRef,
    targets: &[(&SinkRecord, Vec<RouteId>)],
    args: &RemoveArgs,
) -> Result<()> {
    let (registry, name) = (Registry::new(database), args.name.as_str());
    for (sink, routes) in targets {
        let Some(store) = &store_with_rows(database, sink).await? else {
            continue;
        };
        for route in routes {
            while cleanup::release_route(store, route, &registry).await? {}
        }
        if args.discard_dead {
            cleanup::prune_dead(store, name, Date(i64::MAX), SkipCause::Discarded).await?;
        }
    }
    Ok(())
}

impl RemoveArgs {
    fn includes(&self, outbox: &str) -> bool {
        let only = self.outbox.as_deref();
        only.is_none_or(|only| only == outbox)
    }

    /// Returns the outboxes in which the sink has expired before, if these arguments remove all of
    /// it from them.
    fn gaps<'a>(
        &self,
        outboxes: &'a [OutboxHandle],
        snapshot: &RegistrySnapshot,
    ) -> Vec<&'a StoreRef> {
        let is_whole = self.label.is_none() && self.events.is_none();
        let has_gap = |name: &str| {
            snapshot.expired_sinks(name).contains(&self.name)
                || snapshot.gaps(name).any(|(sink, _)| sink == self.name)
        };
        let selected = outboxes
            .iter()
            .filter(|it| is_whole && self.includes(it.name()) && has_gap(it.name()));
        selected.map(|outbox| &outbox.store).collect()
    }

    /// Returns the routes of `sink` that these arguments select.
    fn routes(&self, sink: &SinkRecord) -> Vec<RouteId> {
        let label = self.label.as_deref();
        let is_selected = |route: &&RouteId| {
            self.includes(&sink.outbox) && label.is_none_or(|label| *route.label == *label)
        };
        let routes = sink.routes.iter().map(|registration| &registration.route);
        routes.filter(is_selected).cloned().collect()
    }

    /// Fails if outstanding deliveries would be dropped without `--yes`.
    fn check_confirmed(&self, reports: &[RemovalReport]) -> Result<()> {
        let rows: u64 = reports.iter().map(|report| report.outstanding).sum();
        if rows > 0 && !self.yes {
            let expected = format!(
                "at least {} would never be sent to this sink; pass --yes to confirm",
                plural(rows, "outstanding row")
            );
            return Err(invalid_arg("sink", &self.name, expected));
        }
        Ok(())
    }

    fn no_match(&self) -> Error {
        let expected = format!(
            "sink {} has no matching route; see `toa-outbox status`",
            self.name
        );
        let (option, value) = match (&self.events, &self.label) {
            (Some(pattern), _) => ("--events", &**pattern),
            (None, Some(label)) => ("--route", &**label),
            (None, None) => ("--outbox", self.outbox.as_deref().unwrap_or_default()),
        };
        invalid_arg(option, value, expected)
    }

    /// Fails if a live instance serves one of `routes`, because it would register the route again.
    fn check_orphaned(&self, routes: &[RouteId], sink: &SinkStatus) -> Result<()> {
        let is_served = |route: &RouteId| sink.served_routes.iter().any(|it| **it == *route.label);
        if self.force || !routes.iter().any(is_served) {
            return Ok(());
        }
        let target = format!("{} from {}", sink.sink, sink.title);
        Err(still_served(&target, &sink.served_by.join(", ")))
    }
}

fn still_served(target: &str, served_by: &str) -> Error {
    Error::ActionFailed(format!(
        "cannot remove {target}: it is served by {served_by}; stop those instances first, or pass --force"
    ))
}

/// Counts the rows with a delivery on the `removed` routes that none of the `kept` patterns
/// selects. Returns `None` if no patterns are involved, or if there are too many rows to read.
async fn count_dropped(
    store: &StoreRef,
    removed: &[RouteId],
    kept: &[RouteId],
) -> Result<Option<u64>> {
    let has_pattern = |routes: &[RouteId]| routes.iter().any(|it| it.kind() == EventKind::Named);
    if !has_pattern(removed) || !has_pattern(kept) {
        return Ok(None);
    }
    let mut dropped = HashSet::new();
    for route in removed {
        let is_unaffected = |row: &Row, _: &RemainingRoutes| match row.event.name() {
            Some(name) => {
                !matches_name(route, name) || kept.iter().any(|it| matches_name(it, name))
            }
            None => route.kind() == EventKind::Named || kept.contains(route),
        };
        let (rows, has_more) = store.find_outstanding(route, true, &is_unaffected).await?;
        if has_more {
            return Ok(None);
        }
        dropped.extend(rows.into_iter().filter(|it| !it.1).map(|it| it.0));
    }
    Ok(Some(dropped.len() as u64))
}
