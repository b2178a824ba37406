//! Checks the consumer's records against what the writers have committed.

use std::{collections::HashSet, fmt};

use serde::{Deserialize, Serialize};

use crate::key_order::oracle::{self, Commit, Repeats};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sink {
    Original,
    Added,
}

/// The payload of an event, which identifies it independently of the relay.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub tenant: String,
    /// The id of the row, which every tenant uses.
    pub id: String,
}

/// Formats it as the message id that it must get.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.tenant, self.id)
    }
}

/// A committed event.
pub struct Event {
    pub origin: Origin,
    pub key: String,
    /// The sinks that must get it. Another may, if it was added later or the row was erased.
    pub owed_to: Vec<Sink>,
}

/// A message that has passed the inbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub sink: Sink,
    /// The header `toa-tenant`.
    pub tenant: String,
    /// The end of the header `webhook-id`.
    pub message_id: String,
    pub origin: Origin,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Violation {
    /// The message names another tenant or row than the one that it came from.
    Misattributed(Record),
    HandledTwice(Record),
    /// An event is missing, has overtaken another, or was never committed.
    Sequence(Sink, oracle::Violation),
}

/// Takes the `events` of each tenant in commit order, and the `records` in the order of handling.
pub fn check(events: &[Event], records: &[Record]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut handled = HashSet::new();
    for record in records {
        let origin = &record.origin;
        if record.tenant != origin.tenant || record.message_id != origin.to_string() {
            violations.push(Violation::Misattributed(record.clone()));
        }
        if !handled.insert((record.sink, origin)) {
            violations.push(Violation::HandledTwice(record.clone()));
        }
    }

    for sink in [Sink::Original, Sink::Added] {
        let found = check_sequence(sink, events, records).into_iter();
        violations.extend(found.map(|violation| Violation::Sequence(sink, violation)));
    }
    violations
}

/// Ignores the events that `sink` may or may not get.
fn check_sequence(sink: Sink, events: &[Event], records: &[Record]) -> Vec<oracle::Violation> {
    let (owed, optional): (Vec<_>, Vec<_>) = events
        .iter()
        .partition(|event| event.owed_to.contains(&sink));
    let optional: HashSet<_> = optional.iter().map(|event| &event.origin).collect();

    let commits: Vec<_> = owed
        .iter()
        .map(|event| Commit {
            row: event.origin.to_string(),
            key: format!("{}/{}", event.origin.tenant, event.key),
        })
        .collect();
    let log: Vec<_> = records
        .iter()
        .filter(|record| record.sink == sink && !optional.contains(&record.origin))
        .map(|record| record.origin.to_string())
        .collect();
    oracle::check(&commits, &log, Repeats::Any)
}

mod tests {
    use super::{
        oracle::Violation::{Missing, Overtake, Phantom},
        *,
    };

    fn origin(message_id: &str) -> Origin {
        let (tenant, id) = message_id.split_once('/').expect("a tenant");
        Origin {
            tenant: tenant.to_owned(),
            id: id.to_owned(),
        }
    }

    /// Returns correctly attributed records of the original sink.
    fn records(message_ids: &str) -> Vec<Record> {
        let record = |message_id: &str| Record {
            sink: Sink::Original,
            tenant: origin(message_id).tenant,
            message_id: message_id.to_owned(),
            origin: origin(message_id),
        };
        message_ids.split(' ').map(record).collect()
    }

    /// Returns the events `a/1 a/2 b/1 b/2` of one key, which only the original sink must get.
    fn events() -> [Event; 4] {
        ["a/1", "a/2", "b/1", "b/2"].map(|message_id| Event {
            origin: origin(message_id),
            key: "key".to_owned(),
            owed_to: vec![Sink::Original],
        })
    }

    #[test]
    fn accepts_interleaved_tenants() {
        assert_eq!(check(&events(), &records("b/1 a/1 b/2 a/2")), []);
    }

    #[test]
    fn detects_loss_of_an_id_that_another_tenant_has() {
        let expected = [Violation::Sequence(Sink::Original, Missing("b/2".into()))];
        assert_eq!(check(&events(), &records("a/1 a/2 b/1")), expected);
    }

    #[test]
    fn detects_loss_at_the_added_sink() {
        let mut events = events();
        events[1].owed_to.push(Sink::Added);

        let expected = [Violation::Sequence(Sink::Added, Missing("a/2".into()))];
        assert_eq!(check(&events, &records("a/1 a/2 b/1 b/2")), expected);
    }

    #[test]
    fn detects_overtake() {
        let overtake = Overtake {
            row: "b/2".into(),
            earlier: "b/1".into(),
        };
        let expected = [Violation::Sequence(Sink::Original, overtake)];
        assert_eq!(check(&events(), &records("a/1 b/2 a/2 b/1")), expected);
    }

    #[test]
    fn detects_wrong_tenant_in_header_or_id() {
        let mut records = records("a/1 a/2 b/1 b/2");
        records[0].tenant = "b".into();
        records[1].message_id = "b/2".into();

        let expected = [0, 1].map(|index| Violation::Misattributed(records[index].clone()));
        assert_eq!(check(&events(), &records), expected);
    }

    #[test]
    fn detects_duplicate_and_uncommitted_event() {
        let records = records("a/1 a/1 a/2 b/1 b/2 c/1");
        let expected = [
            Violation::HandledTwice(records[1].clone()),
            Violation::Sequence(Sink::Original, Phantom("c/1".into())),
        ];
        assert_eq!(check(&events(), &records), expected);
    }

    #[test]
    fn accepts_erased_event_with_or_without_a_record() {
        let mut events = events();
        events[1].owed_to.clear();
        events[3].owed_to.clear();
        assert_eq!(check(&events, &records("a/1 a/2 b/1")), []);
    }
}
