use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::model::retry::SinkOptions;

fn ordered() -> Bisection {
    let options = SinkOptions::ordered();
    Bisection::new(Order::USUAL, options.policy)
}

/// A destination with rows it does not take, and outages that begin and end while nothing is sent.
struct Destination {
    failing: BTreeSet<usize>,
    rejected: BTreeSet<usize>,
    /// How many waits it is up and down for, by turns.
    turns: Vec<usize>,
    waits: usize,
    accepted: Vec<usize>,
}

impl Destination {
    fn is_down(&self) -> bool {
        let mut waits = self.waits;
        for (turn, &length) in self.turns.iter().enumerate() {
            match waits.checked_sub(length) {
                Some(left) => waits = left,
                None => return turn % 2 == 1,
            }
        }
        false
    }

    fn deliver(&mut self, rows: &[usize]) -> Outcome {
        if self.is_down() || rows.iter().any(|row| self.failing.contains(row)) {
            return Outcome::Failed;
        }
        if rows.iter().any(|row| self.rejected.contains(row)) {
            return Outcome::Rejected;
        }
        self.accepted.extend(rows);
        Outcome::Accepted
    }
}

/// Delivers so many rows; which were given up.
fn run(bisection: &mut Bisection, to: &mut Destination, count: usize) -> BTreeSet<usize> {
    let mut queue: Vec<usize> = (0..count).collect();
    let mut given_up = BTreeSet::new();
    // The first row that failed alone, and how often.
    let mut failed = (0, 0);
    for _ in 0..100_000 {
        let Some(&first) = queue.first() else {
            return given_up;
        };
        let failures = if failed.0 == first { failed.1 } else { 0 };
        let asked = match bisection.ask(failures) {
            Ask::First(size) => 0..size.min(queue.len()),
            Ask::Next if queue.len() < 2 => 0..0,
            Ask::Next => 1..2,
        };
        let outcome = match asked.is_empty() {
            true => Outcome::None,
            false => to.deliver(&queue[asked.clone()]),
        };
        // What is rejected alone is given up by whoever delivers.
        if outcome == Outcome::Rejected && asked.len() == 1 {
            given_up.insert(queue.remove(asked.start));
        }
        match bisection.told(outcome, asked.len(), failures) {
            Then::GiveUp(_) => drop(given_up.insert(queue.remove(0))),
            Then::Wait(_, failures) => (to.waits, failed) = (to.waits + 1, (first, failures)),
            Then::Go => {}
        }
        queue.retain(|row| to.accepted.last() < Some(row) || !to.accepted.contains(row));
    }
    panic!("it does not come to an end: {queue:?}");
}

proptest! {
    #[test]
    fn just_those_that_are_to_blame_are_given_up_and_the_others_come_once_and_in_order(
        failing in prop::collection::btree_set(0..200_usize, 0..6),
        rejected in prop::collection::btree_set(0..400_usize, 0..6),
        turns in prop::collection::vec(1..9_usize, 0..6),
    ) {
        // Two rows next to each other that both fail are taken for an outage.
        let failing: BTreeSet<_> = failing.into_iter().map(|row| row * 2).collect();
        let after = |row: &usize| (row + 1..).find(|row| !rejected.contains(row) || failing.contains(row));
        prop_assume!(failing.iter().all(|row| after(row).is_none_or(|row| !failing.contains(&row))));
        let rejected: BTreeSet<_> = rejected.difference(&failing).copied().collect();
        let bad: BTreeSet<_> = failing.union(&rejected).copied().collect();
        let mut to = Destination { failing, rejected, turns, waits: 0, accepted: Vec::new() };
        // The last one has no next, and is accepted.
        let given_up = run(&mut ordered(), &mut to, 401);
        let good: Vec<usize> = (0..401).filter(|row| !bad.contains(row)).collect();
        prop_assert_eq!(&given_up, &bad);
        prop_assert_eq!(&to.accepted, &good);
    }
}

#[test]
fn what_fails_is_halved_until_it_is_alone_and_grows_again() {
    let mut bisection = ordered();
    for size in [128, 64, 32, 16, 8, 4, 2] {
        assert_eq!(bisection.ask(0), Ask::First(size));
        assert_eq!(bisection.told(Outcome::Failed, size, 0), Then::Go);
    }
    for size in [1, 2, 4, 8, 16, 32, 64, 128, 128] {
        assert_eq!(bisection.ask(0), Ask::First(size));
        assert_eq!(bisection.told(Outcome::Accepted, size, 0), Then::Go);
    }
}

#[test]
fn the_next_row_is_asked_for_after_five_failures_and_nothing_is_given_up_while_it_fails_too() {
    let mut bisection = ordered();
    for before in 0..4 {
        let then = bisection.told(Outcome::Failed, 1, before);
        assert!(
            matches!(then, Then::Wait(_, failures) if failures == before + 1),
            "{then:?}"
        );
        assert_eq!(bisection.ask(before + 1), Ask::First(1));
    }
    for before in 4..104 {
        assert_eq!(bisection.told(Outcome::Failed, 1, before), Then::Go);
        assert_eq!(bisection.ask(before), Ask::Next);
        let then = bisection.told(Outcome::Failed, 1, before);
        assert!(
            matches!(then, Then::Wait(_, failures) if failures == before + 1),
            "{then:?}"
        );
        assert_eq!(bisection.ask(before + 1), Ask::First(1));
    }
    bisection.told(Outcome::Failed, 1, 104);
    let then = bisection.told(Outcome::Accepted, 1, 104);
    assert_eq!(then, Then::GiveUp(105));
}

#[test]
fn a_last_row_goes_on_and_nobody_is_to_blame_for_an_absence() {
    let mut bisection = ordered();
    for before in 0..50 {
        let outcome = match bisection.ask(before) {
            Ask::First(_) => Outcome::Failed,
            Ask::Next => Outcome::None,
        };
        let then = bisection.told(outcome, 1, before);
        assert!(!matches!(then, Then::GiveUp(_)), "{then:?}");
    }
    let mut bisection = ordered();
    for _ in 0..50 {
        assert_eq!(bisection.ask(0), Ask::First(128));
        let then = bisection.told(Outcome::Away, 128, 0);
        assert!(matches!(then, Then::Wait(_, 0)), "{then:?}");
    }
}

#[test]
fn an_audit_neither_halves_nor_gives_up() {
    let mut bisection = Bisection::new(Order::AUDIT, SinkOptions::audit().policy);
    let outcomes = [Outcome::Failed, Outcome::Rejected, Outcome::Stopped].repeat(20);
    for (before, outcome) in (0..).zip(outcomes) {
        assert_eq!(bisection.ask(before), Ask::First(500));
        let then = bisection.told(outcome, 500, before);
        assert!(matches!(then, Then::Wait(..)), "{then:?}");
    }
    let Then::Wait(longest, _) = bisection.told(Outcome::Failed, 1, 60) else {
        panic!("given up");
    };
    assert_eq!(longest, Duration::from_secs(30));
}

#[test]
fn a_destination_is_down_where_nobody_is_there_where_the_next_row_fails_too_and_where_it_says_so_twice()
 {
    let asked = Outcome::Asked(Duration::from_secs(1));
    let down = |bisection: &mut Bisection, outcomes: &[Outcome]| {
        let told = (0..).zip(outcomes).map(|(before, &outcome)| {
            bisection.told(outcome, 1, before);
            bisection.is_down()
        });
        told.collect::<Vec<_>>()
    };
    assert_eq!(
        down(&mut ordered(), &[Outcome::Away, Outcome::Accepted]),
        [true, false]
    );
    assert_eq!(
        down(&mut ordered(), &[asked, Outcome::Accepted, asked, asked]),
        [false, false, false, true]
    );
    // Five times alone, and then the next.
    assert_eq!(
        down(&mut ordered(), &[Outcome::Failed; 6]),
        [false, false, false, false, false, true]
    );
    let by_itself = [[Outcome::Failed; 5].as_slice(), &[Outcome::None]].concat();
    assert_eq!(down(&mut ordered(), &by_itself), [false; 6]);
    let mut audit = Bisection::new(Order::AUDIT, SinkOptions::audit().policy);
    assert_eq!(down(&mut audit, &[Outcome::Failed; 2]), [false, true]);
    assert_eq!(
        down(&mut audit, &[Outcome::Rejected; 3]),
        [false; 3],
        "that is the row's"
    );
}
