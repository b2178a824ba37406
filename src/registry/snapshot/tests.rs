use bson::{Bson, DateTime, Document, doc};

use super::*;
use crate::routing::component::Component;

const POTS: &str = "tea_pots_outbox";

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
    assert_eq!(labels(&documents, "tea_cups_outbox").len(), 4);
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
    assert_eq!(labels(&renewed_at(10), "tea_cups_outbox").len(), 4);
    // The server's clock may have gone back.
    assert_eq!(labels(&renewed_at(9), POTS).len(), 4);
}

#[test]
fn expired_selector_covers_no_later_outbox() {
    let documents = [discovered("*", 10, vec![POTS])];
    assert_eq!(labels(&documents, POTS).len(), 4);
    assert!(labels(&documents, "tea_cups_outbox").is_empty());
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
    assert!(is_first(None, "other") && is_first(Some("tea_cups_outbox"), "hook"));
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
    assert!(snapshot.needs_rows("tea_cups_outbox"));
    assert!(!snapshot.needs_rows("tea_spoons_outbox"));
}

#[test]
fn expired_selector_that_returns_as_a_declaration_is_not_a_first_start() {
    let snapshot = snapshot(&[discovered("tea.cups.*", 10, vec![POTS])]);
    let is_first =
        |outbox| snapshot.is_first(&RegistrationId::new(Some(outbox), "hook"), &[outbox]);
    assert!(!is_first("tea_cups_outbox") && is_first("tea_spoons_outbox"));
}
