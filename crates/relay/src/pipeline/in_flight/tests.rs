use futures::FutureExt;
use toa_outbox_core::model::{event::Change, row::RowId};

use super::*;

const FIRST: usize = 0;
const SECOND: usize = 1;

fn id(name: &str) -> RowRef {
    row(name).to_ref()
}

fn row(name: &str) -> Row {
    Row {
        id: RowId::Text(name.into()),
        lane: 3,
        pending: 0,
        sequence: None,
        not_before: None,
        stamp: None,
        is_toa_managed: false,
        trail: Vec::new(),
        event: Change::created(bson::Document::new()).into(),
    }
}

fn both_routes() -> RouteSet {
    RouteSet::from_iter([FIRST, SECOND])
}

fn single(route: usize, attempts: u32) -> Attempts {
    let mut result = Attempts::default();
    let attempt = Attempt {
        replays: 0,
        attempts,
    };
    result.add(route, attempt);
    result
}

/// Claims the free routes through a new read.
fn claim(in_flight: &Arc<InFlight>, name: &str, attempts: &Attempts) -> RouteSet {
    let read = in_flight.begin_read();
    in_flight.lock().claim(
        &id(name),
        attempts,
        Source::Pump(&read),
        Claimant::LaneOwner,
        |free| free,
    )
}

fn complete(in_flight: &InFlight, name: &str, attempts: &Attempts) {
    let row = id(name);
    in_flight
        .lock()
        .mark_sent(&row, attempts.routes, RouteSet::default());
    in_flight.mark_written(
        [(&row, attempts.routes, attempts)].into_iter(),
        &HashSet::new(),
    );
}

#[test]
fn route_is_claimed_only_once() {
    let in_flight = InFlight::new(10);
    let attempts = Attempts::first(both_routes());
    assert_eq!(claim(&in_flight, "a", &attempts), both_routes());
    assert!(claim(&in_flight, "a", &attempts).is_empty());

    let first = single(FIRST, 0);
    assert!(
        !in_flight
            .lock()
            .mark_sent(&id("a"), first.routes, RouteSet::default())
    );
    assert!(
        claim(&in_flight, "a", &attempts).is_empty(),
        "outcome not written yet"
    );

    let second = single(SECOND, 0).routes;
    assert!(
        in_flight.lock().mark_sent(&id("a"), second, second),
        "no route is still being sent"
    );
    assert_eq!(
        claim(&in_flight, "a", &attempts),
        second,
        "unattempted route is released"
    );
}

#[test]
fn stale_read_cannot_reclaim_written_row() {
    let in_flight = InFlight::new(10);
    let first = single(FIRST, 0);
    let early_read = in_flight.begin_read();
    claim(&in_flight, "a", &first);
    complete(&in_flight, "a", &first);

    let claim_from = |source| {
        in_flight
            .lock()
            .claim(&id("a"), &first, source, Claimant::LaneOwner, |free| free)
    };
    assert!(claim_from(Source::Pump(&early_read)).is_empty());

    // A later attempt of the same route can be claimed.
    let retry = single(FIRST, 1);
    assert_eq!(
        in_flight.lock().claim(
            &id("a"),
            &retry,
            Source::Pump(&early_read),
            Claimant::LaneOwner,
            |free| { free }
        ),
        retry.routes
    );

    in_flight
        .lock()
        .mark_sent(&id("a"), retry.routes, retry.routes);
    drop(early_read);
    assert!(
        lock(&in_flight.state).rows.is_empty(),
        "row is evicted after the last read ends"
    );
}

#[test]
fn slow_read_is_invalidated() {
    let in_flight = InFlight::new(10);
    let slow_read = in_flight.begin_read();
    let first = single(FIRST, 0);

    for name in 0..11 {
        claim(&in_flight, &name.to_string(), &first);
        complete(&in_flight, &name.to_string(), &first);
    }

    assert!(!slow_read.is_valid() && lock(&in_flight.state).rows.is_empty());
    let claimed = in_flight.lock().claim(
        &id("0"),
        &first,
        Source::Pump(&slow_read),
        Claimant::LaneOwner,
        |free| free,
    );
    assert!(claimed.is_empty());
    assert!(in_flight.begin_read().is_valid());
}

#[test]
fn listener_skips_polled_rows_until_fence() {
    let in_flight = InFlight::new(10);
    let first = single(FIRST, 0);
    let claim_streamed = |name: &str| {
        in_flight.lock().claim(
            &id(name),
            &first,
            Source::Listener,
            Claimant::LaneOwner,
            |free| free,
        )
    };
    assert!(claim_streamed("a").is_empty(), "no listener is open");

    in_flight.open_listener();
    claim(&in_flight, "a", &first);
    complete(&in_flight, "a", &first);
    claim(&in_flight, "b", &first);
    complete(&in_flight, "b", &first);
    assert!(claim_streamed("a").is_empty());

    assert!(in_flight.set_fence());
    in_flight.clear_fence();
    assert!(lock(&in_flight.state).rows.is_empty());

    assert_eq!(claim_streamed("c"), first.routes);
    complete(&in_flight, "c", &first);
    assert!(
        lock(&in_flight.state).rows.is_empty(),
        "streamed row is evicted without a fence"
    );
}

#[test]
fn lagging_listener_is_refused_until_next_fence() {
    let in_flight = InFlight::new(10);
    let first = single(FIRST, 0);

    in_flight.open_listener();
    for name in 0..11 {
        claim(&in_flight, &name.to_string(), &first);
        complete(&in_flight, &name.to_string(), &first);
    }

    let claim_streamed = || {
        in_flight.lock().claim(
            &id("0"),
            &first,
            Source::Listener,
            Claimant::LaneOwner,
            |free| free,
        )
    };
    assert!(lock(&in_flight.state).rows.is_empty() && claim_streamed().is_empty());

    in_flight.clear_fence();
    assert!(claim_streamed().is_empty(), "fence predates the overflow");

    assert!(in_flight.set_fence());
    in_flight.clear_fence();
    assert_eq!(claim_streamed(), first.routes);
}

#[test]
fn listener_and_pump_have_separate_capacity() {
    let in_flight = InFlight::new(2);
    let first = single(FIRST, 0);
    let none = RouteSet::default();
    let listener_ready = || in_flight.has_capacity();
    let pump_ready = || in_flight.wait_capacity().now_or_never().is_some();

    in_flight.open_listener();
    for name in ["a", "b"] {
        in_flight.lock().claim(
            &id(name),
            &first,
            Source::Listener,
            Claimant::LaneOwner,
            |free| free,
        );
        in_flight.lock().mark_sent(&id(name), first.routes, none);
    }
    assert!(!listener_ready() && pump_ready());

    for name in ["c", "d"] {
        claim(&in_flight, name, &first);
        in_flight.lock().mark_sent(&id(name), first.routes, none);
    }
    assert!(!listener_ready() && !pump_ready());

    complete(&in_flight, "a", &first);
    assert!(listener_ready() && !pump_ready());
    complete(&in_flight, "c", &first);
    assert!(pump_ready());
}

#[test]
fn uncommitted_row_cannot_be_claimed() {
    let in_flight = InFlight::new(10);
    let guard = in_flight.hold(&row("a")).unwrap();
    assert!(in_flight.hold(&row("a")).is_none());

    let first = single(FIRST, 0);
    assert!(claim(&in_flight, "a", &first).is_empty());

    drop(guard);
    assert!(lock(&in_flight.state).rows.is_empty());
    assert_eq!(claim(&in_flight, "a", &first), first.routes);
}

#[test]
fn leased_rows_are_counted_separately() {
    let in_flight = InFlight::new(10);
    let first = single(FIRST, 0);
    claim(&in_flight, "a", &first);
    in_flight
        .lock()
        .claim(&id("b"), &first, Source::Commit, Claimant::Writer, |free| {
            free
        });

    let counts = |routes| {
        let counts = in_flight.counts_for(routes);
        (
            counts.sending,
            counts.sending_leased,
            counts.unwritten_leased,
        )
    };
    let other = both_routes().difference(first.routes);
    assert_eq!(
        (counts(first.routes), counts(other)),
        ((2, 1, 0), (0, 0, 0))
    );

    in_flight
        .lock()
        .mark_sent(&id("a"), first.routes, RouteSet::default());
    let batch = in_flight.track_ordered(other, 5);
    assert_eq!(
        (counts(first.routes), counts(other)),
        ((1, 0, 1), (5, 5, 0))
    );

    drop(batch);
    assert_eq!(counts(other), (0, 0, 0));
    in_flight.mark_written(
        [(&id("a"), first.routes, &first)].into_iter(),
        &HashSet::new(),
    );
    in_flight
        .lock()
        .mark_sent(&id("b"), first.routes, first.routes);
    assert_eq!(in_flight.counts(), Counts::default());
}

#[test]
fn flush_waits_only_for_rows_claimed_before_it() {
    let in_flight = InFlight::new(10);
    let first = single(FIRST, 0);
    let _uncommitted = in_flight.hold(&row("held")).unwrap();
    claim(&in_flight, "a", &first);
    let mut flush = std::pin::pin!(in_flight.flush());
    assert!(flush.as_mut().now_or_never().is_none());

    claim(&in_flight, "later", &first);
    in_flight
        .lock()
        .mark_sent(&id("a"), first.routes, RouteSet::default());
    assert!(flush.as_mut().now_or_never().is_none(), "not written yet");

    complete(&in_flight, "a", &first);
    assert!(flush.now_or_never().is_some());
}
