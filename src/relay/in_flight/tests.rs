use futures::FutureExt;

use super::*;
use crate::model::row::Change;

const FIRST: usize = 0;
const SECOND: usize = 1;

fn id(name: &str) -> RowId {
    RowId::Text(name.into())
}

fn row(name: &str) -> Row {
    Row {
        id: id(name),
        lane: 3,
        pending: 0,
        event: Change::created(bson::Document::new()).into(),
    }
}

fn both() -> RouteSet {
    RouteSet::from_iter([FIRST, SECOND])
}

fn one(route: usize, attempts: u32) -> Attempts {
    let mut one = Attempts::default();
    let attempt = Attempt {
        replays: 0,
        attempts,
    };
    one.add(route, attempt);
    one
}

/// Takes whatever is free of these, as somebody whose read has just begun.
fn take(rows: &Arc<InFlight>, name: &str, wanted: &Attempts) -> RouteSet {
    let read = rows.read();
    rows.take(&id(name), wanted, BroughtBy::Read(&read), true, |free| free)
}

fn written(rows: &InFlight, name: &str, made: &Attempts) {
    let row = id(name);
    rows.answered(&row, made.routes, RouteSet::default());
    rows.written([(&row, made.routes, made)].into_iter(), &HashSet::new());
}

#[test]
fn a_route_is_taken_once_whoever_brings_it() {
    let rows = InFlight::new(10);
    let all = Attempts::first(both());
    assert_eq!(take(&rows, "a", &all), both());
    assert!(take(&rows, "a", &all).is_empty());
    let first = one(FIRST, 0);
    assert!(!rows.answered(&id("a"), first.routes, RouteSet::default()));
    assert!(take(&rows, "a", &all).is_empty(), "it is not written yet");
    let second = one(SECOND, 0).routes;
    assert!(rows.answered(&id("a"), second, second), "the last worker");
    assert_eq!(take(&rows, "a", &all), second, "it was left");
}

#[test]
fn what_was_read_before_it_was_written_is_not_taken_again() {
    let rows = InFlight::new(10);
    let first = one(FIRST, 0);
    let early = rows.read();
    take(&rows, "a", &first);
    written(&rows, "a", &first);
    let stale = |by| rows.take(&id("a"), &first, by, true, |free| free);
    assert!(stale(BroughtBy::Read(&early)).is_empty());
    // Another attempt of the same route is not the one that was written.
    let again = one(FIRST, 1);
    assert_eq!(
        rows.take(&id("a"), &again, BroughtBy::Read(&early), true, |free| free),
        again.routes
    );
    rows.answered(&id("a"), again.routes, again.routes);
    drop(early);
    assert!(
        locked(&rows.state).rows.is_empty(),
        "nobody can bring it any more"
    );
}

#[test]
fn a_reader_that_is_too_slow_is_refused_and_nothing_is_kept_for_it() {
    let rows = InFlight::new(10);
    let (slow, first) = (rows.read(), one(FIRST, 0));
    for name in 0..11 {
        take(&rows, &name.to_string(), &first);
        written(&rows, &name.to_string(), &first);
    }
    assert!(!slow.is_valid() && locked(&rows.state).rows.is_empty());
    let stale = rows.take(&id("0"), &first, BroughtBy::Read(&slow), true, |free| free);
    assert!(stale.is_empty());
    assert!(rows.read().is_valid());
}

#[test]
fn the_tail_does_not_bring_what_was_swept_until_it_has_passed_it() {
    let rows = InFlight::new(10);
    let first = one(FIRST, 0);
    let tailed = |name: &str| rows.take(&id(name), &first, BroughtBy::Tail, true, |free| free);
    assert!(tailed("a").is_empty(), "there is none");
    rows.tail_opens();
    take(&rows, "a", &first);
    written(&rows, "a", &first);
    take(&rows, "b", &first);
    written(&rows, "b", &first);
    assert!(tailed("a").is_empty());
    assert!(rows.fence());
    rows.passed();
    assert!(locked(&rows.state).rows.is_empty());
    assert_eq!(tailed("c"), first.routes);
    written(&rows, "c", &first);
    assert!(
        locked(&rows.state).rows.is_empty(),
        "it does not bring a row twice"
    );
}

#[test]
fn a_tail_that_falls_behind_is_refused_until_it_has_passed_a_fence() {
    let rows = InFlight::new(10);
    let first = one(FIRST, 0);
    rows.tail_opens();
    for name in 0..11 {
        take(&rows, &name.to_string(), &first);
        written(&rows, &name.to_string(), &first);
    }
    let tailed = || rows.take(&id("0"), &first, BroughtBy::Tail, true, |free| free);
    assert!(locked(&rows.state).rows.is_empty() && tailed().is_empty());
    rows.passed();
    assert!(tailed().is_empty(), "that fence stood before");
    assert!(rows.fence());
    rows.passed();
    assert_eq!(tailed(), first.routes);
}

#[test]
fn neither_the_tail_nor_a_read_waits_for_what_the_other_has_brought() {
    let rows = InFlight::new(2);
    let (first, none) = (one(FIRST, 0), RouteSet::default());
    let tail_has_room = || rows.has_room();
    let read_has_room = || rows.room().now_or_never().is_some();
    rows.tail_opens();
    for name in ["a", "b"] {
        rows.take(&id(name), &first, BroughtBy::Tail, true, |free| free);
        rows.answered(&id(name), first.routes, none);
    }
    assert!(!tail_has_room() && read_has_room());
    for name in ["c", "d"] {
        take(&rows, name, &first);
        rows.answered(&id(name), first.routes, none);
    }
    assert!(!tail_has_room() && !read_has_room());
    written(&rows, "a", &first);
    assert!(tail_has_room() && !read_has_room());
    written(&rows, "c", &first);
    assert!(read_has_room());
}

#[test]
fn a_row_that_is_being_written_is_nobodys() {
    let rows = InFlight::new(10);
    let held = rows.hold(&row("a")).unwrap();
    assert!(rows.hold(&row("a")).is_none());
    let first = one(FIRST, 0);
    assert!(take(&rows, "a", &first).is_empty());
    drop(held);
    assert!(locked(&rows.state).rows.is_empty());
    assert_eq!(take(&rows, "a", &first), first.routes);
}

#[test]
fn what_is_in_flight_by_the_right_to_a_lane_is_counted_apart() {
    let rows = InFlight::new(10);
    let first = one(FIRST, 0);
    take(&rows, "a", &first);
    rows.take(&id("b"), &first, BroughtBy::Writer, false, |free| free);
    let Counts {
        sent, sent_by_lane, ..
    } = rows.counts();
    assert_eq!((sent, sent_by_lane), (2, 1));
    rows.answered(&id("a"), first.routes, RouteSet::default());
    let Counts {
        sent,
        unwritten,
        unwritten_by_lane,
        ..
    } = rows.counts();
    assert_eq!((sent, unwritten, unwritten_by_lane), (1, 1, 1));
    rows.written(
        [(&id("a"), first.routes, &first)].into_iter(),
        &HashSet::new(),
    );
    rows.answered(&id("b"), first.routes, first.routes);
    assert_eq!(
        rows.counts(),
        Counts {
            written: 1,
            ..Counts::default()
        }
    );
}

#[test]
fn flush_waits_only_for_rows_claimed_before_it() {
    let rows = InFlight::new(10);
    let first = one(FIRST, 0);
    let _uncommitted = rows.hold(&row("held")).unwrap();
    take(&rows, "a", &first);
    let mut flush = std::pin::pin!(rows.flush());
    assert!(flush.as_mut().now_or_never().is_none());

    take(&rows, "later", &first);
    rows.answered(&id("a"), first.routes, RouteSet::default());
    assert!(flush.as_mut().now_or_never().is_none(), "not written yet");

    written(&rows, "a", &first);
    assert!(flush.now_or_never().is_some());
}
