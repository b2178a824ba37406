use bson::doc;

use super::{fixtures::routes, *};
use crate::{
    model::{event::Change, payload::Payload},
    routing::{
        component::Component,
        filter::Condition,
        selector::{Selector, build_routes},
    },
    sink::fixtures::event_message,
};

fn named(name: &str) -> RawEvent {
    RawEvent::named(name, None, Payload::Json("1".into()), None).unwrap()
}

fn created() -> RawEvent {
    Change::created(doc! { "_id": 7 }).into()
}

fn names(ids: Vec<RouteId>) -> Vec<String> {
    ids.iter().map(RouteId::to_string).collect()
}

#[test]
fn wider_pattern_covers_narrower() {
    let covers = |matcher: &str, other: &str| {
        covers(&RouteId::new("hook", matcher), &RouteId::new("hook", other))
    };

    assert!(covers("*", "*:placed"));
    assert!(covers("*:p*", "*:placed"));
    assert!(covers("*:order.*d", "*:order.*.pla*d"));
    assert!(!covers("*:placed", "*:p*"));
    assert!(!covers("*:order.*d", "*:order.*"));
    assert!(!covers("*:*.placed", "*"));
    assert!(!covers("*", "placed"), "change routes are never covered");
}

#[test]
fn route_set_iterates_in_order() {
    assert_eq!(RouteSet::default().iter().count(), 0);
    let set = RouteSet::from_iter([127, 0, 64]);
    assert_eq!(set.iter().collect::<Vec<_>>(), [0, 64, 127]);
    assert_eq!(RouteSet::all().iter().count(), RouteSet::CAPACITY);
}

#[test]
fn route_set_is_a_set() {
    let left = RouteSet::from_iter([0, 1, 1]);
    let right = RouteSet::from_iter([1, 2]);

    assert_eq!(Vec::from_iter(left.union(right).iter()), [0, 1, 2]);
    assert_eq!(left.intersection(right), RouteSet::single(1));
    assert_eq!(left.difference(right), RouteSet::single(0));
    assert!(left.contains(1) && !left.contains(2));
    assert!(left.difference(left).is_empty() && !left.is_empty());
}

#[test]
fn outbox_has_no_more_routes_than_a_set_holds() {
    let check = |count| {
        let mut routes = routes(&[("hook", &["boiled"])]);
        routes.list.resize(count, routes.list[0].clone());
        routes.check_limit("tea.pots".into())
    };

    assert!(check(RouteSet::CAPACITY).is_ok() && check(RouteSet::CAPACITY + 1).is_err());
}

#[test]
fn label_matches_changes_and_pattern_matches_named_events() {
    let routes = routes(&[("hook", &["*"]), ("log", &["b*"])]);
    let matching = |event| names(routes.ids(routes.select(|route| route.matches(&event).unwrap())));

    assert_eq!(matching(created()), ["hook/created"]);
    assert_eq!(matching(named("created")), ["hook/*"]);
    assert_eq!(matching(named("boiled")), ["hook/*", "log/*:b*"]);
}

#[test]
fn event_without_a_route_of_its_kind_is_a_candidate_for_all() {
    let candidates = |pattern, event| {
        let routes = routes(&[("hook", &[pattern])]);
        names(routes.ids(routes.candidates(&event)))
    };

    assert_eq!(candidates("*", created()), ["hook/created", "hook/deleted"]);
    assert_eq!(candidates("*", named("boiled")), ["hook/*"]);
    assert_eq!(candidates("b*", created()), ["hook/*:b*"]);
}

#[test]
fn routes_are_found_by_sink_and_by_id() {
    let mut routes = routes(&[("hook", &["*"]), ("log", &["b*"])]);

    assert_eq!(names(routes.ids_for_sink("log")), ["log/*:b*"]);
    assert_eq!(routes.for_sink("log"), RouteSet::single(3));
    assert_eq!(routes.for_sink_mut("log").count(), 1);
    assert_eq!(routes.index_of(&RouteId::new("log", "*:b*")), Some(3));
    assert_eq!(routes.index_of(&RouteId::new("log", "*")), None);
    assert_eq!(routes.component(), "tea.pots");
}

#[test]
fn digest_tells_declarations_and_field_names_apart() {
    let renamed = |id| Routes {
        entity_fields: EntityFields::new(id, "version", "deleted"),
        ..Routes::default()
    };

    assert_eq!(Routes::default().digest(), None);
    assert_ne!(renamed("id").digest(), renamed("key").digest());
    assert!(routes(&[]).is_declared() && routes(&[]).digest().is_some());
}

#[test]
fn body_is_the_label_payload_unless_the_sink_takes_full_events() {
    let body = |label: Label, full_event| {
        let route = Route::new(&"hook".into(), Some(label), MessageType::default());
        let renderer = Renderer {
            full_event,
            ..Renderer::default()
        };
        match route.preview(&event_message(created()).row, &renderer) {
            Ok(Rendering::Message(message)) => serde_json::from_slice(&message.body).unwrap(),
            _ => serde_json::Value::Null,
        }
    };
    let custom = || Label::created().payload(|_| Ok("tea".into()));

    assert_eq!(body(Label::created(), false)["_id"], 7);
    assert_eq!(body(custom(), false), "tea");
    assert_eq!(body(custom(), true)["state"]["_id"], 7);
    assert!(body(Label::deleted(), false).is_null());
}

#[test]
fn label_lists_must_name_known_components_and_valid_events() {
    let pots = Component::new("tea", "pots");
    let listing = |event_name: &str| {
        let lists = ["POTS", "CUPS"]
            .map(|name| (format!("TOA_EVENTS_TEA_{name}"), vec![event_name.into()]));
        Selector::Labels(lists.into())
    };

    assert!(build_routes(&pots, [("amqp", &listing("created"))]).is_ok());
    assert!(build_routes(&pots, [("amqp", &listing("tea.pots.boiled"))]).is_err());

    let unused = listing("created").unused_variables([&pots].into_iter());
    assert_eq!(unused, ["TOA_EVENTS_TEA_CUPS"]);
    assert_eq!(listing("created").as_patterns(), None);
    assert_eq!(Selector::all().as_patterns().unwrap(), ["*"]);
}

#[test]
fn message_is_filtered_if_the_filter_is_false() {
    let routes = routes(&[("hook", &["*"])]);
    let row = event_message(created()).row;

    for is_wanted in [false, true] {
        let renderer = Renderer {
            filter: Some(Condition {
                condition: Arc::new(move |_: &Message| Ok(is_wanted)),
                source: None,
            }),
            ..Renderer::default()
        };
        let rendering = routes.list[0].preview(&row, &renderer).unwrap();
        assert_eq!(matches!(rendering, Rendering::Filtered), !is_wanted);
    }
}
