//! Per-row operations exposed for the microbenchmarks. Not part of the public API.

use std::{collections::HashSet, hint::black_box};

use bson::Document;

use crate::{
    model::{
        event::{EventData, NamedEvent},
        raw_event::RawEvent,
        row::{Row, RowId, RowRef},
    },
    relay::pipeline::in_flight::{Attempts, InFlight, Source},
    routing::{encoding::Encoding, routes::RouteSet},
    store::mongo::codec::{decode, encode},
};

/// Runs one benchmark iteration per call.
pub type Step = Box<dyn FnMut()>;

/// Returns each benchmark with its name. They work on a named event with the given parts.
pub fn steps(name: &str, key: &str, payload: Document) -> Vec<(&'static str, Step)> {
    let event = EventData::Named(NamedEvent {
        name: name.into(),
        payload: payload.into(),
        content_type: None,
        key: key.into(),
        headers: Document::new(),
    });
    vec![
        ("encode", encode_step(row(&event), event.clone())),
        ("decode", decode_step(&row(&event))),
        ("render", render_step(row(&event))),
        ("in flight", in_flight_step()),
    ]
}

fn encode_step(mut row: Row, event: EventData) -> Step {
    Box::new(move || {
        row.event = RawEvent::encode(black_box(&event)).expect("the sample is valid BSON");
        drop(black_box(encode(&row)));
    })
}

fn decode_step(row: &Row) -> Step {
    let raw = encode(row).expect("the sample row is valid BSON");
    let options = Default::default();
    Box::new(move || drop(black_box(decode(black_box(&raw), &options))))
}

fn render_step(row: Row) -> Step {
    Box::new(move || {
        let event = &black_box(&row).event;
        drop(black_box(Encoding::Json.encode_payload(event)));
    })
}

/// Tracks one row from claim to recorded completion.
fn in_flight_step() -> Step {
    let in_flight = InFlight::new(10_000);
    let routes = RouteSet::single(0);
    let attempts = Attempts::first(routes);

    Box::new(move || {
        let id = RowRef::any(RowId::new());
        let read = in_flight.begin_read();
        in_flight
            .lock()
            .claim(&id, &attempts, Source::Pump(&read), true, |free| free);
        drop(read);
        in_flight.lock().mark_sent(&id, routes, RouteSet::default());
        in_flight.mark_written([(&id, routes, &attempts)].into_iter(), &HashSet::new());
    })
}

fn row(event: &EventData) -> Row {
    Row {
        id: RowId::new(),
        lane: 42,
        pending: 1_700_000_000_000,
        sequence: None,
        not_before: None,
        stamp: None,
        is_toa_managed: false,
        trail: Vec::new(),
        event: RawEvent::encode(event).expect("the sample is valid BSON"),
    }
}
