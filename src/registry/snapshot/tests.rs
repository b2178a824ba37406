use bson::{Bson, DateTime, Document, doc};
use test_support::with;

use super::*;
use crate::{registry::DEFAULT_GRACE, routing::component::Component};

const POTS: &str = "tea_pots_outbox";
const CUPS: &str = "tea_cups_outbox";

pub(crate) fn at(seconds: i64) -> DateTime {
    DateTime::from_millis(seconds * 1000)
}

pub(crate) fn snapshot(documents: &[Document]) -> RegistrySnapshot {
    let mut snapshot = RegistrySnapshot::default();
    for document in documents {
        snapshot.insert(document.clone()).unwrap();
    }
    snapshot.include_recorded();
    snapshot
}

pub(crate) fn declared(labels: &[&str]) -> Document {
    let entry = |label| doc! { "route": format!("hook/{label}"), "at": at(10), "since": at(5) };
    let routes: Vec<_> = labels.iter().map(entry).collect();
    doc! { "_id": { "collection": POTS, "sink": "hook" }, "routes": routes }
}

fn discovered(pattern: &str, renewed: i64, outboxes: impl Into<Bson>) -> Document {
    let route = Selector::Patterns(vec![pattern.into()]).to_route("hook");
    let entry = doc! { "route": route.to_string(), "at": at(renewed), "outboxes": outboxes };
    doc! { "_id": { "collection": null, "sink": "hook" }, "routes": [entry] }
}

fn labels(documents: &[Document], outbox: &str) -> Vec<String> {
    let registered = snapshot(documents).registered_routes(outbox, &Routes::default());
    let routes = registered.routes.iter();
    routes.map(|entry| entry.route.label.to_string()).collect()
}

#[test]
fn selector_covers_outboxes_that_the_registry_has_never_seen() {
    let documents = [discovered("*", 10, Bson::Null)];
    assert_eq!(
        labels(&documents, POTS),
        ["created", "updated", "deleted", "*"]
    );
    assert!(labels(&documents, "tea_pots").is_empty());
}

#[test]
fn pattern_matches_under_every_registered_component_name() {
    let selector = discovered("shop.kettles.created", 10, Bson::Null);
    assert!(labels(std::slice::from_ref(&selector), POTS).is_empty());
    let outbox = doc! { "_id": { "outbox": POTS }, "components": ["shop.kettles"] };
    assert_eq!(labels(&[selector, outbox], POTS), ["created", "*:created"]);
}

#[test]
fn former_pattern_is_one_that_the_current_selector_lacks() {
    let entry = |patterns: &[&str], renewed| {
        let selector = Selector::Patterns(patterns.iter().map(|it| it.to_string()).collect());
        doc! { "route": selector.to_route("hook").to_string(), "at": at(renewed) }
    };
    let routes = vec![
        entry(&["*.created"], 20),
        entry(&["*.created", "*.deleted"], 10),
    ];
    let registry =
        snapshot(&[doc! { "_id": { "collection": null, "sink": "hook" }, "routes": routes }]);
    let sink = &registry.resolve(POTS)[0];
    let pattern = registry.former_pattern(sink, &["created", "deleted"]);
    assert_eq!(pattern.as_deref(), Some("*.deleted"));
    assert_eq!(registry.former_pattern(sink, &["created"]), None);
}

#[test]
fn broker_selector_applies_event_variables() {
    let events = [("TOA_EVENTS_TEA_POTS".into(), vec!["deleted".into()])];
    let route = Selector::Labels(events.into()).to_route("amqp");
    let entry = doc! { "route": route.to_string(), "at": at(10) };
    let documents = [doc! { "_id": { "collection": null, "sink": "amqp" }, "routes": [entry] }];
    assert_eq!(labels(&documents, POTS), ["deleted", "*"]);
    assert_eq!(labels(&documents, CUPS).len(), 4);
}

#[test]
fn declaration_beats_selector_until_it_is_removed() {
    let selector = discovered("*", 10, Bson::Null);
    let documents = [selector.clone(), declared(&["boiled"])];
    assert_eq!(labels(&documents, POTS), ["boiled"]);
    let pots = Component::discovered("tea.pots", POTS).unwrap();
    let local = Routes {
        list: pots.sink_routes(&"hook".into(), &["*".into()]),
        ..Routes::default()
    };
    assert!(snapshot(&documents).served(POTS, &local).is_empty());

    let mut removed = declared(&[]);
    removed.insert("removed", [doc! { "route": "hook/created", "at": at(20) }]);
    let documents = [selector, removed];
    assert_eq!(labels(&documents, POTS).len(), 4);
    assert_eq!(snapshot(&documents).served(POTS, &local).iter().count(), 4);
    let records = snapshot(&documents).resolve(POTS);
    assert!(records[0].removed.is_empty(), "the route is in use again");
}

#[test]
fn embedded_outbox_keeps_only_sinks_that_were_active_on_it() {
    let selector = discovered("*", 10, Bson::Null);
    let outbox =
        |sink| doc! { "_id": { "outbox": POTS }, "embedded": true, "discoveredBy": [sink] };
    assert!(labels(&[selector.clone(), outbox("other")], POTS).is_empty());
    assert_eq!(labels(&[selector, outbox("hook")], POTS).len(), 4);
}

#[test]
fn tombstone_masks_selector_until_it_is_renewed() {
    let mut own = declared(&[]);
    let mask = doc! { "route": "hook/created", "at": at(20), "masks": [at(10)] };
    own.insert("removed", [mask]);
    let renewed_at = |seconds| [discovered("*", seconds, Bson::Null), own.clone()];
    assert_eq!(labels(&renewed_at(10), POTS), ["updated", "deleted", "*"]);
    assert_eq!(labels(&renewed_at(10), CUPS).len(), 4);
    // The server's clock may have gone back.
    assert_eq!(labels(&renewed_at(9), POTS).len(), 4);
}

#[test]
fn expired_selector_covers_no_later_outbox() {
    let documents = [discovered("*", 10, vec![POTS])];
    assert_eq!(labels(&documents, POTS).len(), 4);
    assert!(labels(&documents, CUPS).is_empty());
}

#[test]
fn only_an_operator_removal_allows_another_first_start() {
    let id = RegistrationId::new(Some(POTS), "hook");
    let removed = |by_operator| {
        let mut own = declared(&[]);
        let tombstone = doc! { "route": "hook/created", "at": at(20), "byOperator": by_operator };
        own.insert("removed", [tombstone]);
        snapshot(&[own])
    };
    assert!(snapshot(&[]).is_first(&id, &[POTS]) && removed(true).is_first(&id, &[POTS]));
    assert!(!removed(false).is_first(&id, &[POTS]));
    assert!(!snapshot(&[declared(&["created"])]).is_first(&id, &[POTS]));
    assert!(!snapshot(&[discovered("*", 10, Bson::Null)]).is_first(&id, &[POTS]));
}

#[test]
fn expired_declaration_that_returns_by_discovery_is_not_a_first_start() {
    let with_gap = |expired: &[&str]| {
        let mut own = declared(&[]);
        let gap = doc! { "since": at(20), "at": at(20), "expired": expired, "settled": [] };
        own.insert("gap", gap);
        snapshot(&[own])
    };
    let is_first = |outbox: Option<&str>, sink| {
        let id = RegistrationId::new(outbox, sink);
        with_gap(&["*"]).is_first(&id, &[outbox.unwrap_or(POTS)])
    };
    assert!(!is_first(None, "hook") && !is_first(Some(POTS), "hook"));
    assert!(is_first(None, "other") && is_first(Some(CUPS), "hook"));
    assert!(with_gap(&[]).is_first(&RegistrationId::new(None, "hook"), &[POTS]));
}

#[test]
fn damaged_registration_is_an_error() {
    let mut damaged = declared(&[]);
    damaged.insert("routes", "hook/created");
    assert!(RegistrySnapshot::default().insert(damaged).is_err());
}

#[test]
fn expired_sink_needs_rows_until_its_gap_is_closed() {
    let with_gap = |labels: &[&str], is_closed: bool| {
        let mut own = declared(labels);
        let expired = Vec::from_iter((!is_closed).then_some("created"));
        own.insert(
            "gap",
            doc! { "since": at(20), "at": at(20), "expired": expired, "settled": [] },
        );
        snapshot(&[own])
    };
    assert!(with_gap(&[], false).needs_rows(POTS));
    assert_eq!(with_gap(&[], false).expired_sinks(POTS), ["hook"]);
    assert!(with_gap(&["created"], false).expired_sinks(POTS).is_empty());
    assert!(!with_gap(&[], true).needs_rows(POTS));
}

#[test]
fn expired_selector_needs_the_rows_of_later_outboxes_that_it_selects() {
    let snapshot = snapshot(&[discovered("tea.cups.*", 10, vec![POTS])]);
    assert!(snapshot.needs_rows(CUPS));
    assert!(!snapshot.needs_rows("tea_spoons_outbox"));
}

#[test]
fn expired_selector_that_returns_as_a_declaration_is_not_a_first_start() {
    let snapshot = snapshot(&[discovered("tea.cups.*", 10, vec![POTS])]);
    let is_first =
        |outbox| snapshot.is_first(&RegistrationId::new(Some(outbox), "hook"), &[outbox]);
    assert!(!is_first(CUPS) && is_first("tea_spoons_outbox"));
}

fn route(label: &str) -> RouteId {
    RouteId::new("hook", label)
}

fn request(outbox: Option<&str>, routes: impl Into<Vec<RouteId>>) -> RegistrationRequest {
    RegistrationRequest {
        id: RegistrationId::new(outbox, "hook"),
        kind: "http",
        order: Order::None,
        grace: DEFAULT_GRACE,
        routes: routes.into(),
        starts_now: false,
        mandatory: None,
    }
}

/// Declares `labels`, and removes `deleted`.
fn with_tombstone(labels: &[&str], fields: Document) -> Document {
    let tombstone = with(doc! { "route": "hook/deleted", "at": at(20) }, fields);
    with(declared(labels), doc! { "removed": [tombstone] })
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
    new.requested_at = new.requested_at + DEFAULT_GRACE;
    assert!(new.is_fresh());
    assert_eq!(new.now(), 5000);
}

#[test]
fn lookups_cover_declared_recorded_and_included_outboxes() {
    let cups = doc! { "_id": { "outbox": CUPS } };
    let mut registry = snapshot(&[discovered("*", 10, Bson::Null), other_sink(), cups]);
    registry.include("tea_spoons_outbox");
    let outboxes = |sink| Vec::from_iter(registry.sinks_named(sink).map(|it| &*it.outbox));
    assert_eq!(outboxes("hook"), [CUPS, POTS, "tea_spoons_outbox"]);
    assert_eq!(outboxes("log"), [POTS]);
    assert!(registry.has_outboxes() && !snapshot(&[]).has_outboxes());

    let log = RouteId::new("log", "created");
    assert_eq!(registry.registration(POTS, &log).unwrap().route, log);
    assert!(registry.registration(CUPS, &log).is_none());
    assert_eq!(registry.routes_to(POTS, "log"), [log]);
    assert_eq!(registry.open_selectors().count(), 1);
    let expired = snapshot(&[discovered("*", 10, vec![POTS])]);
    assert_eq!(expired.open_selectors().count(), 0);
}

#[test]
fn removed_route_is_listed_until_its_rows_are_cleaned() {
    let records = |labels, cleaned: bool| {
        snapshot(&[with_tombstone(labels, doc! { "cleaned": cleaned })]).resolve(POTS)
    };
    let partly = &records(&["created"], false)[0];
    let routes = Vec::from_iter(partly.all_routes().cloned());
    assert_eq!(routes, ["created", "deleted"].map(route));
    assert!(partly.is_declared() && !partly.is_removed());
    let wholly = &records(&[], false)[0];
    assert!(wholly.is_removed() && !wholly.is_declared());
    assert!(records(&[], true).is_empty());
}

#[test]
fn outbox_needs_rows_until_an_operator_removes_its_sinks() {
    let needs_rows =
        |labels| snapshot(&[with_tombstone(labels, doc! { "byOperator": true })]).needs_rows(POTS);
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
fn snapshot_phase_belongs_to_one_cursor() {
    let registry = RegistrySnapshot {
        snapshot_cursors: vec![cursor_id(POTS, "hook")],
        ..RegistrySnapshot::default()
    };
    assert!(registry.is_taking_snapshot(POTS, "hook"));
    assert!(!registry.is_taking_snapshot(CUPS, "hook"));
}

#[test]
fn routes_differ_by_label_scope_cursor_and_format() {
    let labels = ["created", "*:created"];
    let is_same = |documents: &[Document]| {
        snapshot(&[declared(&labels)]).has_same_routes(&snapshot(documents), POTS)
    };
    let ordered = |order: &str| with(declared(&labels), doc! { "order": order });
    assert!(is_same(&[ordered("key")]));
    assert!(!is_same(&[ordered("commit")]));
    assert!(!is_same(&[ordered("from a newer release")]));
    assert!(!is_same(&[declared(&["created"])]));
    assert!(!is_same(&[discovered("tea.pots.created", 10, Bson::Null)]));
}

#[test]
fn route_is_renewed_after_a_third_of_its_grace_period() {
    let entry = doc! { "route": "hook/created", "at": at(0), "grace": 90_000 };
    let sink = with(declared(&[]), doc! { "routes": [entry] });
    let after = |seconds: i64, sink: &Document| RegistrySnapshot {
        read_at: seconds * 1000,
        ..snapshot(std::slice::from_ref(sink))
    };
    let [known, missing] = ["created", "deleted"].map(|it| request(Some(POTS), [route(it)]));
    assert!(!after(29, &sink).needs_renewal(&known) && after(30, &sink).needs_renewal(&known));
    assert!(after(0, &sink).needs_renewal(&missing));

    let is_expired = |seconds| after(seconds, &sink).resolve(POTS)[0].routes[0].is_expired();
    assert!(!is_expired(89) && is_expired(90));

    let newer = with(sink.clone(), doc! { "order": "from a newer release" });
    assert!(!after(30, &newer).needs_renewal(&known));
}

#[test]
fn first_declaration_displaces_the_discovered_routes_that_it_lacks() {
    let request = request(Some(POTS), ["created", "*"].map(route));
    let displaced = snapshot(&[discovered("*", 10, Bson::Null)]).displaced_by(&request);
    assert_eq!(displaced, ["updated", "deleted"].map(route));
    assert_eq!(snapshot(&[declared(&["sync"])]).displaced_by(&request), []);
}

#[test]
fn selector_adds_routes_if_it_is_new_expired_or_masked() {
    let request = request(None, [Selector::all().to_route("hook")]);
    let adds_routes = |documents: &[Document]| snapshot(documents).adds_routes(&request);
    let selector = || discovered("*", 10, Bson::Null);
    assert!(!adds_routes(&[selector()]));
    assert!(adds_routes(&[]));
    assert!(adds_routes(&[discovered("*", 10, vec![POTS])]));
    let mask = with_tombstone(&[], doc! { "masks": [at(10)] });
    assert!(adds_routes(&[selector(), mask]));
}

#[test]
fn sink_cannot_gain_or_lose_a_cursor_where_it_is_in_effect() {
    let conflict = |sink, order: &str, outbox| {
        let registry = snapshot(&[with(sink, doc! { "order": order })]);
        registry.conflicting_order(&request(outbox, []))
    };
    let selector = || discovered("tea.pots.*", 10, Bson::Null);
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
