//! Each collection: its indexes and rows, who publishes them, and to whom they are owed.

use std::{collections::BTreeSet, time::Duration};

use super::{ASK_AGAIN, Findings, Level, Observed};
use crate::{
    admin::{Collection, seconds, sinks::Sink, status::Status},
    error::Result,
    model::{route::RouteId, sink::IssueScope},
    store::{
        backlog::Kept,
        inspect::{Faults, MOST_COUNTED},
        members::{
            claims::{ClaimOwner, SHARE},
            snapshot::Group,
        },
        schema_check::Drift,
    },
};

/// For how long a row may wait before that is worth a word.
const LONG: Duration = Duration::from_secs(60);

/// The most waiting rows that are counted.
const MOST: u64 = 100_000;

impl Findings {
    pub(super) async fn collections(&mut self, of: &Observed<'_>) {
        let (mut told, census) = (BTreeSet::new(), of.census.as_ref());
        for collection in &of.collections {
            let group = census.and_then(|census| census.group_of(collection.name()));
            let before = self.0.len();
            let name = collection.store.name();
            if let Err(error) = self.rows(of, collection, group.as_ref()).await {
                self.wrong(&name, error.to_string(), ASK_AGAIN);
            }
            if self.0.len() == before {
                self.fine(&name, "indexes, validator and rows are as they should be");
            }
            let Some(census) = census else { continue };
            let delivered_by = census.delivered_by(collection.name());
            if let Some(owner) = delivered_by
                && census.is_claimed(collection.name())
            {
                self.bound(of, collection.name(), owner);
            }
            // What is true of a group is said once, however many collections are its.
            if told.insert(delivered_by) {
                self.members(delivered_by, group.as_ref());
            }
            if let Some(group) = &group {
                self.served(of, collection, group);
            }
        }
    }

    async fn rows(
        &mut self,
        of: &Observed<'_>,
        collection: &Collection,
        group: Option<&Group>,
    ) -> Result<()> {
        let (store, rows) = (&collection.store, collection.name());
        let (name, component) = (store.name(), collection.component.id());
        let drift = store.drift(of.topology.settings.retention).await?;
        for drift in &drift {
            match drift {
                Drift::Index(_) => self.wrong(&name, drift.to_string(), drift.remedy(rows)),
                _ => self.warn(&name, drift.to_string(), drift.remedy(rows)),
            }
        }
        if drift.contains(&Drift::Collection) {
            return Ok(());
        }
        let mut waiting = store.waiting(Kept::Whole, MOST).await?;
        waiting.join(store.waiting(Kept::Partly, MOST).await?);
        self.late(&name, waiting.rows, waiting.age());
        let is_guarded = !drift.contains(&Drift::Validator);
        let unreadable = store.unreadable(is_guarded).await?;
        let mut tell = |faults: &Faults, what: &str, remedy: &str| {
            let count = match faults.rows {
                0 => return,
                MOST_COUNTED.. => format!("at least {MOST_COUNTED}"),
                rows => rows.to_string(),
            };
            self.wrong(
                &name,
                format!(
                    "{count} rows that {what}, such as {}",
                    faults.first.join("; ")
                ),
                format!(
                    "see them with `toa-outbox list --state unreadable --component {component}`{remedy}"
                ),
            );
        };
        tell(
            &unreadable.malformed,
            "nobody can read",
            &format!(
                ", mend or delete them, and run `toa-outbox init {rows}`, which refuses such rows"
            ),
        );
        tell(
            &unreadable.altered,
            "were changed after they were written",
            "; restore or delete them, they are not sent",
        );
        tell(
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
        let own = collection.routes.all.iter().map(|route| route.id.clone());
        let live = group
            .into_iter()
            .flat_map(Group::routes)
            .filter_map(RouteId::parse);
        let registered = of.known.of(rows).flat_map(|sink| sink.all().cloned());
        let routes: Vec<RouteId> = own.chain(live).chain(registered).collect();
        for (route, count) in store.strangers(&routes).await? {
            let RouteId { sink, label } = &route;
            self.wrong(
                &name,
                format!("{count} rows owe {route}, and nobody here knows that route"),
                format!(
                    "declare its label and run a replica that does, or, if it is gone for good: `toa-outbox sinks remove {sink} --collection {rows} --label {label}`"
                ),
            );
        }
        Ok(())
    }

    /// Whether the collection is delivered in the way this configuration would.
    fn bound(&mut self, of: &Observed<'_>, collection: &str, delivered_by: &ClaimOwner) {
        let slot = of.topology.settings.slot;
        let ours = match slot {
            Some(slot) => ClaimOwner::StaticSlots(slot.count()),
            None => ClaimOwner::Group(of.database.name().to_owned()),
        };
        // The group of a service that uses the library.
        let library = ClaimOwner::service(of.database.name(), collection);
        // Whoever has no slot of his own is an operator, or would be told by the replica itself.
        let is_theirs =
            *delivered_by == library || matches!(delivered_by, ClaimOwner::StaticSlots(_));
        let is_fine = slot.is_none() && is_theirs;
        if *delivered_by == ours || is_fine {
            return;
        }
        self.wrong(
            collection,
            format!("its rows are delivered by {delivered_by}, a replica with these settings ({ours}) would stand by"),
            format!("if all are to share the rows, {SHARE}; if the others are gone for good, it takes over by itself minutes later"),
        );
    }

    /// Whether somebody serves what is configured here, where somebody publishes at all. Of what is registered it is told with its sink.
    fn served(&mut self, of: &Observed<'_>, collection: &Collection, group: &Group) {
        let registered = of.known.of(collection.name());
        let registered: Vec<&RouteId> = registered.flat_map(|sink| sink.all()).collect();
        let (components, sinks) = (&of.topology.components, &of.topology.sinks);
        let is_meant = !components.is_empty() || !sinks.is_empty() || registered.is_empty();
        if group.alive() == 0 || !is_serving(group) || !is_meant {
            return;
        }
        let served = group.routes();
        let routes = collection.routes.all.iter().map(|route| &route.id);
        let unserved = routes
            .filter(|id| !registered.contains(id) && !served.contains(id.to_string().as_str()));
        let unserved: Vec<String> = unserved.map(RouteId::to_string).collect();
        if !unserved.is_empty() {
            self.warn(
                &collection.store.name(),
                format!("no member serves {}", unserved.join(", ")),
                "start a replica that is configured as this one is",
            );
        }
    }

    /// Says that rows wait for long, where they do.
    fn late(&mut self, name: &str, rows: u64, age: Duration) {
        if age > LONG {
            self.warn(
                name,
                format!("{rows} rows wait, the oldest for {} s", age.as_secs()),
                "`toa-outbox list` names them, and `toa-outbox show ID` says what becomes of one",
            );
        }
    }

    fn members(&mut self, delivered_by: Option<&ClaimOwner>, group: Option<&Group>) {
        let subject = &delivered_by.map_or("replicas".into(), ClaimOwner::to_string);
        let group = match group {
            Some(group) => group,
            None if matches!(delivered_by, Some(ClaimOwner::StaticSlots(_))) => {
                return self.fine(
                    subject,
                    "who has which lanes is up to the settings of each replica",
                );
            }
            None => &Group::default(),
        };
        if let Some(foreign) = &group.foreign {
            return self.warn(
                subject,
                foreign.clone(),
                "use the version of toa-outbox that the replicas have",
            );
        }
        let (members, alive) = (group.members.len(), group.alive());
        if members == 0 {
            return self.warn(
                subject,
                "no replica runs, so nobody delivers",
                "start one: `toa-outbox run`, or a service with the library",
            );
        }
        if alive == 0 {
            return self.wrong(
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
            self.wrong(
                subject,
                "all members are alive and none of them publishes anything, so nobody owns a lane",
                "read their log: they have had no broker, or could mark nothing, for long",
            );
        }
        self.fine(subject, format!("{alive} of {members} members are alive"));
    }

    /// What is wrong with sinks that rows are owed to.
    pub(super) fn owed(&mut self, sinks: &[Sink]) {
        let mut told = BTreeSet::new();
        let or_more = |more: bool| if more { "or more " } else { "" };
        for sink in sinks {
            let name = &sink.sink;
            let subject = format!("sink {name} of {}", sink.collection);
            if let Some(left) = sink.given_up_in_seconds() {
                let labels = sink.unserved_labels();
                let more = or_more(sink.owed_more);
                // Other collections may feed a sink of the same name, whose service is down for a moment.
                let remove = format!(
                    "toa-outbox sinks remove {name} --collection {}",
                    sink.collection
                );
                let (what, remove) = match sink.served {
                    true => {
                        let each = labels.iter();
                        let each = each.map(|label| format!("{remove} --label {label} --yes"));
                        (
                            format!("its labels {}", labels.join(", ")),
                            each.collect::<Vec<_>>().join(" && "),
                        )
                    }
                    false => ("it".to_owned(), format!("{remove} --yes")),
                };
                self.warn(
                    &subject,
                    format!(
                        "nobody serves {what}, and {} rows {more}are kept for it, which become dead letters in {}",
                        sink.owed,
                        seconds(left)
                    ),
                    format!("start a service that has it; if nobody needs it any more: {remove}"),
                );
            }
            for trouble in &sink.troubles {
                // The same is true of all that feed it.
                if told.insert(trouble.reason.clone()) {
                    let remedy = match trouble.scope {
                        IssueScope::Dropping(_) => {
                            "bind a queue, then resend the dropped messages: `toa-outbox replay --sink amqp --state delivered --since TIME`"
                        }
                        IssueScope::Sink | IssueScope::Exchange(_) => {
                            "mend that; what is owed then goes out by itself"
                        }
                    };
                    self.warn(&format!("sink {name}"), trouble.reason.clone(), remedy);
                }
            }
            // A pause is that of a name.
            if let Some(pause) = sink.paused.as_ref().filter(|_| told.insert(name.clone())) {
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
                let more = or_more(sink.again_later_more);
                self.warn(
                    &subject,
                    format!(
                        "{} {more}deliveries have failed and are tried again: {error}",
                        sink.again_later
                    ),
                    "mend that; they go out by themselves",
                );
            }
            if sink.dead > 0 {
                let more = or_more(sink.dead_more);
                self.warn(
                    &subject,
                    format!("{} {more}deliveries are dead", sink.dead),
                    format!(
                        "see why with `toa-outbox list --state dead --sink {name}`, mend the cause, and replay or discard them"
                    ),
                );
            }
        }
    }
}

/// What is wrong as far as that can be seen without looking into the rows.
pub(crate) fn at_a_glance(status: &Status) -> Findings {
    let (mut findings, mut told) = (Findings::default(), BTreeSet::new());
    for one in &status.collections {
        let age = one.oldest_seconds.and_then(|age| u64::try_from(age).ok());
        let age = Duration::from_secs(age.unwrap_or(0));
        findings.late(&one.collection, one.unpublished, age);
        let delivered_by = status.census.delivered_by(&one.collection);
        if told.insert(delivered_by) {
            let group = status.census.group_of(&one.collection);
            findings.members(delivered_by, group.as_ref());
        }
    }
    findings.owed(&status.sinks);
    findings.0.retain(|finding| finding.level != Level::Ok);
    findings
}

fn is_serving(group: &Group) -> bool {
    group.members.iter().any(|member| member.is_serving)
}
