//! Decides which messages are expected, and compares that with the receiver's log and the CLI.
//!
//! A message is expected if its transaction committed, and some active route has selected it ever
//! since the transaction started, unless an operator has erased its row. An audit precedes every
//! step that can end a route or erase a row, so such a step excuses only what was visibly
//! outstanding shortly before, or written since.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    time::{Duration, Instant},
};

use serde_json::Value;
use tokio::time::sleep;

use crate::lifecycle::{
    cli::{Cli, entries, text},
    config::{Config, HEARTBEAT_MS, LARGE, Name, Route, collection, component},
    receiver::{MessageKey, Receiver},
    registry::Registry,
    stalls::Stalls,
    writers::{Erasure, Event, Write, Writers},
};

/// Three leases.
const MAX_SERVED_AFTER_EXIT: Duration = Duration::from_millis(9 * HEARTBEAT_MS);

/// `list` and `status` are not snapshots, so they can miss a row that changes state meanwhile.
const CONFIRMATIONS: usize = 3;

const MAX_EXAMPLES: usize = 3;

const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

const LOST: &str =
    "guarantee 1 or 3: an expected message is neither received, outstanding nor dead";
pub const STUCK: &str = "guarantee 1: an expected message was not received after healing";
pub const STRANDED: &str = "guarantee 1: a running instance selects a message, but did not send it";
pub const GAVE_UP: &str = "guarantee 1: the absence of a sink caused a dead letter";
pub const UNREPORTED: &str =
    "guarantee 9: `status` has no issue about events that need an operator";
pub const NOT_RESTORED: &str = "guarantee 1: a deleted registration was not restored";
const RENAMED: &str = "a message does not carry the original name of its component";
const PHANTOM: &str = "guarantee 2: a rolled-back event was received";
const EXPIRING: &str = "guarantee 3: a row with an outstanding or dead delivery has `publishedAt`";
pub const FOREIGN: &str = "guarantee 3: a foreign collection or index was modified";
pub const COPY_SHRANK: &str = "guarantee 3: a row was deleted from a copy of an outbox";
const STALLED: &str =
    "guarantee 9: a due message stopped moving while its sink was shown as healthy";
const FALSE_DELIVERY: &str = "guarantee 9: a message is shown as delivered, but was not received";
const FALSE_SKIP: &str = "guarantee 9: a delivery is shown as skipped for an untrue reason";
const FALSE_BACKLOG: &str = "guarantee 9: `status` shows no backlog, but a message is undelivered";
const FALSE_SERVED: &str = "guarantee 9: `status` shows a sink without a live instance as served";
pub const FALSE_READY: &str = "guarantee 9: an instance that cannot query stays ready";
pub const COMMAND_FAILED: &str = "an operator command failed";

pub const OVERTAKEN: &str = "expected rows committed out of id order";
pub const REUSED_IDS: &str = "expected rows with a reused id";

/// The details of each violation, by rule and subject.
type Violations = BTreeMap<(&'static str, String), String>;

/// A period during which a process ran and was not frozen.
pub struct Lifetime {
    pub name: Name,
    pub config: Config,
    pub ended: Option<Instant>,
}

/// A message of a committed event, on one active route.
struct Delivery {
    write: Write,
    route: Route,
    key: MessageKey,
    is_expected: bool,
}

/// An expected message that has not been received.
pub struct Missing {
    pub event: Event,
    pub key: MessageKey,
    pub details: String,
}

pub struct Oracle {
    pub registry: Registry,
    pub lifetimes: Vec<Lifetime>,
    /// The sinks and row ids whose dead letters the test has discarded, until the row is erased.
    pub discarded: HashSet<(String, String)>,
    /// What the audits have seen, as evidence that the run was not vacuous.
    coverage: BTreeMap<&'static str, HashSet<String>>,
    violations: Violations,
    writers: Writers,
    started: Instant,
}

impl Oracle {
    pub fn new(writers: &Writers, started: Instant) -> Self {
        Self {
            registry: Registry::default(),
            lifetimes: Vec::new(),
            discarded: HashSet::new(),
            coverage: BTreeMap::new(),
            violations: Violations::new(),
            writers: writers.clone(),
            started,
        }
    }

    /// Records a violation. The run continues, so that one failure shows all of them.
    pub fn report(&mut self, rule: &'static str, subject: String, details: &str) {
        let details = format!("seen at {:.1?}: {details}", self.started.elapsed());
        self.violations.entry((rule, subject)).or_insert(details);
    }

    /// Describes the violations, with a few examples per rule. Empty if there are none.
    pub fn failures(&self) -> String {
        let violations = Vec::from_iter(&self.violations);
        let mut text = String::new();
        for group in violations.chunk_by(|a, b| a.0.0 == b.0.0) {
            text += &format!("{} ({} cases)\n", group[0].0.0, group.len());
            let step = group.len().div_ceil(MAX_EXAMPLES);
            for ((_, subject), details) in group.iter().step_by(step) {
                text += &format!("  {subject}, {details}\n");
            }
        }
        text
    }

    pub fn count(&self, what: &str) -> usize {
        self.coverage.get(what).map_or(0, HashSet::len)
    }

    pub fn coverage(&self) -> String {
        let counts = self.coverage.iter();
        let counts = counts.map(|(what, seen)| format!("{} {what}", seen.len()));
        counts.collect::<Vec<_>>().join(", ")
    }

    /// Returns the components and sinks for which an expected message was received.
    pub fn attached(&self, receiver: &Receiver) -> BTreeSet<(Name, Name)> {
        let accepted = receiver.accepted();
        let deliveries = self.deliveries().into_iter();
        deliveries
            .filter(|delivery| delivery.is_expected && accepted.contains(&delivery.key))
            .map(|delivery| (delivery.route.component, delivery.route.sink))
            .collect()
    }

    /// Returns the undelivered expected messages of the selected routes that are not yet known to
    /// be lost.
    pub fn missing(
        &self,
        receiver: &Receiver,
        is_selected: impl Fn(&Route) -> bool,
    ) -> Vec<Missing> {
        let accepted = receiver.accepted();
        let deliveries = self.deliveries().into_iter();
        deliveries
            .filter(|delivery| is_selected(&delivery.route) && self.is_missing(delivery, &accepted))
            .filter(|delivery| {
                !self
                    .violations
                    .contains_key(&(LOST, subject(&delivery.key)))
            })
            .map(|delivery| Missing {
                details: self.describe(&delivery),
                event: delivery.write.event,
                key: delivery.key,
            })
            .collect()
    }

    /// Resolves unacknowledged commits from the serials in the business table, which must have been
    /// read after `accepted`.
    pub fn resolve(&mut self, accepted: &HashSet<MessageKey>, committed: &HashSet<usize>) {
        let writers = self.writers.clone();
        let log = &mut writers.state().log;
        for write in log.iter_mut() {
            if write.is_finished && !write.is_committed && !write.event.rolls_back {
                self.cover("unacknowledged commits", write.event.id.clone());
                write.is_committed = committed.contains(&write.event.serial);
            }
        }
        for &(_, serial, _) in accepted {
            if !committed.contains(&serial) && log[serial].erasure != Some(Erasure::Restore) {
                self.report(PHANTOM, format!("event {serial}"), "it has no business row");
            }
        }
    }

    /// Waits until each message that is expected by now has been received, has a sink that `status`
    /// finds fault with, or has stalled. A later restart or replay could hide a stall.
    pub async fn check_progress(&mut self, cli: &Cli, receiver: &Receiver) {
        let (mut stalls, mut due) = (Stalls::default(), self.missing(receiver, |_| true));
        due.retain(|it| !self.violations.contains_key(&(STALLED, subject(&it.key))));
        while !due.is_empty() {
            let sinks = cli.sinks().await;
            let (accepted, now) = (receiver.accepted(), Instant::now());
            due.retain(|missing| !accepted.contains(&missing.key));
            let lines = Vec::from_iter(due.iter().filter_map(|missing| {
                let line = find_sink(&sinks, missing.event.component, &missing.key.0)?;
                Some((missing, line))
            }));
            stalls.observe(lines.iter().map(|(it, line)| (&it.key, *line)), now);
            for (missing, line) in lines {
                if stalls.is_stalled(&missing.key, now) {
                    let details = format!("{}; `status` shows {line}", missing.details);
                    self.report(STALLED, subject(&missing.key), &details);
                }
            }
            if !stalls.is_undecided(now) {
                break;
            }
            sleep(STALL_CHECK_INTERVAL).await;
        }
    }

    /// Compares the CLI's output with the logs, while the instances and writers keep running.
    pub async fn audit(&mut self, cli: &Cli, receiver: &Receiver) {
        let mut suspects = self.inspect(cli, receiver).await;
        suspects.retain(|key, _| !self.violations.contains_key(key));
        for _ in 1..CONFIRMATIONS {
            if !suspects.is_empty() {
                let again = self.inspect(cli, receiver).await;
                suspects.retain(|key, _| again.contains_key(key));
            }
        }
        for ((rule, subject), details) in suspects {
            self.report(rule, subject, &details);
        }
    }

    /// Reports the violations that are certain, and returns those that need confirmation.
    async fn inspect(&mut self, cli: &Cli, receiver: &Receiver) -> Violations {
        // The order matters: a row is committed before it is listed, and a message is received
        // before the CLI stops showing it as outstanding.
        let (deliveries, began) = (self.deliveries(), Instant::now());
        let (rows, sinks) = tokio::join!(cli.rows("--state all"), cli.sinks());
        let accepted = receiver.accepted();
        let rows: HashMap<&str, &Value> = rows.iter().map(|row| (text(row, "id"), row)).collect();

        let mut suspects = Violations::new();
        let mut shown = 0;
        for delivery in &deliveries {
            let (event, route, key) = (&delivery.write.event, &delivery.route, &delivery.key);
            let row = rows.get(event.id.as_str()).copied();
            let is_in = |field| row.is_some_and(|row| has_entry(row, field, event, key));
            let is_new = row.is_some_and(|row| row["backlog"].is_null());
            let is_visible = is_new || is_in("backlog") || is_in("dead");
            if delivery.is_expected {
                self.cover("expected", subject(key));
                if delivery.write.is_overtaken {
                    self.cover(OVERTAKEN, event.id.clone());
                }
                if delivery.write.reuses_id {
                    self.cover(REUSED_IDS, event.serial.to_string());
                }
                if row.is_none() {
                    self.cover("rows expired", event.id.clone());
                }
                if let Some(row) = row
                    && self.registry.active()[route] < delivery.write.started
                {
                    self.check_expected_skip(delivery, row);
                }
            }
            if self.is_missing(delivery, &accepted) {
                let state = if is_in("dead") { "dead" } else { "backlog" };
                self.cover(state, subject(key));
                if !is_visible {
                    let row = row.map_or("no row".into(), Value::to_string);
                    let details = format!("{}; `list` shows {row}", self.describe(delivery));
                    suspects.insert((LOST, subject(key)), details);
                }
                let line = find_sink(&sinks, route.component, route.sink);
                let is_empty = |line: &Value| line["backlog"] == 0 && line["dead"] == 0;
                if is_visible && line.is_none_or(is_empty) {
                    let line = line.map_or("no such sink".into(), Value::to_string);
                    let details = format!("{}; `status` shows {line}", self.describe(delivery));
                    suspects.insert((FALSE_BACKLOG, subject(key)), details);
                }
            }
            // `list` implies that such a message was delivered, and `show` says so explicitly.
            let is_implied = row.is_some() && !is_visible && !is_in("skipped");
            let is_known = || {
                self.violations
                    .contains_key(&(FALSE_DELIVERY, subject(key)))
            };
            if is_implied && !accepted.contains(key) && shown < MAX_EXAMPLES && !is_known() {
                shown += 1;
                self.check_shown(delivery, cli, receiver).await;
            }
        }
        for row in rows.values() {
            self.check_row(row);
        }
        self.check_served(&sinks, began);
        self.check_rollbacks(&accepted);
        self.check_components(receiver);
        suspects
    }

    /// A route that has been active since before the transaction neither postdates the row nor was
    /// removed.
    fn check_expected_skip(&mut self, delivery: &Delivery, row: &Value) {
        let route = &delivery.route;
        let is_untrue = |entry: &Value| {
            entry["sink"] == route.sink
                && route_label(entry) == route.label
                && entry["reason"] != "discarded"
        };
        if entries(row, "skipped").any(is_untrue) {
            let details = format!("{}; `list` shows {row}", self.describe(delivery));
            self.report(FALSE_SKIP, subject(&delivery.key), &details);
        }
    }

    async fn check_shown(&mut self, delivery: &Delivery, cli: &Cli, receiver: &Receiver) {
        // This fails if retention has deleted the row meanwhile.
        let Event { id, component, .. } = &delivery.write.event;
        let args = format!("show {id} --outbox {}", collection(component));
        let shown = cli.try_run(&args).await;
        let shown = shown.unwrap_or_default();
        let mut messages = shown.iter().flat_map(|row| entries(row, "messages"));
        let route = &delivery.route;
        let message = messages.find(|message| {
            let entry = &message["delivery"];
            entry["sink"] == route.sink && route_label(entry) == route.label
        });
        if message.is_some_and(|message| message["delivery"]["state"] == "delivered")
            && !receiver.accepted().contains(&delivery.key)
        {
            let details = format!("{}; row {}", self.describe(delivery), shown[0]["row"]);
            self.report(FALSE_DELIVERY, subject(&delivery.key), &details);
        }
    }

    fn check_row(&mut self, row: &Value) {
        let id = text(row, "id");
        let unfinished = entries(row, "backlog").chain(entries(row, "dead"));
        if !row["publishedAt"].is_null() && unfinished.count() > 0 {
            self.report(EXPIRING, format!("row {id}"), &row.to_string());
        }
        for entry in entries(row, "skipped") {
            let sink = text(entry, "sink");
            let subject = format!("{sink}/{} of row {id}", route_label(entry));
            let is_true = match text(entry, "reason") {
                "discarded" => self.discarded.contains(&(sink.into(), id.into())),
                "cancelled" => self.registry.was_removed(sink),
                reason => reason == "before start",
            };
            self.cover("skipped", subject.clone());
            if !is_true {
                self.report(FALSE_SKIP, subject, &row.to_string());
            }
        }
    }

    fn check_served(&mut self, sinks: &[Value], began: Instant) {
        for line in sinks {
            let (sink, outbox) = (text(line, "sink"), text(line, "outbox"));
            let component = component(outbox);
            let may_serve = |lifetime: &Lifetime| {
                let is_recent = |ended| began < ended + MAX_SERVED_AFTER_EXIT;
                lifetime.config.covers(component, sink) && lifetime.ended.is_none_or(is_recent)
            };
            if !self.lifetimes.iter().any(may_serve) {
                let subject = format!("{sink} of {outbox}");
                self.cover("orphaned sinks", subject.clone());
                if line["isServed"] == true {
                    self.report(FALSE_SERVED, subject, &line.to_string());
                }
            }
        }
    }

    fn check_rollbacks(&mut self, accepted: &HashSet<MessageKey>) {
        let received: HashSet<usize> = accepted.iter().map(|&(_, serial, _)| serial).collect();
        let log = self.writers.state().log.clone();
        for Write { event, .. } in log.iter().filter(|write| write.event.rolls_back) {
            self.cover("rolled back", event.id.clone());
            if received.contains(&event.serial) {
                let subject = format!("event {}", event.serial);
                self.report(PHANTOM, subject, &format!("{event:?}"));
            }
        }
    }

    fn check_components(&mut self, receiver: &Receiver) {
        for (serial, name) in receiver.take_components() {
            let component = self.writers.state().log[serial].event.component;
            if name != format!("tea.{component}") {
                let details = format!("it was written to {component}, but sent as {name}");
                self.report(RENAMED, format!("event {serial}"), &details);
            }
        }
    }

    pub fn cover(&mut self, what: &'static str, subject: String) {
        self.coverage.entry(what).or_default().insert(subject);
    }

    fn is_missing(&self, delivery: &Delivery, accepted: &HashSet<MessageKey>) -> bool {
        let (sink, id) = (&delivery.key.0, &delivery.write.event.id);
        delivery.is_expected
            && !accepted.contains(&delivery.key)
            && !self.discarded.contains(&(sink.clone(), id.clone()))
    }

    /// Returns the messages of the committed events that were not erased, on the active routes.
    fn deliveries(&self) -> Vec<Delivery> {
        let log = self.writers.state().log.clone();
        let mut deliveries = Vec::new();
        for write in log
            .iter()
            .filter(|write| write.is_committed && write.erasure.is_none())
        {
            let event = &write.event;
            let routes = self.registry.active().keys();
            for route in routes.filter(|route| route.component == event.component) {
                if let Some(label) = event.message_label(&route.label)
                    && (label != LARGE || self.is_large(write, route))
                {
                    deliveries.push(Delivery {
                        write: write.clone(),
                        route: route.clone(),
                        key: (route.sink.into(), event.serial, label.into()),
                        is_expected: self.registry.selected_since(route, event) < write.started,
                    });
                }
            }
        }
        deliveries
    }

    /// Returns `true` if the event meets the label's condition in every declaration that may have
    /// evaluated it. Where declarations disagree, either result is correct.
    fn is_large(&self, write: &Write, route: &Route) -> bool {
        let mut lifetimes = self.lifetimes.iter();
        !lifetimes.any(|Lifetime { config, ended, .. }| {
            ended.is_none_or(|ended| ended > write.started)
                && config.covers(route.component, route.sink)
                && config.labels.contains(LARGE)
                && write.event.size < config.large_from
        })
    }

    fn describe(&self, Delivery { write, route, .. }: &Delivery) -> String {
        format!(
            "row {}: `{}` of size {} written to {} by {} at {:.2?}, route {} active since {:.2?}",
            write.event.id,
            write.event.name,
            write.event.size,
            route.component,
            write.writer,
            write.started - self.started,
            route.label,
            self.registry.active()[route] - self.started,
        )
    }
}

pub fn subject((sink, serial, label): &MessageKey) -> String {
    format!("{sink}/{label} of event {serial}")
}

/// Returns the line of `status` for one sink of a component.
fn find_sink<'a>(sinks: &'a [Value], component: &str, sink: &str) -> Option<&'a Value> {
    let outbox = collection(component);
    let is_match = |line: &&Value| line["sink"] == sink && line["outbox"] == outbox;
    sinks.iter().find(is_match)
}

/// Returns the label of a delivery's route. For a named event, `label` is the name instead.
fn route_label(entry: &Value) -> &str {
    entry["pattern"].as_str().unwrap_or(text(entry, "label"))
}

/// Returns `true` if a list of deliveries in a row has an entry that carries the message.
fn has_entry(row: &Value, field: &str, event: &Event, (sink, _, label): &MessageKey) -> bool {
    entries(row, field).any(|entry| {
        entry["sink"] == *sink && event.message_label(route_label(entry)) == Some(label.as_str())
    })
}
