//! Checks the recorded writes, arrivals and faults against the delivery guarantees.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Write,
    time::Duration,
};

use bson::DateTime;
use test_support::ledger::Outcome;

use crate::storm::{
    faults::{Fault, FaultKind},
    instance::{Instance, MAX_IN_FLIGHT},
    order::Commits,
    receivers::{AUDIT, Arrival, BROKER, HOOK, LOG, MessageKey, ORDERED},
    writers::WriteRecord,
};

pub const LABELS: [&str; 2] = ["created", "sync"];

/// The maximum time between a delivery and its completion in the row: up to 500 ms of batching,
/// plus the database write and a margin for a busy machine.
const COMPLETION_LAG: Duration = Duration::from_secs(2);

/// How long after a long outage of its broker an instance may take its lanes back, which is a
/// rebalance: up to 2 s until it reconnects, and a heartbeat.
const RECLAIM_LAG: Duration = Duration::from_secs(3);

pub struct History {
    writes: HashMap<String, WriteRecord>,
    commits: Commits,
    faults: Vec<Fault>,
    labels_by_instance: Vec<&'static [&'static str]>,
    ordered_sinks: Vec<&'static str>,
    /// The messages received so far.
    pub arrivals: Vec<Arrival>,
}

impl History {
    pub fn new(
        writes: Vec<WriteRecord>,
        commits: Commits,
        faults: Vec<Fault>,
        labels_by_instance: Vec<&'static [&'static str]>,
        ordered_sinks: Vec<&'static str>,
    ) -> Self {
        let committed: HashSet<&String> = commits.rows.iter().collect();
        for row in &writes {
            let exists = committed.contains(&row.row);
            let is_consistent = match row.outcome {
                Outcome::Committed => exists,
                Outcome::RolledBack => !exists,
                Outcome::Unknown => true,
            };
            assert!(
                is_consistent,
                "the database contradicts the recorded outcome: {row:?}"
            );
        }
        let writes = writes.into_iter().map(|row| (row.row.clone(), row));
        Self {
            writes: writes.collect(),
            commits,
            faults,
            labels_by_instance,
            ordered_sinks,
            arrivals: Vec::new(),
        }
    }

    /// Returns the messages that `sink` should accept, and those it should reject.
    fn expected(&self, sink: &'static str) -> (Vec<MessageKey>, Vec<MessageKey>) {
        let rows = self.commits.rows.iter();
        let messages = rows.flat_map(|row| {
            let labels = self.writes[row].labels.iter();
            labels.map(move |&label| (sink, row.clone(), label.to_owned()))
        });
        messages.partition(|(_, row, _)| sink != HOOK || !self.writes[row].is_poison)
    }

    pub fn missing(&self) -> Vec<MessageKey> {
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let arrived: HashSet<&MessageKey> = arrived.collect();
        let expected = [BROKER, HOOK]
            .iter()
            .chain(&self.ordered_sinks)
            .flat_map(|sink| self.expected(sink).0);
        expected
            .filter(|message| !arrived.contains(message))
            .collect()
    }

    /// Returns the messages that the webhook should reject, sorted.
    pub fn rejected(&self) -> Vec<MessageKey> {
        let (_, mut rejected) = self.expected(HOOK);
        rejected.sort();
        rejected
    }

    /// Returns the messages that arrived although their row was never committed.
    pub fn phantoms(&self) -> Vec<MessageKey> {
        let committed: HashSet<&String> = self.commits.rows.iter().collect();
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let phantoms = arrived.filter(|(_, row, _)| !committed.contains(row));
        phantoms.cloned().collect()
    }

    /// Returns the duplicates that were not in flight during a fault, or exceed the in-flight
    /// limit.
    pub fn unexplained_duplicates(&self) -> Vec<MessageKey> {
        let mut arrivals: Vec<&Arrival> = self.arrivals.iter().collect();
        arrivals.sort_by_key(|arrival| arrival.latest);
        let mut last: HashMap<&MessageKey, &Arrival> = HashMap::new();
        let mut causes: Vec<FaultDuplicates> =
            self.faults.iter().map(FaultDuplicates::new).collect();
        let mut unexplained = Vec::new();
        for arrival in arrivals {
            if let Some(previous) = last.insert(&arrival.message, arrival)
                && !causes
                    .iter_mut()
                    .any(|cause| cause.explains(previous, self))
            {
                unexplained.push(previous.message.clone());
            }
        }
        for cause in causes.iter().filter(|cause| !cause.messages.is_empty()) {
            println!(
                "duplicates {:?} caused by {}",
                count_by_route(&cause.messages),
                cause.fault
            );
        }
        unexplained
    }

    /// Returns the messages that reached the ordered sinks out of commit order.
    ///
    /// A message is exempt if the instance that delivered its row did not know its label. Another
    /// instance delivers it later.
    pub fn out_of_order(&self) -> Vec<MessageKey> {
        let mut first: HashMap<&MessageKey, (usize, &Arrival)> = HashMap::new();
        let lines = self
            .arrivals
            .iter()
            .filter(|arrival| arrival.file.is_some());
        for (line, arrival) in lines.enumerate() {
            first.entry(&arrival.message).or_insert((line, arrival));
        }
        let files = self.arrivals.iter();
        let late: HashSet<MessageKey> = files
            .filter_map(|arrival| Some((arrival, self.labels_by_instance[arrival.file?])))
            .flat_map(|(arrival, labels)| {
                let unknown = LABELS.into_iter().filter(|label| !labels.contains(label));
                let (sink, row, _) = &arrival.message;
                unknown.map(|label| (*sink, row.clone(), label.to_owned()))
            })
            .collect();
        println!(
            "{} messages are exempt from ordering: the delivering instance lacked their label",
            late.len()
        );
        let mut out_of_order = Vec::new();
        for &sink in &self.ordered_sinks {
            // Entity changes are checked per label, and named events across all names.
            for index in 0..self.labels_per_row() {
                let overtakes = self.commits.overtakes(|row| {
                    let label = self.writes[row].labels[index];
                    let message = (sink, row.to_owned(), label.to_owned());
                    (!late.contains(&message)).then(|| first[&message])
                });
                out_of_order.extend(overtakes.iter().map(|arrival| arrival.message.clone()));
            }
        }
        out_of_order
    }

    /// Returns the number of labels, which is the same for all rows of a run.
    fn labels_per_row(&self) -> usize {
        self.writes.values().next().expect("a write").labels.len()
    }

    /// Describes a message for a failure report: its write, arrivals, nearby faults and log lines.
    pub async fn describe(&self, message: &MessageKey, instances: &[Instance]) -> String {
        let (sink, row, label) = message;
        let mut text = format!("{label} to {sink}, row {row}");
        let Some(write) = self.writes.get(row) else {
            return text + ", which was never written\n";
        };
        let at = write.at.try_to_rfc3339_string().unwrap();
        writeln!(
            text,
            ", {:?} at {at} by writer {}",
            write.outcome, write.writer
        )
        .unwrap();
        let millis = |time: DateTime| time.timestamp_millis() - write.at.timestamp_millis();
        for arrival in &self.arrivals {
            let (target, id, label) = &arrival.message;
            if id == row {
                let delay = millis(arrival.latest);
                writeln!(text, "  {label} reached {target} after {delay} ms").unwrap();
            }
        }
        for fault in &self.faults {
            if millis(fault.end) > -10_000 && millis(fault.start) < 10_000 {
                writeln!(text, "  fault: {fault}").unwrap();
            }
        }
        for instance in instances {
            let log = instance.log().into_iter();
            let (related, others): (Vec<_>, Vec<_>) =
                log.partition(|(_, line)| line.contains(row.as_str()));
            let warnings = others.into_iter().filter(|(at, line)| {
                let is_warning = line.contains(" WARN ") || line.contains(" ERROR ");
                is_warning && (0..5000).contains(&millis(*at))
            });
            for (_, line) in related.into_iter().take(10).chain(warnings.take(3)) {
                let line: String = line.chars().take(250).collect();
                writeln!(text, "  {} logged: {line}", instance.name).unwrap();
            }
        }
        let output = instances[0].fixture.try_run(&["show", row]).await.stdout;
        output
            .lines()
            .for_each(|line| writeln!(text, "  show: {line}").unwrap());
        text
    }
}

/// Counts messages per sink and label.
pub fn count_by_route<'a>(
    messages: impl IntoIterator<Item = &'a MessageKey>,
) -> BTreeMap<(&'static str, String), usize> {
    let mut counts = BTreeMap::new();
    for (sink, _, label) in messages {
        *counts.entry((*sink, label.clone())).or_default() += 1;
    }
    counts
}

/// The duplicates attributed to one fault.
struct FaultDuplicates<'a> {
    fault: &'a Fault,
    /// One entry per duplicate.
    messages: Vec<MessageKey>,
    /// Per sink, how many of the messages first arrived after the fault started.
    in_flight: HashMap<&'static str, usize>,
}

impl<'a> FaultDuplicates<'a> {
    fn new(fault: &'a Fault) -> Self {
        Self {
            fault,
            messages: Vec::new(),
            in_flight: HashMap::new(),
        }
    }

    /// Attributes a duplicate to this fault if its previous delivery was in flight or not yet
    /// recorded during the fault. A fault explains one duplicate per message, and another for each
    /// timeout, since a cluster may store a message that it cannot acknowledge.
    fn explains(&mut self, previous: &Arrival, history: &History) -> bool {
        let Fault { start, end, .. } = self.fault;
        let sink = previous.message.0;
        let (timeouts, lag) = match (sink, self.fault.timeouts) {
            (BROKER | ORDERED, timeouts @ 1..) => (timeouts, RECLAIM_LAG + COMPLETION_LAG),
            _ => (0, COMPLETION_LAG),
        };
        let is_completed = start.saturating_duration_since(previous.latest) > COMPLETION_LAG;
        let is_later = previous.earliest.saturating_duration_since(*end) > lag;
        let earlier = self.messages.iter().filter(|it| **it == previous.message);
        let earlier = earlier.count();
        if is_completed || is_later || earlier > timeouts {
            return false;
        }
        if earlier == 0 && previous.earliest > *start {
            let in_flight = self.in_flight.entry(sink).or_default();
            if *in_flight == self.fault.max_in_flight(sink, history) {
                return false;
            }
            *in_flight += 1;
        }
        self.messages.push(previous.message.clone());
        true
    }
}

impl Fault {
    /// Returns how many messages can be in flight to `sink` during this fault.
    ///
    /// Each affected instance has up to `MAX_IN_FLIGHT` rows in flight, and as many read ahead,
    /// whatever the sink's concurrency and batch size. An ordered sink repeats at most the 128 rows
    /// after its cursor, or 500 with audit order, from one instance.
    fn max_in_flight(&self, sink: &str, history: &History) -> usize {
        let all = history.labels_by_instance.len();
        let instances = match self.kind {
            FaultKind::Kill | FaultKind::Freeze => self.targets.len(),
            // A deploy rebalances the lanes, which may repeat the in-flight calls of any instance.
            FaultKind::Stop => all,
            FaultKind::Broker
            | FaultKind::BrokerFreeze
            | FaultKind::Database
            | FaultKind::Switchover
            | FaultKind::Webhook => all,
        };
        let rows = match sink {
            LOG | ORDERED => 128,
            AUDIT => 500,
            _ => instances * 2 * MAX_IN_FLIGHT,
        };
        rows * history.labels_per_row()
    }
}
