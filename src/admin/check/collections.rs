//! Each collection: its indexes and rows, who publishes them, and to whom they are owed.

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

/// For how long a row may wait before that is worth a word.
const MAX_ROW_AGE: Duration = Duration::from_secs(60);

/// The most waiting rows that are counted.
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
                self.ok(&name, "indexes, validator and rows are as they should be");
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
            // What is true of a group is said once, however many collections are its.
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
                SchemaDrift::Index(_) => self.error(&name, drift.to_string(), drift.remedy(outbox)),
                _ => self.warn(&name, drift.to_string(), drift.remedy(outbox)),
            }
        }
        if drift.contains(&SchemaDrift::Collection) {
            return Ok(());
        }
        let mut backlog = store
            .backlog_stats(RowFilter::New, MAX_BACKLOG_ROWS)
            .await?;
        backlog.merge(
            store
                .backlog_stats(RowFilter::Partial, MAX_BACKLOG_ROWS)
                .await?,
        );
        self.check_age(&name, backlog.rows, backlog.age());
        let has_validator = !drift.contains(&SchemaDrift::Validator);
        let unreadable = store.scan_unreadable(has_validator).await?;
        let mut report = |faults: &InvalidRows, problem: &str, remedy: &str| {
            let count = match faults.rows {
                0 => return,
                MAX_UNREADABLE.. => format!("at least {MAX_UNREADABLE}"),
                rows => rows.to_string(),
            };
            self.error(
                &name,
                format!(
                    "{count} rows that {problem}, such as {}",
                    faults.examples.join("; ")
                ),
                format!(
                    "see them with `toa-outbox list --state unreadable --component {component}`{remedy}"
                ),
            );
        };
        report(
            &unreadable.malformed,
            "nobody can read",
            &format!(
                ", mend or delete them, and run `toa-outbox init {outbox}`, which refuses such rows"
            ),
        );
        report(
            &unreadable.altered,
            "were changed after they were written",
            "; restore or delete them, they are not sent",
        );
        report(
            &unreadable.toa_managed,
            "only Toa can deliver",
            "; keep Toa running, toa-outbox neither sends nor modifies them",
        );
        if !unreadable.is_complete && unreadable.count() == 0 {
            self.warn(
                &name,
                "rows that nobody can read were looked for in vain for 10 s",
                "look again when less is waiting",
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
                format!("{count} rows owe {route}, and nobody here knows that route"),
                format!(
                    "declare its label and run a replica that does, or, if it is gone for good: `toa-outbox sinks remove {sink} --collection {outbox} --label {label}`"
                ),
            );
        }
        Ok(())
    }

    /// Whether the collection is delivered in the way this configuration would.
    fn check_claim(&mut self, ctx: &CheckContext<'_>, collection: &str, delivered_by: &ClaimOwner) {
        let slot = ctx.topology.settings.slot;
        let expected = match slot {
            Some(slot) => ClaimOwner::StaticSlots(slot.count()),
            None => ClaimOwner::Group(ctx.database.name().to_owned()),
        };
        // The group of a service that uses the library.
        let library = ClaimOwner::service(ctx.database.name(), collection);
        // Whoever has no slot of his own is an operator, or would be told by the replica itself.
        let is_external =
            *delivered_by == library || matches!(delivered_by, ClaimOwner::StaticSlots(_));
        let is_allowed = slot.is_none() && is_external;
        if *delivered_by == expected || is_allowed {
            return;
        }
        self.error(
            collection,
            format!("its rows are delivered by {delivered_by}, a replica with these settings ({expected}) would stand by"),
            format!("if all are to share the rows, {STATIC_SLOT_HINT}; if the others are gone for good, it takes over by itself minutes later"),
        );
    }

    /// Whether somebody serves what is configured here, where somebody publishes at all. Of what is registered it is told with its sink.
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
                format!("no member serves {}", orphaned.join(", ")),
                "start a replica that is configured as this one is",
            );
        }
    }

    /// Says that rows wait for long, where they do.
    fn check_age(&mut self, name: &str, rows: u64, age: Duration) {
        if age > MAX_ROW_AGE {
            self.warn(
                name,
                format!("{rows} rows wait, the oldest for {} s", age.as_secs()),
                "`toa-outbox list` names them, and `toa-outbox show ID` says what becomes of one",
            );
        }
    }

    fn check_members(&mut self, delivered_by: Option<&ClaimOwner>, group: Option<&Group>) {
        let subject = &delivered_by.map_or("replicas".into(), ClaimOwner::to_string);
        let group = match group {
            Some(group) => group,
            None if matches!(delivered_by, Some(ClaimOwner::StaticSlots(_))) => {
                return self.ok(
                    subject,
                    "who has which lanes is up to the settings of each replica",
                );
            }
            None => &Group::default(),
        };
        if let Some(foreign) = &group.parse_error {
            return self.warn(
                subject,
                foreign.clone(),
                "use the version of toa-outbox that the replicas have",
            );
        }
        let (members, alive) = (group.members.len(), group.live_count());
        if members == 0 {
            return self.warn(
                subject,
                "no replica runs, so nobody delivers",
                "start one: `toa-outbox run`, or a service with the library",
            );
        }
        if alive == 0 {
            return self.error(
                subject,
                format!("none of its {members} members is alive, so nobody delivers"),
                "start a replica; if one runs, read its log",
            );
        }
        for member in &group.members {
            let id = &member.id;
            match (member.is_alive, member.has_acknowledged) {
                (false, _) => self.warn(
                    subject,
                    format!("{id} is silent, and nobody reads its lanes"),
                    "the others take them over within three beats; if they do not, read their log",
                ),
                (true, false) => self.warn(
                    subject,
                    format!("no lane is owned until {id} has let go of its old ones"),
                    "it takes some ten seconds; look again then",
                ),
                (true, true) => {}
            }
        }
        if !is_serving(group) {
            self.error(
                subject,
                "all members are alive and none of them publishes anything, so nobody owns a lane",
                "read their log: they have had no broker, or could mark nothing, for long",
            );
        }
        self.ok(subject, format!("{alive} of {members} members are alive"));
    }

    /// What is wrong with sinks that rows are owed to.
    pub(super) fn check_sinks(&mut self, sinks: &[SinkStatus]) {
        let mut reported = BTreeSet::new();
        let or_more = |truncated: bool| if truncated { "or more " } else { "" };
        for sink in sinks {
            let name = &sink.sink;
            let subject = format!("sink {name} of {}", sink.collection);
            if let Some(remaining) = sink.dead_in_seconds() {
                let labels = sink.orphaned_labels();
                let suffix = or_more(sink.outstanding_more);
                // Other collections may feed a sink of the same name, whose service is down for a moment.
                let remove = format!(
                    "toa-outbox sinks remove {name} --collection {}",
                    sink.collection
                );
                let (target, remove) = if sink.is_served {
                    let commands = labels.iter();
                    let commands = commands.map(|label| format!("{remove} --label {label} --yes"));
                    (
                        format!("its labels {}", labels.join(", ")),
                        commands.collect::<Vec<_>>().join(" && "),
                    )
                } else {
                    ("it".to_owned(), format!("{remove} --yes"))
                };
                self.warn(
                    &subject,
                    format!(
                        "nobody serves {target}, and {} rows {suffix}are kept for it, which become dead letters in {}",
                        sink.outstanding,
                        format_secs(remaining)
                    ),
                    format!("start a service that has it; if nobody needs it any more: {remove}"),
                );
            }
            for issue in &sink.issues {
                // The same is true of all that feed it.
                if reported.insert(issue.reason.clone()) {
                    let remedy = match issue.scope {
                        IssueScope::Dropping(_) => {
                            "bind a queue, then resend the dropped messages: `toa-outbox replay --sink amqp --state delivered --since TIME`"
                        }
                        IssueScope::Sink | IssueScope::Exchange(_) => {
                            "mend that; what is owed then goes out by itself"
                        }
                    };
                    self.warn(&format!("sink {name}"), issue.reason.clone(), remedy);
                }
            }
            // A pause is that of a name.
            if let Some(pause) = sink
                .paused
                .as_ref()
                .filter(|_| reported.insert(name.clone()))
            {
                self.warn(
                    &format!("sink {name}"),
                    format!("it is paused: {}", pause.reason),
                    format!(
                        "when that is over: `toa-outbox sinks resume {name} --circuit {}`",
                        pause.circuit
                    ),
                );
            }
            if let Some(error) = &sink.error {
                let suffix = or_more(sink.retrying_more);
                self.warn(
                    &subject,
                    format!(
                        "{} {suffix}deliveries have failed and are tried again: {error}",
                        sink.retrying
                    ),
                    "mend that; they go out by themselves",
                );
            }
            if sink.dead > 0 {
                let suffix = or_more(sink.dead_more);
                self.warn(
                    &subject,
                    format!("{} {suffix}deliveries are dead", sink.dead),
                    format!(
                        "see why with `toa-outbox list --state dead --sink {name}`, mend the cause, and replay or discard them"
                    ),
                );
            }
        }
    }
}

/// What is wrong as far as that can be seen without looking into the rows.
pub(crate) fn quick_check(status: &Status) -> Findings {
    let (mut findings, mut reported) = (Findings::default(), BTreeSet::new());
    for outbox in &status.collections {
        let age = outbox
            .oldest_seconds
            .and_then(|age| u64::try_from(age).ok());
        let age = Duration::from_secs(age.unwrap_or(0));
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
