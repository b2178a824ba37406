//! Checks each outbox's schema, rows, instances and sinks.

use std::{collections::BTreeSet, time::Duration};

use super::{CheckContext, Findings, Level, RETRY_HINT};
use crate::{
    admin::{
        OutboxHandle, format_secs,
        sinks::{Scope, SinkStatus},
        status::Status,
    },
    error::Result,
    model::{route::RouteId, sink::IssueScope, sink_state::LAG_AGE},
    store::{
        backlog::RowFilter,
        check::DriftKind,
        inspect::{InvalidRows, MAX_UNREADABLE},
        members::snapshot::{Group, MembershipSnapshot},
    },
};

const MAX_BACKLOG_ROWS: u64 = 100_000;

impl Findings {
    pub(super) async fn check_outboxes(&mut self, ctx: &CheckContext<'_>) {
        let membership = ctx.membership.as_ref();
        for collection in &ctx.collections {
            let initial_len = self.0.len();
            let name = collection.store.name();
            if let Err(error) = self.check_sharding(ctx, collection).await {
                self.add(Level::Error, &name, error.to_string(), None);
            }
            if let Err(error) = self.check_rows(ctx, collection).await {
                self.error(&name, error.to_string(), RETRY_HINT);
            }
            if self.0.len() == initial_len {
                self.ok(&name, ctx.database.wording().valid_outbox);
            }
            if let Some(membership) = membership {
                self.check_routes(ctx, collection, membership);
            }
        }
        if let Some(membership) = membership {
            self.check_members(membership, ctx.collections.iter().map(OutboxHandle::name));
        }
    }

    async fn check_sharding(
        &mut self,
        ctx: &CheckContext<'_>,
        collection: &OutboxHandle,
    ) -> Result<()> {
        if !ctx.database.is_sharded() {
            return Ok(());
        }
        let (store, component) = (&collection.store, &collection.component);
        let ordered = ctx.topology.ordered_sink(component, &ctx.registry)?;
        store.check_sharding(ordered.as_deref()).await?;
        if let Some(sink) = ordered {
            self.warn(
                &store.name(),
                format!("transactions that span shards can reach sink {sink} out of order"),
                "keep the entities on the outbox's shard, or open the outbox as ordered in every writer; see docs/sharding.md",
            );
        }
        Ok(())
    }

    async fn check_rows(
        &mut self,
        ctx: &CheckContext<'_>,
        collection: &OutboxHandle,
    ) -> Result<()> {
        let (store, outbox) = (&collection.store, collection.name());
        let (name, component) = (store.name(), collection.component.id());
        let drift = store.drift(ctx.topology.settings.retention).await?;
        for drift in &drift {
            if drift.kind == DriftKind::Broken {
                self.error(&name, &drift.message, &drift.remedy);
            } else {
                self.warn(&name, &drift.message, &drift.remedy);
            }
        }
        let has_drift = |kind| drift.iter().any(|drift| drift.kind == kind);
        if has_drift(DriftKind::Missing) {
            return Ok(());
        }
        let stats = |filter| store.backlog_stats(filter, MAX_BACKLOG_ROWS);
        let mut backlog = stats(RowFilter::New).await?;
        backlog.merge(stats(RowFilter::Partial).await?);
        self.check_age(&name, backlog.rows, backlog.age());
        if let Some(id) = store.find_postdated().await? {
            self.warn(
                &name,
                format!("row {id} is not scheduled, but its `pending` time is in the future"),
                "such rows may wait until then; check the writer's clock, and that it writes Unix milliseconds",
            );
        }
        let has_validator = !has_drift(DriftKind::Validator);
        let unreadable = store.scan_unreadable(has_validator).await?;
        let mut report = |invalid: &InvalidRows, problem: &str, remedy: &str| {
            let count = match invalid.rows {
                0 => return,
                MAX_UNREADABLE.. => format!("at least {MAX_UNREADABLE}"),
                rows => rows.to_string(),
            };
            let examples = invalid.examples.join("; ");
            self.error(
                &name,
                format!("{count} rows {problem}, such as {examples}"),
                format!(
                    "list them with `toa-outbox list --state unreadable --component {component}`{remedy}"
                ),
            );
        };
        report(
            &unreadable.malformed,
            "are malformed",
            &format!(", {}", (ctx.database.wording().fix_malformed)(outbox)),
        );
        report(
            &unreadable.altered,
            "were modified after they were written",
            "; they will not be sent, so restore or delete them",
        );
        report(
            &unreadable.toa_managed,
            "can only be delivered by Toa",
            "; let Toa publish them, or take them over as docs/toa.md describes",
        );
        if !unreadable.is_complete && unreadable.count() == 0 {
            self.warn(
                &name,
                "the scan for unreadable rows timed out after 10s without finding any",
                "run the check again when the backlog is smaller",
            );
        }
        let configured = collection.routes.list.iter().map(|route| route.id.clone());
        let live = ctx
            .membership
            .iter()
            .flat_map(|membership| membership.routes(outbox));
        let registered = ctx
            .registry
            .sinks_for(outbox)
            .flat_map(|sink| sink.all_routes().cloned());
        let routes: Vec<RouteId> = configured.chain(live).chain(registered).collect();
        for (route, count) in store.unknown_routes(&routes).await? {
            let RouteId { sink, label } = &route;
            self.error(
                &name,
                format!("{count} rows are outstanding for unknown route {route}"),
                format!(
                    "run a relay that declares this label, or drop the deliveries with `toa-outbox sinks remove {sink} --collection {outbox} --label '{label}'`"
                ),
            );
        }
        Ok(())
    }

    /// Warns about configured routes that no running instance serves. `check_sinks` covers
    /// registered routes.
    fn check_routes(
        &mut self,
        ctx: &CheckContext<'_>,
        collection: &OutboxHandle,
        membership: &MembershipSnapshot,
    ) {
        let registered = ctx.registry.sinks_for(collection.name());
        let registered: Vec<&RouteId> = registered.flat_map(|sink| sink.all_routes()).collect();
        let (components, sinks) = (&ctx.topology.components, &ctx.topology.sinks);
        let is_relevant = !components.is_empty() || !sinks.is_empty() || registered.is_empty();
        let is_serving = membership
            .live_members()
            .any(|member| !member.routes.is_empty());
        if !is_serving || !is_relevant {
            return;
        }
        let served = membership.routes(collection.name());
        let routes = collection.routes.list.iter().map(|route| &route.id);
        let orphaned = routes.filter(|id| !registered.contains(id) && !served.contains(*id));
        let orphaned: Vec<String> = orphaned.map(RouteId::to_string).collect();
        if !orphaned.is_empty() {
            self.warn(
                &collection.store.name(),
                format!("no instance serves {}", orphaned.join(", ")),
                "start a relay with this configuration",
            );
        }
    }

    fn check_age(&mut self, name: &str, rows: u64, age: Duration) {
        if age > LAG_AGE {
            let seconds = age.as_secs();
            self.warn(
                name,
                format!("{rows} rows are outstanding, the oldest for {seconds}s"),
                "list them with `toa-outbox list`, and inspect one with `toa-outbox show ID`",
            );
        }
    }

    /// Reports outboxes without a live instance, and the state of each sink's group.
    fn check_members<'a>(
        &mut self,
        membership: &MembershipSnapshot,
        collections: impl Iterator<Item = &'a str>,
    ) {
        for (sink, parse_error) in &membership.parse_errors {
            self.warn(
                &format!("group {sink}"),
                parse_error.clone(),
                "use the same toa-outbox version as the running instances",
            );
        }
        let is_running = membership.live_members().next().is_some();
        // A member without routes may be about to serve any outbox.
        let has_idle_member = membership
            .live_members()
            .any(|member| member.routes.is_empty());
        let mut reported = BTreeSet::new();
        for collection in collections {
            let (alive, instances) = membership.instance_counts(collection);
            let subject = if is_running { collection } else { "instances" };
            if alive > 0 || !reported.insert((subject, instances)) {
                continue;
            }
            if instances > 0 {
                self.error(
                    subject,
                    format!("none of the {instances} instances is alive, so no rows are delivered"),
                    "start a relay, or read its log if one is already running",
                );
            } else if !has_idle_member && membership.parse_errors.is_empty() {
                self.warn(
                    subject,
                    "no relay is running, so no rows are delivered",
                    "run `toa-outbox run`, or start a service that embeds the relay",
                );
            }
        }
        let mut routes = membership
            .live_members()
            .flat_map(|member| member.routes.iter());
        if !reported.is_empty() && is_running && routes.next().is_none() {
            self.error(
                "instances",
                "instances are alive but none is able to deliver, so no lane is owned",
                "read their logs for a prolonged broker outage or failing row updates",
            );
        }
        for (sink, group) in &membership.groups {
            // `check_sinks` reports a registered sink without a live member.
            if group.live_count() > 0 {
                self.check_group(&format!("group {sink}"), group);
            }
        }
    }

    fn check_group(&mut self, subject: &str, group: &Group) {
        for member in &group.state.members {
            let id = &member.id;
            if !group.is_alive(member) {
                self.warn(
                    subject,
                    format!("{id} has stopped sending heartbeats, so its lanes are not polled"),
                    "other instances take over within three heartbeats; if they do not, read their logs",
                );
            } else if member.acked_epoch.as_ref() != Some(&group.state.epoch) {
                self.warn(
                    subject,
                    format!("starting or rebalancing: no lane is owned until {id} is ready"),
                    "run the check again in about ten seconds",
                );
            }
        }
        let (members, alive) = (group.state.members.len(), group.live_count());
        self.ok(subject, format!("{alive} of {members} instances are alive"));
    }

    /// Warns about orphaned labels, health issues, pauses, lag, retries and dead letters.
    pub(super) fn check_sinks(&mut self, sinks: &[SinkStatus]) {
        let mut reported = BTreeSet::new();
        let or_more = |truncated: bool| if truncated { "or more " } else { "" };
        for sink in sinks {
            let name = &sink.sink;
            let subject = format!("sink {name} of {}", sink.collection);
            if let Some(remaining) = sink.dead_in_seconds() {
                let labels = sink.orphaned_labels();
                let suffix = or_more(sink.outstanding_more);
                // Limit the command to this collection. Others may still use a sink with this name.
                let remove = format!(
                    "toa-outbox sinks remove {name} --collection {}",
                    sink.collection
                );
                let (target, remove) = if sink.is_served {
                    let commands = labels.iter();
                    let commands =
                        commands.map(|label| format!("{remove} --label '{label}' --yes"));
                    (
                        format!("labels {}", labels.join(", ")),
                        commands.collect::<Vec<_>>().join(" && "),
                    )
                } else {
                    ("this sink".to_owned(), format!("{remove} --yes"))
                };
                let alternative = match sink.scope {
                    Scope::Declared if sink.is_served => String::new(),
                    Scope::Declared => {
                        "; a discovering sidecar with this sink then takes over its deliveries"
                            .into()
                    }
                    Scope::Discovered => format!(
                        "; after a change of `events`, run `toa-outbox sinks remove {name} --events 'OLD' --yes` instead"
                    ),
                };
                self.warn(
                    &subject,
                    format!(
                        "no instance serves {target}; {} {suffix}outstanding rows will be dead-lettered in {}",
                        sink.outstanding,
                        format_secs(remaining)
                    ),
                    format!("start a relay that serves {target} or, if no longer needed, run `{remove}`{alternative}"),
                );
            }
            if let Some(conflict) = sink.declaration_conflict() {
                let remedy = "this is normal during a rolling deploy; otherwise give all instances the same component and events";
                self.warn(&subject, conflict, remedy);
            }
            for issue in &sink.issues {
                // Report each issue once, even if several collections use the sink.
                if reported.insert(format!("{name}: {}", issue.reason)) {
                    let remedy = match issue.scope {
                        IssueScope::Dropping(_) => &format!(
                            "bind a queue, then resend the dropped messages: `toa-outbox replay --sink {name} --state skipped --reason unroutable`"
                        ),
                        IssueScope::Order => {
                            "check whether the destination needs repair, and size the oplog for the longest outage; this warning ends 24 hours after commit order is restored"
                        }
                        IssueScope::Unnumbered => {
                            "this warning ends ten minutes after the last such row"
                        }
                        IssueScope::Key => &format!(
                            "other keys are not affected; fix the cause, or skip a blocking row: `toa-outbox discard ID --sink {name}`"
                        ),
                        IssueScope::Sharding(_) => "see docs/sharding.md",
                        IssueScope::Sink | IssueScope::Outbox(_) | IssueScope::Partition(_) => {
                            "fix the cause; delivery then resumes automatically"
                        }
                    };
                    let message = match (&issue.scope, issue.since) {
                        (IssueScope::Order, Some(since)) => {
                            format!("{} (since {since})", issue.reason)
                        }
                        _ => issue.reason.clone(),
                    };
                    self.warn(&format!("sink {name}"), message, remedy);
                }
            }
            // A pause applies to the sink in all collections, so report it once.
            if let Some(pause) = &sink.paused
                && reported.insert(name.clone())
            {
                self.warn(
                    &format!("sink {name}"),
                    format!("paused: {}", pause.reason),
                    format!(
                        "resume it with `toa-outbox sinks resume {name} --circuit {}`",
                        pause.circuit
                    ),
                );
            }
            if let Some(lag) = sink.lag() {
                let remedy =
                    "if it does not catch up, raise the sink's `concurrency` or add instances";
                self.warn(&subject, format!("lagging: {lag}"), remedy);
            }
            if sink.retrying > 0 {
                let error = sink.error.as_deref().unwrap_or("no error was recorded");
                let suffix = or_more(sink.retrying_more);
                self.warn(
                    &subject,
                    format!(
                        "{} {suffix}deliveries failed and are being retried: {error}",
                        sink.retrying
                    ),
                    "fix the cause; retries continue automatically",
                );
            }
            if sink.dead > 0 {
                let suffix = or_more(sink.dead_more);
                self.warn(
                    &subject,
                    format!("{} {suffix}deliveries are dead-lettered", sink.dead),
                    format!(
                        "list them with `toa-outbox list --state dead --sink {name}`, fix the cause, then replay or discard them"
                    ),
                );
            }
        }
    }
}

/// Returns the warnings and errors that can be derived from `status` without further queries.
pub(crate) fn quick_check(status: &Status) -> Findings {
    let mut findings = Findings::default();
    for outbox in &status.collections {
        let age = outbox.oldest_seconds.unwrap_or(0).max(0);
        let age = Duration::from_secs(age.unsigned_abs());
        findings.check_age(&outbox.collection, outbox.unpublished, age);
    }
    let collections = status.collections.iter().map(|outbox| &*outbox.collection);
    findings.check_members(&status.membership, collections);
    findings.check_sinks(&status.sinks);
    findings.0.retain(|finding| finding.level != Level::Ok);
    findings
}
