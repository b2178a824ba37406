//! Why deliveries fail: one entry for all that failed alike, the largest first. It tells one bad message from a destination that is gone.

use std::collections::BTreeSet;

use bson::DateTime;
use serde::Serialize;

use super::{
    Collection,
    sinks::{MOST, Sink, is_cut},
};
use crate::{error::Result, model::row::now, store::inspect::Reason};

/// Where other rows were done within so long of a failure, the destination works.
const LATELY: i64 = 60_000;

/// What failed alike in all collections together. Deliveries are counted among the first [`MOST`] rows of each collection that have some.
#[derive(Debug, Serialize)]
pub(crate) struct Failure {
    #[serde(flatten)]
    pub(crate) reason: Reason,
    /// Whether there may be more than were counted.
    pub(crate) more: bool,
    pub(crate) components: BTreeSet<String>,
    pub(crate) blame: Blame,
    /// Whether the sink as a whole takes nothing, which its rows do not say.
    #[serde(skip)]
    pub(crate) is_held: bool,
}

/// What to look at first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Blame {
    /// The destination takes nothing, as far as one can tell; or it says itself that these have to wait.
    Destination,
    /// Other rows have reached every sink since, or right before.
    Message,
    /// Too little was sent to tell.
    Unknown,
}

/// Why deliveries of these collections fail. What the sinks themselves say is known already.
pub(crate) async fn failures(collections: &[Collection], sinks: &[Sink]) -> Result<Vec<Failure>> {
    let mut found = Vec::new();
    for collection in collections {
        let mut reasons = collection.store.reasons(MOST).await?;
        let done = match reasons.is_empty() {
            true => None,
            false => collection.store.done_last().await?,
        };
        let failure = |reason: Reason, more, is_held| Failure {
            blame: blame(&reason, done, now()),
            components: [collection.component.id()].into(),
            reason,
            more,
            is_held,
        };
        let before = found.len();
        let of_it = |sink: &&Sink| sink.collection == collection.name();
        for sink in sinks.iter().filter(of_it) {
            let held = held(sink).into_iter();
            found.extend(held.map(|reason| failure(reason, sink.owed_more, true)));
        }
        // Counting ends at `MOST`. What was not counted may have failed for any of these reasons.
        let more = [false, true].map(|is_dead| {
            let alike = reasons.iter().filter(|one| one.is_dead == is_dead);
            is_cut(alike.map(|one| one.deliveries).sum())
        });
        // Some rows say the same as their sink. All that wait for it are counted already.
        reasons.retain(|one| one.is_dead || !found[before..].iter().any(|held| held.is_like(one)));
        found.extend(reasons.into_iter().map(|reason| {
            let more = more[usize::from(reason.is_dead)];
            failure(reason, more, false)
        }));
    }
    Ok(joined(found))
}

/// Why a sink takes nothing at the moment, if it does not: its rows say nothing of that.
fn held(sink: &Sink) -> Vec<Reason> {
    let paused = sink.paused.iter();
    let paused = paused.map(|pause| (format!("it is paused: {}", pause.reason), Some(pause.since)));
    let troubles = sink.troubles.iter().filter(|trouble| !trouble.is_partial());
    let troubles = troubles.map(|trouble| (trouble.reason.clone(), trouble.since));
    let reason = |(error, since)| Reason {
        sink: sink.sink.clone(),
        error,
        is_dead: false,
        deliveries: sink.owed,
        was_tried: false,
        labels: sink.labels.iter().cloned().collect(),
        since,
        last: None,
        row: sink.pins.as_ref().map(|oldest| oldest.row.clone()),
    };
    paused.chain(troubles).map(reason).collect()
}

/// What to look at, by when another row was done last.
fn blame(reason: &Reason, done: Option<DateTime>, now: i64) -> Blame {
    // Of those that are tried again it is not written down when they failed.
    let last = reason.last.map_or(now, |last| last.0);
    let works = done.is_some_and(|done| done.timestamp_millis() > last - LATELY);
    match reason.deliveries {
        _ if !reason.was_tried => Blame::Destination,
        _ if works => Blame::Message,
        2.. => Blame::Destination,
        _ => Blame::Unknown,
    }
}

impl Failure {
    fn is_like(&self, reason: &Reason) -> bool {
        let own = &self.reason;
        (&own.sink, &own.error, own.is_dead) == (&reason.sink, &reason.error, reason.is_dead)
    }

    /// With the same of another collection.
    fn join(&mut self, other: Self) {
        let (own, others) = (&mut self.reason, other.reason);
        own.deliveries += others.deliveries;
        own.labels.extend(others.labels);
        own.since = own.since.into_iter().chain(others.since).min();
        own.last = own.last.max(others.last);
        self.more |= other.more;
        self.components.extend(other.components);
        self.blame = self.blame.min(other.blame);
    }
}

/// Those that are alike in all collections together, the largest first.
fn joined(found: Vec<Failure>) -> Vec<Failure> {
    let mut all: Vec<Failure> = Vec::new();
    for one in found {
        match all.iter_mut().find(|known| known.is_like(&one.reason)) {
            Some(known) => known.join(one),
            None => all.push(one),
        }
    }
    all.sort_by_key(|one| std::cmp::Reverse(one.reason.deliveries));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::row::Date;

    const NOW: i64 = 1_000_000;

    fn reason(deliveries: u64, at: Option<(i64, i64)>) -> Reason {
        Reason {
            sink: "hook".into(),
            error: "400 Bad Request".into(),
            is_dead: at.is_some(),
            deliveries,
            was_tried: true,
            labels: ["created".to_owned()].into(),
            since: at.map(|(first, _)| Date(first)),
            last: at.map(|(_, last)| Date(last)),
            row: Some("x".into()),
        }
    }

    #[test]
    fn a_message_is_to_blame_where_others_arrive() {
        let of = |deliveries, at, done: i64| {
            let done = Some(DateTime::from_millis(done));
            blame(&reason(deliveries, at), done, NOW)
        };
        let late = 10 * LATELY;
        assert_eq!(of(1, Some((late, late)), late + 5), Blame::Message);
        assert_eq!(of(9, Some((5, late)), late - 5), Blame::Message);
        assert_eq!(of(9, Some((late, late)), 5), Blame::Destination);
        assert_eq!(of(1, Some((late, late)), 5), Blame::Unknown);
        assert_eq!(of(9, None, NOW - 1000), Blame::Message, "tried again");
        assert_eq!(of(9, None, NOW - 2 * LATELY), Blame::Destination);
        assert_eq!(blame(&reason(9, None), None, NOW), Blame::Destination);
        let full = Reason {
            was_tried: false,
            ..reason(1, None)
        };
        let done = Some(DateTime::from_millis(NOW));
        assert_eq!(blame(&full, done, NOW), Blame::Destination, "asks to wait");
    }

    #[test]
    fn what_failed_alike_is_one_entry_and_the_largest_comes_first() {
        let of = |component: &str, deliveries, at| Failure {
            reason: reason(deliveries, at),
            more: false,
            components: [component.to_owned()].into(),
            blame: Blame::Unknown,
            is_held: false,
        };
        let all = joined(vec![
            of("tea.pots", 3, None),
            of("tea.pots", 2, Some((7, 8))),
            of("tea.cups", 4, Some((5, 6))),
        ]);
        let told: Vec<_> = all
            .iter()
            .map(|one| (&one.reason, one.components.len()))
            .map(|(one, components)| (one.deliveries, components, one.since, one.last))
            .collect();
        let at = |millis| Some(Date(millis));
        assert_eq!(told, [(6, 2, at(5), at(8)), (3, 1, None, None)]);
    }
}
