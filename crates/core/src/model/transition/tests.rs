//! What a comparison with a server cannot show: exact times, and the code that both sides share.

use super::{apply::RowState, *};
use crate::model::event::EventKind;

fn route(sink: &str) -> RouteId {
    RouteId::new(sink, "*")
}

fn registry() -> RegisteredRoutes {
    let routes = ["hook", "log"].map(|sink| RegisteredRoute {
        route: route(sink),
        has_cursor: false,
        is_remote: false,
    });
    RegisteredRoutes {
        routes: routes.into(),
        removed: Vec::new(),
        expires_at: 2000,
    }
}

fn new_row() -> RowState {
    RowState {
        kind: Some(EventKind::Named),
        pending: Some(5000),
        not_before: None,
        is_toa_managed: false,
        has_malformed_dead: false,
        is_published: false,
        deliveries: None,
        dead: Vec::new(),
        skipped: Vec::new(),
        reopened: Vec::new(),
        routed: None,
        published_at: None,
        first_published_at: None,
        history: history::History::new(),
    }
}

fn complete(registry: &RegisteredRoutes, updates: &[(RouteId, DeliveryUpdate)]) -> RowState {
    let transition = Transition::Complete { registry, updates };
    transition.apply(&new_row(), Date(1000)).unwrap()
}

#[test]
fn row_is_published_from_its_due_time_until_the_snapshot_is_stale() {
    let registry = &registry();
    let mut row = new_row();
    row.not_before = Some(Date(1100));
    let matches = |now| {
        Transition::Publish { registry }
            .apply(&row, Date(now))
            .is_some()
    };

    let stale_at = registry.expires_at;
    assert!(!matches(1099) && matches(1100));
    assert!(matches(stale_at - 1) && !matches(stale_at));
}

#[test]
fn row_records_its_routes() {
    let [hook, log] = ["hook", "log"].map(|sink| route(sink).fingerprint());
    let routed = complete(&registry(), &[]).routed.unwrap();
    assert_eq!(routed, [hook, log]);
    assert_eq!(registry().routes_to("log"), [route("log")]);
}

#[test]
fn routes_that_the_writer_does_not_serve_are_due_at_once() {
    let registry = registry().for_writer(|it| *it == route("hook"));
    let deliveries = complete(&registry, &[]).deliveries.unwrap();
    let due: Vec<_> = deliveries.iter().map(|it| it.next_attempt_at).collect();
    assert_eq!(due, [Some(5000), Some(1000)]);
}

#[test]
fn parked_delivery_shows_no_next_attempt() {
    let row = complete(&registry(), &[(route("hook"), DeliveryUpdate::Parked)]);
    let shown = serde_json::json!(row.deliveries);
    assert!(shown[0]["nextAttemptAt"].is_null() && !shown[1]["nextAttemptAt"].is_null());
}

#[test]
fn row_can_be_discarded_until_it_is_finished() {
    let matches = |update| {
        let updates = [
            (route("hook"), DeliveryUpdate::Delivered),
            (route("log"), update),
        ];
        let row = complete(&registry(), &updates);
        Transition::DiscardRow(&[])
            .apply(&row, Date(2000))
            .is_some()
    };

    let attempt = Attempt::default();
    let error = "HTTP 422".into();
    assert!(matches(DeliveryUpdate::Parked) && matches(DeliveryUpdate::Dead { attempt, error }));
    assert!(!matches(DeliveryUpdate::Delivered));
}

#[test]
fn only_an_unroutable_delivery_is_discarded_as_one() {
    let attempt = Attempt::default();
    let waits_in = Some("tea".into());
    let updates = [
        (
            route("hook"),
            DeliveryUpdate::Unroutable { attempt, waits_in },
        ),
        (route("log"), DeliveryUpdate::Filtered { attempt }),
    ];
    let row = complete(&registry(), &updates);

    let discard = |sink| Transition::DiscardDropped(&route(sink)).apply(&row, Date(2000));
    let causes: Vec<_> = discard("hook")
        .unwrap()
        .skipped
        .iter()
        .map(|it| it.cause)
        .collect();

    assert_eq!(causes, [SkipCause::Filtered, SkipCause::Discarded]);
    assert_eq!(discard("log"), None);
}

#[test]
fn row_does_not_finish_while_a_message_waits() {
    let unroutable = DeliveryUpdate::Unroutable {
        attempt: Attempt::default(),
        waits_in: Some("tea".into()),
    };
    let updates = [
        (route("hook"), unroutable),
        (route("log"), DeliveryUpdate::Delivered),
    ];
    let row = complete(&registry(), &updates);
    assert!(row.is_published && row.published_at.is_none());
    assert_eq!(Transition::RenewTtl.apply(&row, Date(2000)), None);

    let waiting = |partition| super::Waiting {
        sink: "hook",
        partition,
        matcher: None,
    };
    let apply = |transition: Transition<'_>| transition.apply(&row, Date(2000));
    assert_eq!(apply(Transition::Resume(waiting("coffee"))), None);

    let resumed = apply(Transition::Resume(waiting("tea"))).unwrap();
    assert!(resumed.skipped.is_empty() && resumed.reopened.is_empty());
    assert_eq!(resumed.deliveries.unwrap()[0].attempt, Attempt::default());

    let stopped = apply(Transition::StopWaiting(waiting("tea"))).unwrap();
    assert_eq!(stopped.skipped[0].cause, SkipCause::Unroutable);
    assert_eq!(stopped.published_at, Some(Date(2000)));
}
