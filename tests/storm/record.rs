//! What was written, what arrived and what struck, side by side.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Write,
    time::Duration,
};

use bson::DateTime;

use crate::{
    faults::{Fault, Strike},
    receivers::{Arrival, BROKER, HOOK, LOG, Message},
    replica::{INFLIGHT, REPLICAS, Replica},
    writers::{Outcome, Written},
};

pub const LABELS: [&str; 2] = ["created", "sync"];

/// How long a message that was taken may wait to be written down as done: up to half a second for company, then for the database, and
/// this machine is busy.
const SETTLED: Duration = Duration::from_secs(2);

pub struct Record {
    written: HashMap<String, Written>,
    /// The ids of all rows, in the order of their commits.
    order: Vec<String>,
    strikes: Vec<Strike>,
    /// The labels that each replica knows.
    known: [&'static [&'static str]; REPLICAS],
    /// What the receivers have been given so far.
    pub arrivals: Vec<Arrival>,
}

impl Record {
    pub fn new(
        written: Vec<Written>,
        order: Vec<String>,
        strikes: Vec<Strike>,
        known: [&'static [&'static str]; REPLICAS],
    ) -> Self {
        let committed: HashSet<&String> = order.iter().collect();
        for row in &written {
            let is_there = committed.contains(&row.row);
            let is_right = match row.outcome {
                Outcome::Committed => is_there,
                Outcome::RolledBack => !is_there,
                Outcome::Unknown => true,
            };
            assert!(is_right, "the database does not have it so: {row:?}");
        }
        let written = written.into_iter().map(|row| (row.row.clone(), row));
        Self {
            written: written.collect(),
            order,
            strikes,
            known,
            arrivals: Vec::new(),
        }
    }

    /// What is to arrive at the sink, and what it rejects.
    fn owed(&self, sink: &'static str) -> (Vec<Message>, Vec<Message>) {
        let rows = self.order.iter();
        let messages =
            rows.flat_map(|row| LABELS.map(|label| (sink, row.clone(), label.to_owned())));
        messages.partition(|(_, row, _)| sink != HOOK || !self.written[row].is_poison)
    }

    pub fn missing(&self) -> Vec<Message> {
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let arrived: HashSet<&Message> = arrived.collect();
        let owed = [BROKER, HOOK, LOG]
            .into_iter()
            .flat_map(|sink| self.owed(sink).0);
        owed.filter(|message| !arrived.contains(message)).collect()
    }

    /// What the webhook rejects, sorted.
    pub fn rejected(&self) -> Vec<Message> {
        let (_, mut rejected) = self.owed(HOOK);
        rejected.sort();
        rejected
    }

    /// What arrived and was never committed.
    pub fn made_up(&self) -> Vec<Message> {
        let committed: HashSet<&String> = self.order.iter().collect();
        let arrived = self.arrivals.iter().map(|arrival| &arrival.message);
        let made_up = arrived.filter(|(_, row, _)| !committed.contains(row));
        made_up.cloned().collect()
    }

    /// What came again and was not in flight at a fault, or is more than can have been.
    pub fn repeated(&self) -> Vec<Message> {
        let mut arrivals: Vec<&Arrival> = self.arrivals.iter().collect();
        arrivals.sort_by_key(|arrival| arrival.before);
        let mut last: HashMap<&Message, &Arrival> = HashMap::new();
        let mut causes: Vec<Repeated> = self.strikes.iter().map(Repeated::by).collect();
        let mut without = Vec::new();
        for arrival in arrivals {
            if let Some(taken) = last.insert(&arrival.message, arrival)
                && !causes.iter_mut().any(|by| by.explains(taken))
            {
                without.push(taken.message.clone());
            }
        }
        for by in causes.iter().filter(|by| !by.messages.is_empty()) {
            println!("repeated {:?} by {}", counted(&by.messages), by.strike);
        }
        without
    }

    /// What came to the ordered files before something that was committed earlier. A message whose label was unknown to the replica that had
    /// its row in turn comes when another knows it.
    pub fn misplaced(&self) -> Vec<Message> {
        let mut first: HashMap<&Message, (usize, &Arrival)> = HashMap::new();
        let lines = self
            .arrivals
            .iter()
            .filter(|arrival| arrival.file.is_some());
        for (line, arrival) in lines.enumerate() {
            first.entry(&arrival.message).or_insert((line, arrival));
        }
        let (mut owed, _) = self.owed(LOG);
        let files = self.arrivals.iter();
        let late: HashSet<Message> = files
            .filter_map(|arrival| Some((arrival, self.known[arrival.file?])))
            .flat_map(|(arrival, known)| {
                let unknown = LABELS.into_iter().filter(|label| !known.contains(label));
                unknown.map(|label| (LOG, arrival.message.1.clone(), label.to_owned()))
            })
            .collect();
        println!(
            "{} came later, for want of who knew their label",
            late.len()
        );
        owed.retain(|message| !late.contains(message));
        let mut misplaced = Vec::new();
        for label in LABELS {
            // The last line of each file so far, and a time after which all of them came.
            let mut last: HashMap<Option<usize>, usize> = HashMap::new();
            let mut after = DateTime::MIN;
            for message in owed.iter().filter(|message| message.2 == label) {
                let (line, arrival) = first[message];
                let last = last.entry(arrival.file).or_default();
                if line < *last || arrival.before < after {
                    misplaced.push(message.clone());
                }
                *last = line.max(*last);
                after = after.max(arrival.after);
            }
        }
        misplaced
    }

    /// All there is to say of a message.
    pub async fn story(&self, message: &Message, replicas: &[Replica]) -> String {
        let (sink, row, label) = message;
        let mut story = format!("{label} to {sink}, row {row}");
        let Some(written) = self.written.get(row) else {
            return story + ", which nobody has written\n";
        };
        let at = written.at.try_to_rfc3339_string().unwrap();
        writeln!(
            story,
            ", {:?} at {at} by writer {}",
            written.outcome, written.writer
        )
        .unwrap();
        let millis = |time: DateTime| time.timestamp_millis() - written.at.timestamp_millis();
        for arrival in &self.arrivals {
            let (to, of, label) = &arrival.message;
            if of == row {
                let after = millis(arrival.before);
                writeln!(story, "  {label} came to {to} {after} ms later").unwrap();
            }
        }
        for strike in &self.strikes {
            if millis(strike.end) > -10_000 && millis(strike.begin) < 10_000 {
                writeln!(story, "  fault: {strike}").unwrap();
            }
        }
        for replica in replicas {
            let log = replica.log().into_iter();
            let (about, others): (Vec<_>, Vec<_>) =
                log.partition(|(_, line)| line.contains(row.as_str()));
            let worries = others.into_iter().filter(|(at, line)| {
                let is_worry = line.contains(" WARN ") || line.contains(" ERROR ");
                is_worry && (0..5000).contains(&millis(*at))
            });
            for (_, line) in about.into_iter().take(10).chain(worries.take(3)) {
                let line: String = line.chars().take(250).collect();
                writeln!(story, "  {} said: {line}", replica.name).unwrap();
            }
        }
        let told = replicas[0].operate(&["show", row]).await;
        told.lines()
            .for_each(|line| writeln!(story, "  show says: {line}").unwrap());
        story
    }
}

/// How many there are of each sink and label.
pub fn counted<'a>(
    messages: impl IntoIterator<Item = &'a Message>,
) -> BTreeMap<(&'static str, String), usize> {
    let mut counts = BTreeMap::new();
    for (sink, _, label) in messages {
        *counts.entry((*sink, label.clone())).or_default() += 1;
    }
    counts
}

/// What one fault repeated.
struct Repeated<'a> {
    strike: &'a Strike,
    messages: HashSet<Message>,
    /// How many of them were on their way to each sink when it struck.
    late: HashMap<&'static str, usize>,
}

impl<'a> Repeated<'a> {
    fn by(strike: &'a Strike) -> Self {
        Self {
            strike,
            messages: HashSet::new(),
            late: HashMap::new(),
        }
    }

    /// Whether a message was in flight when the fault struck: taken and not yet written down as done, or on its way. It is repeated
    /// once for that.
    fn explains(&mut self, taken: &Arrival) -> bool {
        let Strike { begin, end, .. } = self.strike;
        let is_settled = begin.saturating_duration_since(taken.before) > SETTLED;
        let is_later = taken.after.saturating_duration_since(*end) > SETTLED;
        let is_known = self.messages.contains(&taken.message);
        if is_settled || is_later || is_known {
            return false;
        }
        if taken.after > *begin {
            let sink = taken.message.0;
            let late = self.late.entry(sink).or_default();
            if *late == self.strike.on_their_way(sink) {
                return false;
            }
            *late += 1;
        }
        self.messages.insert(taken.message.clone())
    }
}

impl Strike {
    /// How many messages can have been on their way to a sink: those of `inflight` rows of each replica that was struck, and of as many that
    /// it had read. An ordered sink is given 128 rows at a time, by one replica.
    fn on_their_way(&self, sink: &str) -> usize {
        let replicas = match self.fault {
            Fault::Kill | Fault::Freeze => self.struck.len(),
            // A deploy rebalances the lanes, which may repeat the in-flight calls of any instance.
            Fault::Stop => REPLICAS,
            Fault::Broker | Fault::Database | Fault::Webhook => REPLICAS,
        };
        let rows = if sink == LOG {
            128
        } else {
            replicas * 2 * INFLIGHT
        };
        rows * LABELS.len()
    }
}
