//! Checks each outbox's schema, rows, instances and sinks.

use std::{collections::BTreeSet, time::Duration};

use super::{CheckContext, Findings, Level, RETRY_HINT};
use crate::{
    admin::{OutboxHandle, format_secs, sinks::SinkStatus, status::Status},
    error::Result,
    model::{route::RouteId, sink::IssueScope},
    store::{
        backlog::RowFilter,
        inspect::{InvalidRows, MAX_UNREADABLE},
        members::{
            claims::{ClaimOwner, STATIC_SLOT_HINT},
            snapshot::Group,
        },
        schema_check::SchemaDrift,
    },
};

/// Rows that have been outstanding for longer trigger a warning.
const MAX_ROW_AGE: Duration = Duration::from_secs(60);

const MAX_BACKLOG_ROWS: u64 = 100_000;

impl Findings {
    pub(super) async fn check_outboxes(&mut self, ctx: &CheckContext<'_>) {
        let (mut reported, membership) = (BTreeSet::new(), ctx.membership.as_ref());
        for collection in &ctx.collections {
            let group = membership.and_then(|membership| membership.group_for(collection.name()));
            let initial_len = self.0.len();
            let name = collection.store.name();
            if let Err(error) = self.check_rows(ctx, collection, group.as_ref()).await {
                self.error(&name, error.to_string(), RETRY_HINT);
            }
            if self.0.len() == initial_len {
                self.ok(&name, "indexes, validator and rows are valid");
            }
            let Some(membership) = membership else {
                continue;
            };
            let delivered_by = membership.primary_owner(collection.name());
            if let Some(owner) = delivered_by
                && membership.is_claimed(collection.name())
            {
                self.check_claim(ctx, collection.name(), owner);
            }
            // Report each group once, even if it serves several collections.
            if reported.insert(delivered_by) {
                self.check_members(delivered_by, group.as_ref());
            }
            if let Some(group) = &group {
                self.check_routes(ctx, collection, group);
            }
        }
    }

    async fn check_rows(
        &mut self,
        ctx: &CheckContext<'_>,
        collection: &OutboxHandle,
        group: Option<&Group>,
    ) -> Result<()> {
        let (store, outbox) = (&collection.store, collection.name());
        let (name, component) = (store.name(), collection.component.id());
        let drift = store.drift(ctx.topology.settings.retention).await?;
        for drift in &drift {
            match drift {
                SchemaDrift::Index(_) | SchemaDrift::IndexConflict(_) => {
                    self.error(&name, drift.to_string(), drift.remedy(outbox))
                }
                _ => self.warn(&name, drift.to_string(), drift.remedy(outbox)),
            }
        }
        if drift.contains(&SchemaDrift::Collection) {
            return Ok(());
        }
        let stats = |filter| store.backlog_stats(filter, MAX_BACKLOG_ROWS);
        let mut backlog = stats(RowFilter::New).await?;
        backlog.merge(stats(RowFilter::Partial).await?);
        self.check_age(&name, backlog.rows, backlog.age());
        let has_validator = !drift.contains(&SchemaDrift::Validator);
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
            &format!(
                ", fix or delete them, and run `toa-outbox init {outbox}` to install a validator that rejects such rows"
            ),
        );
        report(
            &unreadable.altered,
            "were modified after they were written",
            "; they will not be sent, so restore or delete them",
        );
        report(
            &unreadable.toa_managed,
            "can only be delivered by Toa",
            "; keep Toa running, because toa-outbox neither sends nor modifies them",
        );
        if !unreadable.is_complete && unreadable.count() == 0 {
            self.warn(
                &name,
                "the scan for unreadable rows timed out after 10s without finding any",
                "run the check again when the backlog is smaller",
            );
        }
        let configured = collection.routes.list.iter().map(|route| route.id.clone());
        let live = group
            .into_iter()
            .flat_map(Group::routes)
            .filter_map(RouteId::parse);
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
                    "run a relay that declares this label, or drop the deliveries with `toa-outbox sinks remove {sink} --collection {outbox} --label {label}`"
                ),
            );
        }
        Ok(())
    }

    /// Reports an error if the collection's current owner would keep a relay with this
    /// configuration on standby.
    fn check_claim(&mut self, ctx: &CheckContext<'_>, collection: &str, delivered_by: &ClaimOwner) {
        let slot = ctx.topology.settings.slot;
        let expected = match slot {
            Some(slot) => ClaimOwner::StaticSlots(slot.count()),
            None => ClaimOwner::Group(ctx.database.name().to_owned()),
        };
        let library = ClaimOwner::service(ctx.database.name(), collection);
        // Without a slot, assume an operator is running the check. A relay logs conflicts itself.
        let is_external =
            *delivered_by == library || matches!(delivered_by, ClaimOwner::StaticSlots(_));
        let is_allowed = slot.is_none() && is_external;
        if *delivered_by == expected || is_allowed {
            return;
        }
        self.error(
            collection,
            format!("rows are delivered by {delivered_by}, so a relay with these settings ({expected}) would stay on standby"),
            format!("to share the rows, {STATIC_SLOT_HINT}; if the current owner has stopped, the relay takes over within minutes"),
        );
    }

    /// Warns about configured routes that an active group does not serve. `check_sinks` covers
    /// registered routes.
    fn check_routes(&mut self, ctx: &CheckContext<'_>, collection: &OutboxHandle, group: &Group) {
        let registered = ctx.registry.sinks_for(collection.name());
        let registered: Vec<&RouteId> = registered.flat_map(|sink| sink.all_routes()).collect();
        let (components, sinks) = (&ctx.topology.components, &ctx.topology.sinks);
        let is_relevant = !components.is_empty() || !sinks.is_empty() || registered.is_empty();
        if group.live_count() == 0 || !is_serving(group) || !is_relevant {
            return;
        }
        let served = group.routes();
        let routes = collection.routes.list.iter().map(|route| &route.id);
        let orphaned = routes
            .filter(|id| !registered.contains(id) && !served.contains(id.to_string().as_str()));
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
        if age > MAX_ROW_AGE {
            let seconds = age.as_secs();
            self.warn(
                name,
                format!("{rows} rows are outstanding, the oldest for {seconds}s"),
                "list them with `toa-outbox list`, and inspect one with `toa-outbox show ID`",
            );
        }
    }

    fn check_members(&mut self, delivered_by: Option<&ClaimOwner>, group: Option<&Group>) {
        let subject = &delivered_by.map_or("instances".into(), ClaimOwner::to_string);
        let group = match group {
            Some(group) => group,
            None if matches!(delivered_by, Some(ClaimOwner::StaticSlots(_))) => {
                return self.ok(
                    subject,
                    "lanes are assigned by each instance's `slot` setting",
                );
            }
            None => &Group::default(),
        };
        if let Some(parse_error) = &group.parse_error {
            return self.warn(
                subject,
                parse_error.clone(),
                "use the same toa-outbox version as the running instances",
            );
        }
        let (members, alive) = (group.members.len(), group.live_count());
        if members == 0 {
            return self.warn(
                subject,
                "no relay is running, so no rows are delivered",
                "run `toa-outbox run`, or start a service that embeds the relay",
            );
        }
        if alive == 0 {
            return self.error(
                subject,
                format!("none of the {members} instances is alive, so no rows are delivered"),
                "start a relay, or read its log if one is already running",
            );
        }
        for member in &group.members {
            let id = &member.id;
            if !member.is_alive {
                self.warn(
                    subject,
                    format!("{id} has stopped sending heartbeats, so its lanes are not polled"),
                    "other instances take over within three heartbeats; if they do not, read their logs",
                );
            } else if !member.has_acknowledged {
                self.warn(
                    subject,
                    format!("rebalancing: no lane is owned until {id} releases its previous lanes"),
                    "run the check again in about ten seconds",
                );
            }
        }
        if !is_serving(group) {
            self.error(
                subject,
                "instances are alive but none is able to deliver, so no lane is owned",
                "read their logs for a prolonged broker outage or failing row updates",
            );
        }
        self.ok(subject, format!("{alive} of {members} instances are alive"));
    }

    /// Warns about orphaned labels, health issues, pauses, retries and dead letters.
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
                    let commands = commands.map(|label| format!("{remove} --label {label} --yes"));
                    (
                        format!("labels {}", labels.join(", ")),
                        commands.collect::<Vec<_>>().join(" && "),
                    )
                } else {
                    ("this sink".to_owned(), format!("{remove} --yes"))
                };
                self.warn(
                    &subject,
                    format!(
                        "no instance serves {target}; {} {suffix}outstanding rows will be dead-lettered in {}",
                        sink.outstanding,
                        format_secs(remaining)
                    ),
                    format!("start a relay that serves {target} or, if no longer needed, run `{remove}`"),
                );
            }
            for issue in &sink.issues {
                // Report each issue once, even if several collections use the sink.
                if reported.insert(format!("{name}: {}", issue.reason)) {
                    let remedy = match issue.scope {
                        IssueScope::Dropping(_) => {
                            "bind a queue, then resend the dropped messages: `toa-outbox replay --sink amqp --state delivered --since TIME`"
                        }
                        IssueScope::Order => {
                            "check whether the destination needs repair, and size the oplog for the longest outage; this warning ends 24 hours after commit order is restored"
                        }
                        IssueScope::Sink | IssueScope::Exchange(_) => {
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
            if let Some(error) = &sink.error {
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
    let (mut findings, mut reported) = (Findings::default(), BTreeSet::new());
    for outbox in &status.collections {
        let age = outbox.oldest_seconds.unwrap_or(0).max(0);
        let age = Duration::from_secs(age.unsigned_abs());
        findings.check_age(&outbox.collection, outbox.unpublished, age);
        let delivered_by = status.membership.primary_owner(&outbox.collection);
        if reported.insert(delivered_by) {
            let group = status.membership.group_for(&outbox.collection);
            findings.check_members(delivered_by, group.as_ref());
        }
    }
    findings.check_sinks(&status.sinks);
    findings.0.retain(|finding| finding.level != Level::Ok);
    findings
}

fn is_serving(group: &Group) -> bool {
    group.members.iter().any(|member| member.is_serving)
}
