//! Per-row operations exposed for the microbenchmarks. Not part of the public API.

use std::{collections::HashSet, hint::black_box};

use bson::doc;

use crate::{
    model::{
        raw_event::RawEvent,
        row::{Change, Row, RowId, RowRef},
    },
    relay::in_flight::{Attempts, InFlight, Source},
    routing::{label::Encoding, routes::RouteSet},
    store::mongo::codec::{decode, encode},
};

/// Runs one benchmark iteration per call.
pub type Step = Box<dyn FnMut()>;

/// Returns each benchmark with its name.
pub fn steps() -> Vec<(&'static str, Step)> {
    vec![
        ("encode", encode_step()),
        ("decode", decode_step()),
        ("render", render_step()),
        ("in flight", in_flight_step()),
    ]
}

fn encode_step() -> Step {
    let (mut row, event) = (row(), change().into());
    Box::new(move || {
        row.event = RawEvent::encode(black_box(&event)).expect("the sample is valid BSON");
        drop(black_box(encode(&row)));
    })
}

fn decode_step() -> Step {
    let raw = encode(&row()).expect("the sample row is valid BSON");
    Box::new(move || drop(black_box(decode(black_box(&raw), false))))
}

fn render_step() -> Step {
    let row = row();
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
        in_flight.claim(&id, &attempts, Source::Pump(&read), true, |free| free);
        drop(read);
        in_flight.mark_sent(&id, routes, RouteSet::default());
        in_flight.mark_written([(&id, routes, &attempts)].into_iter(), &HashSet::new());
    })
}

fn row() -> Row {
    Row {
        id: RowId::new(),
        lane: 42,
        pending: 1_700_000_000_000,
        sequence: None,
        not_before: None,
        stamp: None,
        event: RawEvent::encode(&change().into()).expect("the sample is valid BSON"),
    }
}

/// Returns a change of about 1 KB with a mix of field types.
fn change() -> Change {
    let state = |volume: i64| {
        doc! {
            "_id": bson::oid::ObjectId::from_bytes([7; 12]),
            "_version": 3,
            "material": "porcelain",
            "volume": volume,
            "boiled": true,
            "temperature": 97.5,
            "made": bson::DateTime::from_millis(1_700_000_000_000),
            "owner": { "name": "Ada", "tags": ["kitchen", "guests"] },
            "story": "x".repeat(300),
        }
    };
    Change {
        input: doc! { "pour": 250, "by": "Ada" }.into(),
        ..Change::changed(state(500), state(750))
    }
}
