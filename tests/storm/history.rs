//! What was written, what arrived and what struck, side by side.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Write,
    time::Duration,
};

use bson::DateTime;

use crate::{
    faults::{Fault, FaultKind},
    instance::{INSTANCES, Instance, MAX_IN_FLIGHT},
    receivers::{Arrival, BROKER, HOOK, LOG, MessageKey},
    writers::{Outcome, WriteRecord},
};

pub const LABELS: [&str; 2] = ["created", "sync"];

/// How long a message that was taken may wait to be written down as done: up to half a second for company, then for the database, and
/// this machine is busy.
const COMPLETION_LAG: Duration = Duration::from_secs(2);

pub struct History {
    writes: HashMap<String, WriteRecord>,
    /// The ids of all rows, in the order of their commits.
    order: Vec<String>,
    faults: Vec<Fault>,
    /// The labels that each replica knows.
    labels_by_instance: [&'static [&'static str]; INSTANCES],
    /// What the receivers have been given so far.
    pub arrivals: Vec<Arrival>,
}

impl History {
    pub fn new(
        writes: Vec<WriteRecord>,
        order: Vec<String>,
        faults: Vec<Fault>,
        labels_by_instance: [&'static [&'static str]; INSTANCES],
    ) -> Self {
        let committed: HashSet<&String> = order.iter().collect();
        for row in &writes {
            let exists = committed.contains(&row.row);
            let is_consistent = match row.outcome {
                Outcome::Committed => exists,
                Outcome::RolledBack => !exists,
                Outcome::Unknown => true,
            };
            assert!(is_consistent, "the database does not have it so: {row:?}");
        }
        let writes = writes.into_iter().map(|row| (row.row.clone(), row));
        Self {
            writes: writes.collect(),
            order,
            faults,
            labels_by_instance,
            arrivals: Vec::new(),
        }
    }

    /// What is to arrive at the sink, and what it rejects.
    fn expected(&self, sink: &'static str) -> (Vec<MessageKey>, Vec<MessageKey>) {
        let rows = self.order.iter();
        let messages =
            rows.flat_map(|row| LABELS.map(|label| (sink, row.clone(), label.to_owned())));
        messages.partition(|(_, row, _)| sink != HOOK || !self.writes[row].is_poison)
    }

    pub fn missing(&self) -> Vec<MessageKey> {
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let arrived: HashSet<&MessageKey> = arrived.collect();
        let expected = [BROKER, HOOK, LOG]
            .into_iter()
            .flat_map(|sink| self.expected(sink).0);
        expected
            .filter(|message| !arrived.contains(message))
            .collect()
    }

    /// What the webhook rejects, sorted.
    pub fn rejected(&self) -> Vec<MessageKey> {
        let (_, mut rejected) = self.expected(HOOK);
        rejected.sort();
        rejected
    }

    /// What arrived and was never committed.
    pub fn phantoms(&self) -> Vec<MessageKey> {
        let committed: HashSet<&String> = self.order.iter().collect();
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let phantoms = arrived.filter(|(_, row, _)| !committed.contains(row));
        phantoms.cloned().collect()
    }

    /// What came again and was not in flight at a fault, or is more than can have been.
    pub fn unexplained_duplicates(&self) -> Vec<MessageKey> {
        let mut arrivals: Vec<&Arrival> = self.arrivals.iter().collect();
        arrivals.sort_by_key(|arrival| arrival.latest);
        let mut last: HashMap<&MessageKey, &Arrival> = HashMap::new();
        let mut causes: Vec<FaultDuplicates> =
            self.faults.iter().map(FaultDuplicates::new).collect();
        let mut unexplained = Vec::new();
        for arrival in arrivals {
            if let Some(previous) = last.insert(&arrival.message, arrival)
                && !causes.iter_mut().any(|cause| cause.explains(previous))
            {
                unexplained.push(previous.message.clone());
            }
        }
        for cause in causes.iter().filter(|cause| !cause.messages.is_empty()) {
            println!(
                "repeated {:?} by {}",
                count_by_route(&cause.messages),
                cause.fault
            );
        }
        unexplained
    }

    /// What came to the ordered files before something that was committed earlier. A message whose label was unknown to the replica that had
    /// its row in turn comes when another knows it.
    pub fn out_of_order(&self) -> Vec<MessageKey> {
        let mut first: HashMap<&MessageKey, (usize, &Arrival)> = HashMap::new();
        let lines = self
            .arrivals
            .iter()
            .filter(|arrival| arrival.file.is_some());
        for (line, arrival) in lines.enumerate() {
            first.entry(&arrival.message).or_insert((line, arrival));
        }
        let (mut expected, _) = self.expected(LOG);
        let files = self.arrivals.iter();
        let late: HashSet<MessageKey> = files
            .filter_map(|arrival| Some((arrival, self.labels_by_instance[arrival.file?])))
            .flat_map(|(arrival, labels)| {
                let unknown = LABELS.into_iter().filter(|label| !labels.contains(label));
                unknown.map(|label| (LOG, arrival.message.1.clone(), label.to_owned()))
            })
            .collect();
        println!(
            "{} came later, for want of who knew their label",
            late.len()
        );
        expected.retain(|message| !late.contains(message));
        let mut out_of_order = Vec::new();
        for label in LABELS {
            // The last line of each file so far, and a time after which all of them came.
            let mut last: HashMap<Option<usize>, usize> = HashMap::new();
            let mut earliest = DateTime::MIN;
            for message in expected.iter().filter(|message| message.2 == label) {
                let (line, arrival) = first[message];
                let last = last.entry(arrival.file).or_default();
                if line < *last || arrival.latest < earliest {
                    out_of_order.push(message.clone());
                }
                *last = line.max(*last);
                earliest = earliest.max(arrival.earliest);
            }
        }
        out_of_order
    }

    /// All there is to say of a message.
    pub async fn describe(&self, message: &MessageKey, instances: &[Instance]) -> String {
        let (sink, row, label) = message;
        let mut text = format!("{label} to {sink}, row {row}");
        let Some(write) = self.writes.get(row) else {
            return text + ", which nobody has written\n";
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
                writeln!(text, "  {label} came to {target} {delay} ms later").unwrap();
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
                writeln!(text, "  {} said: {line}", instance.name).unwrap();
            }
        }
        let output = instances[0].run_cli(&["show", row]).await;
        output
            .lines()
            .for_each(|line| writeln!(text, "  show says: {line}").unwrap());
        text
    }
}

/// How many there are of each sink and label.
pub fn count_by_route<'a>(
    messages: impl IntoIterator<Item = &'a MessageKey>,
) -> BTreeMap<(&'static str, String), usize> {
    let mut counts = BTreeMap::new();
    for (sink, _, label) in messages {
        *counts.entry((*sink, label.clone())).or_default() += 1;
    }
    counts
}

/// What one fault repeated.
struct FaultDuplicates<'a> {
    fault: &'a Fault,
    messages: HashSet<MessageKey>,
    /// How many of them were on their way to each sink when it struck.
    in_flight: HashMap<&'static str, usize>,
}

impl<'a> FaultDuplicates<'a> {
    fn new(fault: &'a Fault) -> Self {
        Self {
            fault,
            messages: HashSet::new(),
            in_flight: HashMap::new(),
        }
    }

    /// Whether a message was in flight when the fault struck: taken and not yet written down as done, or on its way. It is repeated
    /// once for that.
    fn explains(&mut self, previous: &Arrival) -> bool {
        let Fault { start, end, .. } = self.fault;
        let is_completed = start.saturating_duration_since(previous.latest) > COMPLETION_LAG;
        let is_later = previous.earliest.saturating_duration_since(*end) > COMPLETION_LAG;
        let is_counted = self.messages.contains(&previous.message);
        if is_completed || is_later || is_counted {
            return false;
        }
        if previous.earliest > *start {
            let sink = previous.message.0;
            let in_flight = self.in_flight.entry(sink).or_default();
            if *in_flight == self.fault.max_in_flight(sink) {
                return false;
            }
            *in_flight += 1;
        }
        self.messages.insert(previous.message.clone())
    }
}

impl Fault {
    /// How many messages can have been on their way to a sink: those of `inflight` rows of each replica that was struck, and of as many that
    /// it had read. An ordered sink is given 128 rows at a time, by one replica.
    fn max_in_flight(&self, sink: &str) -> usize {
        let instances = match self.kind {
            FaultKind::Kill | FaultKind::Freeze => self.targets.len(),
            // A deploy rebalances the lanes, which may repeat the in-flight calls of any instance.
            FaultKind::Stop => INSTANCES,
            FaultKind::Broker | FaultKind::Database | FaultKind::Webhook => INSTANCES,
        };
        let rows = if sink == LOG {
            128
        } else {
            instances * 2 * MAX_IN_FLIGHT
        };
        rows * LABELS.len()
    }
}
