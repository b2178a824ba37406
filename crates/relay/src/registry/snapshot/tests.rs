use bson::{DateTime, Document, doc};
use test_support::with;
use toa_outbox_core::routing::component::Component;

use super::*;

const POTS: &str = "tea_pots_outbox";
const CUPS: &str = "tea_cups_outbox";

pub(crate) fn at(seconds: i64) -> DateTime {
    DateTime::from_millis(seconds * 1000)
}

pub(crate) fn snapshot(documents: &[Document]) -> RegistrySnapshot {
    let mut snapshot = RegistrySnapshot::default();
    snapshot.naming.namespace = "tea".into();
    for document in documents {
        snapshot.insert(document.clone()).unwrap();
    }
    snapshot.include_recorded();
    snapshot
}

pub(crate) fn declared(matchers: &[&str]) -> Document {
    let entry = |matcher| doc! { "route": format!("hook/{matcher}"), "at": at(10), "since": at(5) };
    let routes: Vec<_> = matchers.iter().map(entry).collect();
    doc! { "_id": { "collection": POTS, "sink": "hook" }, "routes": routes }
}

fn discovered(pattern: &str, registered: i64) -> Document {
    let route = Selector::Patterns(vec![pattern.into()]).to_route("hook");
    let entry = doc! { "route": route.to_string(), "at": at(registered) };
    doc! { "_id": { "collection": null, "sink": "hook" }, "routes": [entry] }
}

fn matchers(documents: &[Document], outbox: &str) -> Vec<String> {
    let registered = snapshot(documents).registered_routes(outbox, &Routes::default());
    let routes = registered.routes.iter();
    routes
        .map(|entry| entry.route.matcher.to_string())
        .collect()
}

#[test]
fn selector_covers_outboxes_that_the_registry_has_never_seen() {
    let documents = [discovered("*", 10)];
    assert_eq!(
        matchers(&documents, POTS),
        ["created", "updated", "deleted", "*"]
    );
    assert!(matchers(&documents, "tea_pots").is_empty());
}

#[test]
fn pattern_matches_only_under_the_stored_name() {
    let selector = discovered("shop.kettles.created", 10);
    assert!(matchers(std::slice::from_ref(&selector), POTS).is_empty());
    let outbox = doc! { "_id": { "outbox": POTS }, "name": "shop.kettles", "version": 1 };
    assert!(matchers(&[discovered("tea.pots.*", 10), outbox.clone()], POTS).is_empty());
    assert_eq!(
        matchers(&[selector, outbox], POTS),
        ["created", "*:created"]
    );
}

#[test]
fn broker_selector_applies_event_variables() {
    let events = [("TOA_EVENTS_TEA_POTS".into(), vec!["deleted".into()])];
    let route = Selector::Labels(events.into()).to_route("amqp");
    let entry = doc! { "route": route.to_string(), "at": at(10) };
    let documents = [doc! { "_id": { "collection": null, "sink": "amqp" }, "routes": [entry] }];
    assert_eq!(matchers(&documents, POTS), ["deleted", "*"]);
    assert_eq!(matchers(&documents, CUPS).len(), 4);
}

#[test]
fn declaration_beats_selector_until_it_is_removed() {
    let selector = discovered("*", 10);
    let documents = [selector.clone(), declared(&["boiled"])];
    assert_eq!(matchers(&documents, POTS), ["boiled"]);
    let pots = Component::discovered("tea.pots", POTS).unwrap();
    let local = Routes {
        list: pots.sink_routes(&"hook".into(), &["*".into()]),
        ..Routes::default()
    };
    assert!(snapshot(&documents).served(POTS, &local).is_empty());

    let mut removed = declared(&[]);
    removed.insert("removed", [doc! { "route": "hook/created", "at": at(20) }]);
    let documents = [selector, removed];
    assert_eq!(matchers(&documents, POTS).len(), 4);
    assert_eq!(snapshot(&documents).served(POTS, &local).iter().count(), 4);
    let records = snapshot(&documents).resolve(POTS);
    assert!(records[0].removed.is_empty(), "the route is in use again");
}

#[test]
fn embedded_outbox_keeps_only_sinks_that_were_active_on_it() {
    let selector = discovered("*", 10);
    let outbox =
        |sink| doc! { "_id": { "outbox": POTS }, "embedded": true, "discoveredBy": [sink] };
    assert!(matchers(&[selector.clone(), outbox("other")], POTS).is_empty());
    assert_eq!(matchers(&[selector, outbox("hook")], POTS).len(), 4);
}

#[test]
fn tombstone_masks_selector_until_it_is_registered_again() {
    let mut own = declared(&[]);
    let mask = doc! { "route": "hook/created", "at": at(20), "masks": [at(10)] };
    own.insert("removed", [mask]);
    let registered_at = |seconds| [discovered("*", seconds), own.clone()];

    assert_eq!(
        matchers(&registered_at(10), POTS),
        ["updated", "deleted", "*"]
    );
    assert_eq!(matchers(&registered_at(10), CUPS).len(), 4);
    // The server's clock may have gone back.
    assert_eq!(matchers(&registered_at(9), POTS).len(), 4);
}

#[test]
fn damaged_registration_is_an_error() {
    let mut damaged = declared(&[]);
    damaged.insert("routes", "hook/created");
    assert!(RegistrySnapshot::default().insert(damaged).is_err());
}

fn route(matcher: &str) -> RouteId {
    RouteId::new("hook", matcher)
}

fn request(outbox: Option<&str>, routes: impl Into<Vec<RouteId>>) -> RegistrationRequest {
    RegistrationRequest {
        id: RegistrationId::new(outbox, "hook"),
        kind: "http",
        order: Order::None,
        grace: None,
        routes: routes.into(),
        starts_now: false,
        mandatory: None,
    }
}

/// Declares `matchers`, and removes `deleted`.
fn with_tombstone(matchers: &[&str], fields: Document) -> Document {
    let tombstone = with(doc! { "route": "hook/deleted", "at": at(20) }, fields);
    with(declared(matchers), doc! { "removed": [tombstone] })
}

fn other_sink() -> Document {
    let entry = doc! { "route": "log/created", "at": at(10) };
    doc! { "_id": { "collection": POTS, "sink": "log" }, "routes": [entry] }
}

#[test]
fn snapshot_is_stale_before_the_server_refuses_it() {
    let aged = |age| RegistrySnapshot {
        read_at: 5000,
        requested_at: BootInstant(BootInstant::now().0 - age),
        ..RegistrySnapshot::default()
    };
    assert!(!aged(REGISTRY_MAX_AGE - SKEW_MARGIN).is_fresh());
    assert!(aged(Duration::from_secs(2)).now() >= 7000);

    // Its age stays zero however slowly the test runs.
    let mut new = aged(Duration::ZERO);
    new.requested_at = new.requested_at + Duration::from_secs(3600);
    assert!(new.is_fresh());
    assert_eq!(new.now(), 5000);
}

#[test]
fn lookups_cover_declared_recorded_and_included_outboxes() {
    let cups = doc! { "_id": { "outbox": CUPS } };
    let mut registry = snapshot(&[discovered("*", 10), other_sink(), cups]);
    registry.include("tea_spoons_outbox");
    let outboxes = |sink| {
        registry
            .sinks_named(sink)
            .map(|record| &*record.outbox)
            .collect::<Vec<_>>()
    };

    assert_eq!(outboxes("hook"), [CUPS, POTS, "tea_spoons_outbox"]);
    assert_eq!(outboxes("log"), [POTS]);
    assert!(registry.has_outboxes() && !snapshot(&[]).has_outboxes());

    let log = RouteId::new("log", "created");
    assert_eq!(registry.registration(POTS, &log).unwrap().route, log);
    assert!(registry.registration(CUPS, &log).is_none());
    assert_eq!(registry.routes_to(POTS, "log"), [log]);
    assert_eq!(registry.latest_selectors().count(), 1);
}

#[test]
fn removed_route_is_listed_until_its_rows_are_cleaned() {
    let records = |matchers, fields| snapshot(&[with_tombstone(matchers, fields)]).resolve(POTS);

    let partly = &records(&["created"], doc! { "cleaned": false })[0];
    let routes: Vec<_> = partly.all_routes().cloned().collect();
    assert_eq!(routes, ["created", "deleted"].map(route));
    assert!(partly.is_declared() && !partly.is_removed());

    let wholly = &records(&[], doc! { "cleaned": false })[0];
    assert!(wholly.is_removed() && !wholly.is_declared());
    assert!(records(&[], doc! { "cleaned": true }).is_empty());
}

#[test]
fn outbox_needs_rows_until_an_operator_removes_its_sinks() {
    let needs_rows = |matchers| snapshot(&[with_tombstone(matchers, doc! {})]).needs_rows(POTS);
    assert!(needs_rows(&["created"]) && !needs_rows(&[]));
}

#[test]
fn only_sink_has_no_other_beside_it_and_no_removed_route() {
    let is_only = |documents: &[Document]| snapshot(documents).is_only_sink(POTS, "hook");
    assert!(is_only(&[declared(&["created"])]));
    assert!(!is_only(&[other_sink()]));
    assert!(!is_only(&[declared(&["created"]), other_sink()]));
    assert!(!is_only(&[with_tombstone(&["created"], doc! {})]));
}

#[test]
fn routes_differ_by_matcher_scope_cursor_and_format() {
    let matchers = ["created", "*:created"];
    let is_same = |documents: &[Document]| {
        snapshot(&[declared(&matchers)]).has_same_routes(&snapshot(documents), POTS)
    };
    let ordered = |order: &str| with(declared(&matchers), doc! { "order": order });

    assert!(is_same(&[ordered("key")]));
    assert!(!is_same(&[ordered("commit")]));
    assert!(!is_same(&[ordered("from a newer release")]));
    assert!(!is_same(&[declared(&["created"])]));
    assert!(!is_same(&[discovered("tea.pots.created", 10)]));
}

#[test]
fn instance_registers_again_only_if_it_is_missing_or_abandoned() {
    let known = request(Some(POTS), [route("created")]);
    let missing = request(Some(POTS), [route("deleted")]);
    let registry = |fields| snapshot(&[with(declared(&["created"]), fields)]);

    assert!(!registry(doc! {}).lacks(&known));
    assert!(registry(doc! {}).lacks(&missing));
    assert!(registry(doc! { "abandoned": true }).lacks(&known));
    assert!(!registry(doc! { "order": "from a newer release" }).lacks(&missing));
}

#[test]
fn first_declaration_inherits_the_discovered_routes_that_it_lacks() {
    let request = request(Some(POTS), ["created", "*"].map(route));
    let inherited = snapshot(&[discovered("*", 10)]).inherited_by(&request);
    assert_eq!(inherited, ["updated", "deleted"].map(route));
    assert_eq!(snapshot(&[declared(&["sync"])]).inherited_by(&request), []);
}

#[test]
fn selector_adds_routes_if_it_is_new_or_masked() {
    let request = request(None, [Selector::all().to_route("hook")]);
    let adds_routes = |documents: &[Document]| snapshot(documents).adds_routes(&request);
    let selector = || discovered("*", 10);
    assert!(!adds_routes(&[selector()]));
    assert!(adds_routes(&[]));
    let mask = with_tombstone(&[], doc! { "masks": [at(10)] });
    assert!(adds_routes(&[selector(), mask]));
}

#[test]
fn sink_cannot_gain_or_lose_a_cursor_where_it_is_in_effect() {
    let conflict = |sink, order: &str, outbox| {
        let registry = snapshot(&[with(sink, doc! { "order": order })]);
        registry.conflicting_order(&request(outbox, []))
    };
    let selector = || discovered("tea.pots.*", 10);
    let audit = Some(Order::Audit);

    assert_eq!(conflict(declared(&["created"]), "audit", Some(POTS)), audit);
    assert_eq!(conflict(declared(&["created"]), "key", Some(POTS)), None);
    assert_eq!(conflict(declared(&[]), "audit", Some(POTS)), None);
    assert_eq!(conflict(selector(), "audit", None), audit);
    assert_eq!(conflict(selector(), "audit", Some(POTS)), audit);
    assert_eq!(conflict(selector(), "audit", Some(CUPS)), None);
}

#[test]
fn activation_waits_for_the_writers_in_scope() {
    let registry = snapshot(&[
        doc! { "_id": { "outbox": POTS }, "omitWindow": 3000 },
        doc! { "_id": { "outbox": CUPS }, "omitWindow": 6000, "embedded": true },
        with(declared(&["created"]), doc! { "activeAt": at(8) }),
    ]);

    let ids = [Some(POTS), Some(CUPS), None].map(|outbox| RegistrationId::new(outbox, "hook"));
    let windows = ids.each_ref().map(|id| registry.omit_window(id).as_secs());
    assert_eq!(windows, [3, 6, 3]);
    let active_at = ids.each_ref().map(|id| registry.active_at(id));
    assert_eq!(active_at, [Some(Date(8000)), None, None]);
}
