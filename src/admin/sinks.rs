//! Sinks: who serves each, what it is owed, and what an operator does with one.
//!
//! Whatever is done stands in the database and is true for all replicas at once, as soon as each has looked there.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use bson::{Bson, DateTime};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream, try_join};
use mongodb::Database;
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Collection, Date, Outboxes, Problem,
    limits::{LOOK, Limits},
    refuse,
    rows::{Made, make},
    seconds,
};
use crate::{
    error::Result,
    model::{pause::Pause, route::RouteId, sink::AMQP},
    relay::completer,
    store::{
        Store,
        backlog::{Kept, Oldest, Waiting},
        inspect::RouteState,
        members::snapshot::{Census, Group},
        registry::{self, Known, RENEWAL, Registry, Served, Trouble},
    },
};

/// The sinks of how many collections are counted at a time.
const ABREAST: usize = 4;

/// The most rows that are counted of a kind: looking must not be a load when a lot is owed.
pub(crate) const MOST: u64 = 10_000;

/// Whether counting ended at [`MOST`], so that there may be more.
pub(crate) fn is_cut(number: u64) -> bool {
    number >= MOST
}

/// Where no group says who is there, a label counts as served for so long after somebody said so: twice as long as it takes until the next.
const RECENTLY: Duration = Duration::from_secs(2 * RENEWAL.as_secs());

/// The most of a reason that is kept, in characters.
const LONGEST_REASON: usize = 256;

/// A sink of one collection as it stands.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sink {
    pub(crate) sink: String,
    pub(crate) collection: String,
    pub(crate) kind: &'static str,
    /// How it is fed, as `lanes`.
    pub(crate) mode: String,
    pub(crate) labels: Vec<String>,
    pub(crate) since: Date,
    /// Whether somebody serves it, as far as one can tell.
    pub(crate) served: bool,
    /// The live members of the group that do.
    pub(crate) served_by: Vec<String>,
    /// How long ago somebody said so.
    pub(crate) last_served_seconds: u64,
    /// Those of its labels that nobody serves.
    #[serde(rename = "orphaned")]
    pub(crate) unserved: Vec<Unserved>,
    pub(crate) paused: Option<Pause>,
    /// How many rows are kept for it, [`MOST`] of a kind.
    #[serde(rename = "outstanding")]
    pub(crate) owed: u64,
    #[serde(rename = "outstandingMore")]
    pub(crate) owed_more: bool,
    /// The row that has been kept for longest.
    #[serde(rename = "oldest")]
    pub(crate) pins: Option<Oldest>,
    /// How many deliveries have failed, and are tried again later.
    #[serde(rename = "retrying")]
    pub(crate) again_later: u64,
    #[serde(rename = "retryingMore")]
    pub(crate) again_later_more: bool,
    /// Why one of those failed.
    pub(crate) error: Option<String>,
    /// Why it does not take all that it is owed, as replicas see it.
    pub(crate) troubles: Vec<Trouble>,
    pub(crate) dead: u64,
    pub(crate) dead_more: bool,
}

/// A label that rows owe and nobody serves.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Unserved {
    pub(crate) label: String,
    /// How long ago somebody did.
    pub(crate) seen_seconds: u64,
    /// In how long what is owed is given up, and becomes dead letters.
    pub(crate) given_up_in_seconds: u64,
}

/// Returns the status of every sink that these collections feed.
pub(crate) async fn sinks(
    collections: &[Collection],
    census: &Census,
    known: &Known,
) -> Result<Vec<Sink>> {
    let counting = collections.iter();
    let counting: Vec<_> = counting.map(|one| of_one(one, census, known)).collect();
    let counted = stream::iter(counting).buffered(ABREAST);
    counted.try_concat().await
}

/// The sinks that one collection feeds.
async fn of_one(collection: &Collection, census: &Census, known: &Known) -> Result<Vec<Sink>> {
    let registered = known.of(collection.name());
    let registered = registered.filter(|sink| !sink.is_leaving());
    let registered: Vec<&registry::Sink> = registered.collect();
    let mut sinks = Vec::new();
    if registered.is_empty() {
        return Ok(sinks);
    }
    let store = &collection.store;
    // They owe all of them.
    let whole = store.waiting(Kept::Whole, MOST).await?;
    for sink in registered {
        let (mut owed, dead) = try_join!(
            store.waiting(Kept::OwedTo(&sink.sink), MOST),
            store.count_dead(&sink.sink, MOST)
        )?;
        owed.join(whole.clone());
        sinks.push(Sink::new(sink, census, known, owed, dead));
    }
    Ok(sinks)
}

/// What is kept for a sink: rows that owe everything, and those that say that they owe it something.
async fn owed(store: &Store, sink: &registry::Sink) -> Result<Waiting> {
    let mut owed = store.waiting(Kept::OwedTo(&sink.sink), MOST).await?;
    if !sink.is_leaving() {
        owed.join(store.waiting(Kept::Whole, MOST).await?);
    }
    Ok(owed)
}

impl Sink {
    fn new(
        sink: &registry::Sink,
        census: &Census,
        known: &Known,
        owed: Waiting,
        dead: u64,
    ) -> Self {
        let group = census.group_of(&sink.collection).unwrap_or_default();
        let mut routes = sink.routes.clone();
        routes.sort_by(|one, other| one.route.cmp(&other.route));
        let unserved = |served| Unserved::of(served, &sink.collection, &group, census);
        let unserved: Vec<Unserved> = routes.iter().filter_map(unserved).collect();
        let serving = group.members.iter().filter(|member| {
            let mut routes = routes.iter();
            routes.any(|served| member.serves(&served.route))
        });
        let ago = sink.routes.iter().map(|served| served.ago).min();
        Self {
            sink: sink.sink.clone(),
            collection: sink.collection.clone(),
            kind: match sink.sink.as_str() {
                AMQP => "broker",
                _ => registry::word(sink.kind),
            },
            mode: sink.mode.clone(),
            labels: routes
                .iter()
                .map(|served| served.route.label.to_string())
                .collect(),
            since: sink.since.into(),
            served: unserved.len() < sink.routes.len(),
            served_by: serving.map(|member| member.id.clone()).collect(),
            last_served_seconds: ago.unwrap_or_default().as_secs(),
            unserved,
            paused: known.paused.get(&sink.sink).cloned(),
            owed: owed.rows,
            owed_more: is_cut(owed.rows),
            pins: owed.oldest,
            again_later: owed.failed,
            again_later_more: owed.failed_more,
            error: owed.error,
            troubles: known
                .troubles(&sink.collection, &sink.sink)
                .cloned()
                .collect(),
            dead,
            dead_more: is_cut(dead),
        }
    }

    /// Those of its labels that nobody serves, by their names.
    pub(crate) fn unserved_labels(&self) -> Vec<&str> {
        self.unserved.iter().map(|one| one.label.as_str()).collect()
    }

    /// Why what it is owed waits, as far as that is known, and since when.
    pub(crate) fn reasons(&self) -> impl Iterator<Item = (String, Option<Date>)> {
        let paused = self.paused.iter();
        let paused = paused.map(|pause| (pause.reason.clone(), Some(pause.since)));
        let troubles = self.troubles.iter();
        let troubles = troubles.map(|trouble| (trouble.reason.clone(), trouble.since));
        let unserved = self.unserved.iter().map(|one| {
            let left = seconds(one.given_up_in_seconds);
            let label = &one.label;
            (
                format!("no replica has the label {label}: what waits for it is dead in {left}"),
                None,
            )
        });
        let failed = self.error.iter().map(|error| (error.clone(), None));
        paused.chain(troubles).chain(failed).chain(unserved)
    }

    /// In how long the first of what nobody serves is given up.
    pub(crate) fn given_up_in_seconds(&self) -> Option<u64> {
        let unserved = self.unserved.iter();
        unserved.map(|one| one.given_up_in_seconds).min()
    }
}

impl Unserved {
    /// The label of a route, unless a live member of the group serves it. Where the slots are fixed, nobody tells but the registry.
    pub(super) fn of(
        served: &Served,
        collection: &str,
        group: &Group,
        census: &Census,
    ) -> Option<Self> {
        let is_served = group.serves(&served.route)
            || census.is_fixed(collection, &served.route) && served.ago < RECENTLY;
        (!is_served).then(|| Self {
            label: served.route.label.to_string(),
            seen_seconds: served.ago.as_secs(),
            given_up_in_seconds: served.grace.saturating_sub(served.ago).as_secs(),
        })
    }
}

/// Tells somebody that no sink has this name, and which names there are; none if a sink has it.
pub(crate) fn stranger(name: &str, known: &Known, database: &Database) -> Option<String> {
    let registered = known.sinks.iter().filter(|sink| !sink.is_leaving());
    let names: BTreeSet<&str> = registered.map(|sink| sink.sink.as_str()).collect();
    if names.contains(name) {
        return None;
    }
    let names: Vec<&str> = names.into_iter().collect();
    Some(match names.as_slice() {
        [] => format!("no sink is registered in the database {}", database.name()),
        names => format!("there is no such sink; there are {}", names.join(", ")),
    })
}

/// Refuses a name that no sink has.
pub(super) fn named(name: &str, known: &Known, database: &Database) -> Result<()> {
    let expected = stranger(name, known, database);
    expected.map_or(Ok(()), |expected| Err(refuse("sink", name, expected)))
}

/// Has no replica deliver to a sink until it is resumed. One that is paused already stays as it is: by what it is paused, and whether that
/// is news.
pub(crate) async fn pause(
    database: &Database,
    name: &str,
    reason: &str,
) -> Result<(Pause, bool), Problem> {
    let registry = Registry::new(database);
    if name == AMQP {
        let expected =
            "the broker cannot be paused; stop the replicas, or leave TOA_OUTBOX_AMQP unset";
        return Err(refuse("sink", name, expected).into());
    }
    named(name, &registry.look().await?, database)?;
    let reason = reason.chars().filter(|c| !c.is_control());
    let wanted = Pause::new(None, reason.take(LONGEST_REASON).collect(), None);
    registry.pause(name, &wanted).await?;
    // Somebody else may have been first.
    match registry.look().await?.paused.remove(name) {
        Some(pause) => {
            let is_new = pause.circuit == wanted.circuit;
            Ok((pause, is_new))
        }
        None => Err(Problem::Because(format!(
            "{name}: was paused, and resumed by somebody else at once"
        ))),
    }
}

/// Has replicas deliver to a sink again that is paused by this very circuit; whether it was paused. Where its limits say so, it waits, and
/// pauses the sink again if the sink refuses what it gets first or takes too little in time, or if somebody stops this.
pub(crate) async fn resume(
    outboxes: &Outboxes,
    name: &str,
    circuit: &str,
    limits: &Limits,
    stop: &CancellationToken,
) -> Result<bool, Problem> {
    let database = &outboxes.database;
    let registry = Registry::new(database);
    let mut known = registry.look().await?;
    let Some(pause) = known.paused.remove(name) else {
        named(name, &known, database)?;
        return Ok(false);
    };
    if pause.circuit != circuit {
        let expected = "the sink is paused by another circuit and stays so; `toa-outbox status` shows by which, and why";
        return Err(refuse("circuit", circuit, expected).into());
    }
    let paused = Resumed {
        registry,
        sinks: known
            .named(name)
            .map(|sink| (Store::new(database, &sink.collection), sink.clone()))
            .collect(),
        pause,
        name,
        stop,
    };
    let before = paused.owed().await?;
    paused.fits(limits, &before).await?;
    if let Some(approval) = &limits.approval {
        paused.registry.approve(name, circuit, approval).await?;
    }
    let canaries = match limits.canary && before.rows > 0 {
        true => paused.canaries(&outboxes.collections).await?,
        false => Vec::new(),
    };
    if !paused.registry.resume(name, circuit).await? {
        return Ok(false);
    }
    let began = Instant::now();
    if canaries.iter().any(|rows| !rows.is_empty()) {
        let until = began + limits.patience();
        let taken = || paused.has_taken(&canaries);
        let otherwise = "none of its messages was taken";
        paused.wait(until, taken, otherwise).await?;
    }
    if let Some(longest) = limits.max_time {
        let done = || async { Ok((paused.owed().await?.rows == 0).then_some(true)) };
        let otherwise = "something is still owed";
        paused.wait(began + longest, done, otherwise).await?;
    }
    Ok(true)
}

/// A sink that is about to be resumed, or was.
struct Resumed<'a> {
    registry: Registry,
    sinks: Vec<(Store, registry::Sink)>,
    pause: Pause,
    name: &'a str,
    stop: &'a CancellationToken,
}

impl Resumed<'_> {
    /// Those rows of each collection that are tried first, in each lane, and of which there is a message for the sink.
    async fn canaries(&self, collections: &[Collection]) -> Result<Vec<Vec<Bson>>> {
        let mut all = Vec::new();
        for (store, sink) in &self.sinks {
            let mut rows = store.first_by_lane(Kept::OwedTo(&sink.sink)).await?;
            rows.extend(store.first_by_lane(Kept::Whole).await?);
            let collection = collections.iter().find(|one| one.name() == sink.collection);
            let mut canaries = Vec::new();
            for raw in store.with_ids(&rows).await? {
                let has_message = match (collection, store.decode(&raw)) {
                    (Some(collection), Ok((row, _))) => {
                        let row = Arc::new(row);
                        let made = |served: &Served| make(collection, &row, &served.route);
                        let mut made = sink.routes.iter().map(made);
                        made.any(|made| !matches!(made, Made::Nothing))
                    }
                    // Its labels are not known here.
                    (None, Ok(_)) => true,
                    (_, Err(_)) => false,
                };
                if has_message {
                    let id = raw.get("_id").ok().flatten();
                    canaries.extend(id.and_then(|id| Bson::try_from(id).ok()));
                }
            }
            all.push(canaries);
        }
        Ok(all)
    }

    /// Whether the sink has taken one of these rows, or has refused some for good; none while nothing has become of any.
    async fn has_taken(&self, canaries: &[Vec<Bson>]) -> Result<Option<bool>> {
        let mut has_refused = false;
        for ((store, sink), rows) in self.sinks.iter().zip(canaries) {
            for row in store.glances(rows).await? {
                let mut states = sink.routes.iter().map(|served| row.state(&served.route));
                // It had none of them while it was paused.
                let is_refused =
                    |state| matches!(state, RouteState::Dead(dead) if dead.at > self.pause.since);
                has_refused |= states.clone().any(is_refused);
                if states.all(|state| matches!(state, RouteState::Done)) {
                    return Ok(Some(true));
                }
            }
        }
        Ok(has_refused.then_some(false))
    }

    /// By all collections together.
    async fn owed(&self) -> Result<Waiting> {
        let mut all = Waiting::default();
        for (store, sink) in &self.sinks {
            all.join(owed(store, sink).await?);
        }
        Ok(all)
    }

    async fn fits(&self, limits: &Limits, owed: &Waiting) -> Result<()> {
        limits.allow(owed.rows, "toa-outbox status")?;
        let is_more = is_cut(owed.rows);
        if let Some(most) = limits.max_rows.filter(|&most| owed.rows > most || is_more) {
            let expected = format!(
                "the sink is owed {} rows or more and stays paused",
                owed.rows
            );
            return Err(refuse("--max-rows", &most.to_string(), expected));
        }
        if let Some(most) = limits.max_bytes {
            let mut bytes = 0;
            for (store, sink) in &self.sinks {
                for kept in [Kept::Whole, Kept::OwedTo(&sink.sink)] {
                    bytes += store.bytes(kept, MOST).await?;
                }
            }
            if bytes > most || is_more {
                let expected = format!("the sink is owed {bytes} bytes or more and stays paused");
                return Err(refuse("--max-bytes", &most.to_string(), expected));
            }
        }
        Ok(())
    }

    /// Waits until something is done. If it is known that it will not be, or that takes too long, the sink is paused again.
    async fn wait<F: Future<Output = Result<Option<bool>>>>(
        &self,
        until: Instant,
        is_done: impl Fn() -> F,
        otherwise: &str,
    ) -> Result<(), Problem> {
        let name = self.name;
        loop {
            if let Some(pause) = self.registry.look().await?.paused.get(name) {
                return Err(Problem::Because(format!(
                    "{name}: was paused again: {}; `toa-outbox status` tells more",
                    pause.reason
                )));
            }
            let is_done = is_done().await?;
            if is_done == Some(true) {
                return Ok(());
            }
            let is_stopped = self.stop.is_cancelled();
            if is_stopped || is_done == Some(false) || Instant::now() >= until {
                self.registry.pause(name, &self.pause).await?;
                if is_stopped {
                    return Err(Problem::Because(format!(
                        "{name}: this was stopped, so the sink is paused again by the same circuit"
                    )));
                }
                return Err(Problem::Because(format!(
                    "{name}: {otherwise}, so it is paused again by the same circuit; see that a replica serves it, and its log"
                )));
            }
            sleep(LOOK).await;
        }
    }
}

/// What is to be removed of a sink.
#[derive(Args)]
pub(crate) struct Removal {
    /// The sink, as `status` prints it
    pub(crate) name: String,
    /// Only as it is fed from this outbox collection, such as tea_pots_outbox
    #[arg(long, value_name = "NAME")]
    pub(crate) collection: Option<String>,
    /// Only this label
    #[arg(long, value_name = "LABEL", conflicts_with = "discard_dead")]
    pub(crate) label: Option<String>,
    /// Say what would be released, and do nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Discard its dead deliveries too
    #[arg(long)]
    pub(crate) discard_dead: bool,
    /// Remove it even if a live replica has it, which registers it again within five minutes
    #[arg(long)]
    pub(crate) served: bool,
    /// Drop the messages that wait for it: nobody will send them
    #[arg(long)]
    pub(crate) yes: bool,
}

/// What came of it in one collection.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Removed {
    pub(crate) sink: String,
    pub(crate) collection: String,
    /// How many rows it was owed, and how many deliveries to it were dead: [`MOST`] of a kind.
    #[serde(rename = "outstanding")]
    pub(crate) owed: u64,
    #[serde(rename = "outstandingMore")]
    pub(crate) owed_more: bool,
    pub(crate) dead: u64,
    pub(crate) dead_more: bool,
    pub(crate) done: bool,
}

/// Has rows owe a sink nothing more, or one label of it. What replicas write down meanwhile that knew it still, they release within a minute, and then
/// forget that there was such a sink.
pub(crate) async fn remove(
    outboxes: &Outboxes,
    removal: &Removal,
) -> Result<Vec<Removed>, Problem> {
    let (database, collections) = (&outboxes.database, &outboxes.collections);
    let name = removal.name.as_str();
    let registry = Registry::new(database);
    let mut known = registry.look().await?;
    if known
        .named(name)
        .all(|sink| removal.routes(sink).is_empty())
    {
        // Rows may owe what nobody has registered any more.
        let reached = |one: &&Collection| removal.reaches(one.name());
        for collection in collections.iter().filter(reached) {
            let routes: Vec<RouteId> = known
                .of(collection.name())
                .flat_map(|sink| sink.all().cloned())
                .collect();
            for (route, _) in collection.store.strangers(&routes).await? {
                known.add(collection.name(), route);
            }
        }
    }
    named(name, &known, database)?;
    let census = Census::take(database).await?;
    let (mut going, mut removed) = (Vec::new(), Vec::new());
    for sink in known.named(name) {
        let routes = removal.routes(sink);
        if routes.is_empty() {
            continue;
        }
        let store = Store::new(database, &sink.collection);
        let owed = owed(&store, sink).await?;
        let dead = store.count_dead(name, MOST).await?;
        removed.push(Removed {
            sink: name.to_owned(),
            collection: sink.collection.clone(),
            owed: owed.rows,
            owed_more: is_cut(owed.rows),
            dead,
            dead_more: is_cut(dead),
            done: !removal.dry_run,
        });
        if !removal.dry_run {
            removal.may(&routes, &Sink::new(sink, &census, &known, owed, dead))?;
        }
        going.push((sink, routes));
    }
    if going.is_empty() {
        let expected = format!("{name} is owed no such thing; see `toa-outbox status`");
        let (option, value) = match (removal.label.as_deref(), removal.collection.as_deref()) {
            (Some(label), _) => ("--label", label),
            (None, collection) => ("--collection", collection.unwrap_or_default()),
        };
        return Err(refuse(option, value, expected).into());
    }
    if removal.dry_run {
        return Ok(removed);
    }
    let rows: u64 = removed.iter().map(|one| one.owed).sum();
    if rows > 0 && !removal.yes {
        let expected = format!(
            "it is owed {rows} rows or more, which nobody would send it: add --yes if that is meant"
        );
        return Err(refuse("sink", name, expected).into());
    }
    // All of them before the first is released, so that no replica brings back what was.
    for (sink, routes) in &going {
        registry.remove(sink, routes).await?;
    }
    for (sink, routes) in &going {
        let store = &Store::new(database, &sink.collection);
        for route in routes {
            while completer::release(store, route, &registry).await?.is_some() {}
        }
        if removal.discard_dead {
            completer::expire(store, name, DateTime::MAX).await?;
        }
    }
    // A replica that has it still goes on where it was.
    if !removal.served {
        registry.forget_place(name).await?;
        if removal.collection.is_none() && removal.label.is_none() {
            registry.forget_start(name).await?;
        }
    }
    Ok(removed)
}

impl Removal {
    /// Whether it is about the sink as this collection feeds it.
    fn reaches(&self, collection: &str) -> bool {
        let only = self.collection.as_deref();
        only.is_none_or(|only| only == collection)
    }

    /// Those routes of a sink that are to be removed.
    fn routes(&self, sink: &registry::Sink) -> Vec<RouteId> {
        let label = self.label.as_deref();
        let is_meant = |route: &&RouteId| {
            self.reaches(&sink.collection) && label.is_none_or(|label| *route.label == *label)
        };
        let routes = sink.routes.iter().map(|served| &served.route);
        routes.filter(is_meant).cloned().collect()
    }

    /// Refuses what a live replica serves: it would register it again.
    fn may(&self, routes: &[RouteId], sink: &Sink) -> Result<(), Problem> {
        let unserved = sink.unserved_labels();
        let is_unserved = |route: &RouteId| unserved.contains(&&*route.label);
        if self.served || routes.iter().all(is_unserved) {
            return Ok(());
        }
        let by = match sink.served_by.as_slice() {
            [] => "may be served by replicas with static slots".to_owned(),
            members => format!("is served by {}", members.join(", ")),
        };
        Err(Problem::Because(format!(
            "{} of {} {by}, and stays: stop those that have it first, or pass --served",
            sink.sink, sink.collection
        )))
    }
}
