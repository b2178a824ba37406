use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::model::retry::SinkOptions;

fn commit_order() -> Bisection {
    let options = SinkOptions::commit_order();
    Bisection::new(OrderOptions::COMMIT, options.retry)
}

/// A sink with poison rows, and outages that start and end only between sends.
struct FakeSink {
    failing: BTreeSet<usize>,
    rejected: BTreeSet<usize>,
    /// Lengths of alternating up and down periods, counted in waits.
    phases: Vec<usize>,
    waits: usize,
    accepted: Vec<usize>,
}

impl FakeSink {
    fn is_down(&self) -> bool {
        let mut waits = self.waits;
        for (phase, &length) in self.phases.iter().enumerate() {
            match waits.checked_sub(length) {
                Some(remaining) => waits = remaining,
                None => return phase % 2 == 1,
            }
        }
        false
    }

    fn send(&mut self, rows: &[usize]) -> BatchStatus {
        if self.is_down() || rows.iter().any(|row| self.failing.contains(row)) {
            return BatchStatus::Failed;
        }
        if rows.iter().any(|row| self.rejected.contains(row)) {
            return BatchStatus::Rejected;
        }
        self.accepted.extend(rows);
        BatchStatus::Delivered
    }
}

/// Delivers `count` rows and returns the dead-lettered ones.
fn run(bisection: &mut Bisection, sink: &mut FakeSink, count: usize) -> BTreeSet<usize> {
    let mut queue: Vec<usize> = (0..count).collect();
    let mut dead = BTreeSet::new();
    // The head row and its failure count.
    let mut failed = (0, 0);
    for _ in 0..100_000 {
        let Some(&head) = queue.first() else {
            return dead;
        };
        let failures = if failed.0 == head { failed.1 } else { 0 };
        let range = match bisection.plan(failures) {
            BatchPlan::Head(size) => 0..size.min(queue.len()),
            BatchPlan::Probe if queue.len() < 2 => 0..0,
            BatchPlan::Probe => 1..2,
        };
        let status = if range.is_empty() {
            BatchStatus::NoProbe
        } else {
            sink.send(&queue[range.clone()])
        };
        // Like the delivery loop, dead-letter a row that is rejected alone.
        if status == BatchStatus::Rejected && range.len() == 1 {
            dead.insert(queue.remove(range.start));
        }
        match bisection.record(status, range.len(), failures) {
            Action::DeadLetter(_) => drop(dead.insert(queue.remove(0))),
            Action::Wait(_, failures) => (sink.waits, failed) = (sink.waits + 1, (head, failures)),
            Action::Continue => {}
        }
        queue.retain(|row| sink.accepted.last() < Some(row) || !sink.accepted.contains(row));
    }
    panic!("delivery did not terminate: {queue:?}");
}

proptest! {
    #[test]
    fn only_poison_rows_are_dead_lettered(
        failing in prop::collection::btree_set(0..200_usize, 0..6),
        rejected in prop::collection::btree_set(0..400_usize, 0..6),
        phases in prop::collection::vec(1..9_usize, 0..6),
    ) {
        // Avoid adjacent failing rows, which look like an outage.
        let failing: BTreeSet<_> = failing.into_iter().map(|row| row * 2).collect();
        let successor = |row: &usize| (row + 1..).find(|row| !rejected.contains(row) || failing.contains(row));
        prop_assume!(failing.iter().all(|row| successor(row).is_none_or(|row| !failing.contains(&row))));
        let rejected: BTreeSet<_> = rejected.difference(&failing).copied().collect();
        let bad: BTreeSet<_> = failing.union(&rejected).copied().collect();
        let mut sink = FakeSink { failing, rejected, phases, waits: 0, accepted: Vec::new() };
        // The last row has no probe after it, so it is never a poison row.
        let dead = run(&mut commit_order(), &mut sink, 401);
        let good: Vec<usize> = (0..401).filter(|row| !bad.contains(row)).collect();
        prop_assert_eq!(&dead, &bad);
        prop_assert_eq!(&sink.accepted, &good);
    }
}

#[test]
fn batch_halves_on_failure_and_grows_back() {
    let mut bisection = commit_order();
    for size in [128, 64, 32, 16, 8, 4, 2] {
        assert_eq!(bisection.plan(0), BatchPlan::Head(size));
        assert_eq!(
            bisection.record(BatchStatus::Failed, size, 0),
            Action::Continue
        );
    }
    for size in [1, 2, 4, 8, 16, 32, 64, 128, 128] {
        assert_eq!(bisection.plan(0), BatchPlan::Head(size));
        assert_eq!(
            bisection.record(BatchStatus::Delivered, size, 0),
            Action::Continue
        );
    }
}

#[test]
fn head_is_dead_lettered_only_after_probe_succeeds() {
    let mut bisection = commit_order();
    for prior in 0..4 {
        let action = bisection.record(BatchStatus::Failed, 1, prior);
        assert!(
            matches!(action, Action::Wait(_, failures) if failures == prior + 1),
            "{action:?}"
        );
        assert_eq!(bisection.plan(prior + 1), BatchPlan::Head(1));
    }
    for prior in 4..104 {
        assert_eq!(
            bisection.record(BatchStatus::Failed, 1, prior),
            Action::Continue
        );
        assert_eq!(bisection.plan(prior), BatchPlan::Probe);
        let action = bisection.record(BatchStatus::Failed, 1, prior);
        assert!(
            matches!(action, Action::Wait(_, failures) if failures == prior + 1),
            "{action:?}"
        );
        assert_eq!(bisection.plan(prior + 1), BatchPlan::Head(1));
    }
    bisection.record(BatchStatus::Failed, 1, 104);
    let action = bisection.record(BatchStatus::Delivered, 1, 104);
    assert_eq!(action, Action::DeadLetter(105));
}

#[test]
fn outage_or_missing_probe_never_dead_letters() {
    let mut bisection = commit_order();
    for prior in 0..50 {
        let status = match bisection.plan(prior) {
            BatchPlan::Head(_) => BatchStatus::Failed,
            BatchPlan::Probe => BatchStatus::NoProbe,
        };
        let action = bisection.record(status, 1, prior);
        assert!(!matches!(action, Action::DeadLetter(_)), "{action:?}");
    }
    let mut bisection = commit_order();
    for _ in 0..50 {
        assert_eq!(bisection.plan(0), BatchPlan::Head(128));
        let action = bisection.record(BatchStatus::Unavailable, 128, 0);
        assert!(matches!(action, Action::Wait(_, 0)), "{action:?}");
    }
}

#[test]
fn audit_never_bisects_or_dead_letters() {
    let mut bisection = Bisection::new(OrderOptions::AUDIT, SinkOptions::audit().retry);
    let statuses = [
        BatchStatus::Failed,
        BatchStatus::Rejected,
        BatchStatus::Partial,
    ]
    .repeat(20);
    for (prior, status) in (0..).zip(statuses) {
        assert_eq!(bisection.plan(prior), BatchPlan::Head(500));
        let action = bisection.record(status, 500, prior);
        assert!(matches!(action, Action::Wait(..)), "{action:?}");
    }
    let Action::Wait(max_delay, _) = bisection.record(BatchStatus::Failed, 1, 60) else {
        panic!("expected `Action::Wait`");
    };
    assert_eq!(max_delay, Duration::from_secs(30));
}

#[test]
fn detects_sink_outage() {
    let throttled = BatchStatus::Throttled(Duration::from_secs(1));
    let down_states = |bisection: &mut Bisection, statuses: &[BatchStatus]| {
        let states = (0..).zip(statuses).map(|(prior, &status)| {
            bisection.record(status, 1, prior);
            bisection.is_down()
        });
        states.collect::<Vec<_>>()
    };
    assert_eq!(
        down_states(
            &mut commit_order(),
            &[BatchStatus::Unavailable, BatchStatus::Delivered]
        ),
        [true, false]
    );
    assert_eq!(
        down_states(
            &mut commit_order(),
            &[throttled, BatchStatus::Delivered, throttled, throttled]
        ),
        [false, false, false, true]
    );
    // The head fails five times, then the probe fails.
    assert_eq!(
        down_states(&mut commit_order(), &[BatchStatus::Failed; 6]),
        [false, false, false, false, false, true]
    );
    let no_probe = [[BatchStatus::Failed; 5].as_slice(), &[BatchStatus::NoProbe]].concat();
    assert_eq!(down_states(&mut commit_order(), &no_probe), [false; 6]);
    let mut audit = Bisection::new(OrderOptions::AUDIT, SinkOptions::audit().retry);
    assert_eq!(
        down_states(&mut audit, &[BatchStatus::Failed; 2]),
        [false, true]
    );
    assert_eq!(
        down_states(&mut audit, &[BatchStatus::Rejected; 3]),
        [false; 3],
        "a rejection is not an outage"
    );
}
