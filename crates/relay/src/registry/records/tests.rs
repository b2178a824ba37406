use std::{fs, path::Path};

use bson::{Bson, DateTime, Timestamp, Uuid, oid::ObjectId};
use test_support::with;
use toa_outbox_core::{
    model::{failure::Streak, pause::CanaryId, sink::IssueScope},
    store::feed::ordered::cursor_id,
};

use super::*;
use crate::registry::{
    ConsumerHistory, RegistrySnapshot,
    snapshot::tests::{at, declared, snapshot},
};

const START: Timestamp = Timestamp {
    time: u32::MAX,
    increment: 1,
};

/// Returns a document of each kind, with every field of its type.
fn complete_documents() -> Vec<Document> {
    vec![
        doc! {
            "_id": { "collection": null, "sink": "hook" },
            "kind": "http", "order": "key", "mandatory": false,
            "abandonAfter": 1_i64, "grace": 2_i64, "abandoned": true,
            "since": at(1), "activeAt": at(2),
            "routes": [{ "route": "hook/a", "at": at(3), "since": at(4) }],
            "removed": [{ "route": "hook/b", "at": at(5), "masks": [at(6)], "cleaned": true }],
        },
        doc! {
            "_id": { "outbox": "pots_outbox" },
            "name": "a.b", "renames": 1_i64, "formerName": null, "originalName": "c.b",
            "namespace": "a", "database": "a", "adopted": false, "retention": "60s",
            "version": 2_i64, "minVersion": 1_i64,
            "ids": ["x"], "declared": true, "embedded": false, "discoveredBy": [],
            "omitWindow": 0_i64, "replayingUntil": 3_i64,
        },
        doc! {
            "_id": SinkControls::id("hook"),
            "paused": {
                "circuit": "c", "reason": "r", "since": at(1), "retryAfter": null,
                "canary": {
                    "id": "i", "until": at(2), "outbox": "o", "row": "1", "label": "created",
                    "finishedAt": at(3), "error": "503",
                },
            },
            "retryAt": at(4), "heldUntil": at(5),
        },
        doc! {
            "_id": cursor_id("pots_outbox", "hook"),
            "epoch": 1_i64, "version": 2_i64, "phase": "backlog", "start": START,
            "maxId": ObjectId::new(), "row": Uuid::new(), "token": { "_data": "82" },
            "failure": {
                "row": 7, "stamp": null, "count": 1_i64, "error": "503", "fault": null,
                "since": at(1),
            },
            "orderLoss": { "at": at(2), "reason": "r", "recoveredAt": null },
            "toaRow": null, "deleted": { "rows": 0_i64, "at": at(3) }, "at": at(4),
        },
        doc! {
            "_id": HealthReport::id("hook", "i"),
            "health": {
                "reasons": [["sink", "503", null], [{ "maintenance": null }, "denied", "row"]],
                "since": at(1), "at": at(2),
            },
            "selector": "hook/[\"*\"]",
        },
        doc! {
            "_id": StreakRecord::id("hook"),
            "streak": { "hasDelivered": true, "failures": 1_i64, "since": at(1) },
        },
        doc! { "_id": { "consumers": "hook" }, "consumed": ["a"], "events": [], "forgotten": [] },
        doc! { "_id": Watermark::id("hook"), "start": START, "nonEmpty": ["pots_outbox"] },
        doc! { "_id": Approval::id("OPS-1", "hook", "c"), "at": at(1) },
    ]
}

/// Returns the registry documents that earlier releases stored in MongoDB and SQLite.
fn released_documents() -> Vec<Document> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/fixtures");
    let mut documents = Vec::new();
    for release in fs::read_dir(fixtures).unwrap() {
        let release = release.unwrap().path();

        let commands = fs::read_to_string(release.join("mongodb.jsonl")).unwrap();
        for command in commands
            .lines()
            .filter(|line| line.contains(r#"{"insert":"outbox_sinks""#))
        {
            let inserted = parse_json(command).get_array("documents").unwrap().clone();
            documents.extend(inserted.iter().filter_map(Bson::as_document).cloned());
        }

        let statements = fs::read_to_string(release.join("sqlite.sql")).unwrap();
        for row in statements
            .lines()
            .filter(|line| line.starts_with("('registry'"))
        {
            documents.push(parse_json(row.split('\'').nth(5).unwrap()));
        }
    }
    documents
}

fn parse_json(text: &str) -> Document {
    let value: serde_json::Value = serde_json::from_str(text).unwrap();
    let value = Bson::try_from(value).unwrap();
    value.as_document().unwrap().clone()
}

/// A document after it has been decoded as the type of its kind.
struct Reencoded {
    /// After an edit that changes nothing.
    edited: Document,
    /// Only what the type itself holds.
    fields: Document,
}

fn reencode(document: &Document) -> Reencoded {
    fn through<T: Clone + Serialize + DeserializeOwned>(document: &Document) -> Reencoded {
        let record = Lossless::<T>::decode(document.clone()).unwrap();
        Reencoded {
            edited: record.encode(),
            fields: with(doc! { "_id": &document["_id"] }, encode(&*record)),
        }
    }

    let id = document.get_document("_id").unwrap();
    match id.keys().next().unwrap().as_str() {
        "collection" => through::<StoredSink>(document),
        "outbox" => through::<OutboxRecord>(document),
        "sink" => through::<SinkControls>(document),
        "cursor" => through::<StoredCursor>(document),
        "health" => through::<HealthReport>(document),
        "streak" => through::<StreakRecord>(document),
        "consumers" => through::<ConsumerHistory>(document),
        "watermark" => through::<Watermark>(document),
        "approval" => through::<Approval>(document),
        kind => panic!("unknown kind {kind}"),
    }
}

/// Unlike `assert_eq!`, also compares the order of the fields, as MongoDB's swap does.
#[track_caller]
fn assert_identical(actual: &Document, expected: &Document) {
    assert_eq!(format!("{actual:?}"), format!("{expected:?}"));
}

#[test]
fn types_hold_every_field_with_its_bson_type() {
    for document in complete_documents() {
        assert_eq!(reencode(&document).fields, document);

        let as_in_sql = parse_json(&Bson::from(&document).into_canonical_extjson().to_string());
        assert_eq!(reencode(&as_in_sql).fields, document);
    }
}

#[test]
fn documents_of_earlier_releases_round_trip() {
    let documents = released_documents();
    assert!(documents.len() > 100, "{}", documents.len());

    for mut document in documents {
        RegistrySnapshot::default()
            .insert(document.clone())
            .unwrap();
        let reencoded = reencode(&document);
        assert_identical(&reencoded.edited, &document);

        for obsolete in ["creator", "awaited"] {
            document.remove(obsolete);
        }
        if document.contains_key("consumed") && !document.contains_key("events") {
            document.insert("events", Bson::Array(Vec::new()));
        }
        assert_eq!(reencoded.fields, document);
    }
}

#[test]
fn edit_keeps_the_fields_that_it_does_not_change() {
    let stored = |declared: bool| {
        doc! {
            "future": { "a": [1.5] }, "version": 1, "declared": declared, "namespace": null,
            "retention": "1d",
        }
    };
    let mut record = OutboxRecord::open(stored(false)).unwrap();
    assert_identical(&record.encode(), &stored(false));

    record.declared = true;
    record.manifest.version = 1;
    assert_identical(&record.encode(), &stored(true));
}

#[test]
fn edit_removes_a_field_that_it_clears() {
    let stored = with(declared(&["a"]), doc! { "grace": null, "abandoned": true });
    let mut sink = StoredSink::open(stored).unwrap();
    sink.legacy_grace = None;
    sink.abandoned = false;
    assert_identical(&sink.encode(), &declared(&["a"]));
}

#[test]
fn unknown_fields_survive_in_edited_subdocuments() {
    let tombstone = doc! { "future": 1, "route": "hook/a", "at": at(1) };
    let mut sink = StoredSink::open(with(declared(&[]), doc! { "removed": [&tombstone] })).unwrap();
    sink.removed[0].cleaned = true;
    let cleaned = with(tombstone, doc! { "cleaned": true });
    assert_identical(
        &sink.encode(),
        &with(declared(&[]), doc! { "removed": [cleaned] }),
    );

    let paused = |until: DateTime| {
        doc! { "paused": { "reason": 5, "future": 1, "canary": { "until": until, "future": 2 } } }
    };
    let mut controls = SinkControls::open(paused(at(1))).unwrap();
    let pause = controls.paused.get_mut().unwrap();
    pause.canary.as_mut().unwrap().until = Some(at(2));
    assert_identical(&controls.encode(), &paused(at(2)));
}

#[test]
fn new_document_has_the_fields_that_are_always_written() {
    let id = doc! { "_id": RegistrationId::new(None, "hook").encode() };
    let sink = Lossless::<StoredSink>::complete(id).unwrap();
    let expected =
        doc! { "_id": { "collection": null, "sink": "hook" }, "routes": [], "removed": [] };
    assert_identical(&sink.encode(), &expected);
}

#[test]
fn lenient_kinds_tolerate_any_value_in_any_field() {
    let values = [
        Bson::Null,
        1.into(),
        "x".into(),
        at(1).into(),
        doc! {}.into(),
        vec![1].into(),
    ];
    let strict = ["collection", "outbox", "consumers", "watermark"];

    for document in complete_documents() {
        let id = document.get_document("_id").unwrap();
        if strict.iter().any(|kind| id.contains_key(kind)) {
            continue;
        }
        for field in document.keys().filter(|field| *field != "_id") {
            for value in &values {
                let damaged = with(document.clone(), doc! { field: value });
                RegistrySnapshot::default().insert(damaged.clone()).unwrap();
                assert_identical(&reencode(&damaged).edited, &damaged);
            }
        }
    }
}

#[test]
fn unreadable_field_does_not_hide_the_others() {
    let paused = doc! {
        "circuit": "c", "reason": 5, "since": at(1), "retryAfter": 5,
        "canary": { "id": "i", "until": at(2), "label": 5 },
    };
    let reasons = bson::bson!([["future", "a", null], 5, ["sink", "503", null, "future"]]);
    let health = doc! { "reasons": reasons, "at": at(0) };
    let failure = doc! { "row": "a", "count": "x" };
    let snapshot = snapshot(&[
        doc! { "_id": SinkControls::id("hook"), "paused": paused, "retryAt": "x" },
        doc! { "_id": HealthReport::id("hook", "i"), "health": health },
        doc! { "_id": cursor_id("o", "hook"), "failure": failure, "deleted": 5 },
        doc! { "_id": StreakRecord::id("hook"), "streak": { "hasDelivered": true } },
    ]);

    let pause = &snapshot.paused["hook"];
    assert_eq!((&*pause.reason, pause.retry_after_seconds), ("", None));
    assert_eq!(snapshot.canary_requests["hook"], CanaryId("i".into()));
    assert_eq!(snapshot.streak("hook"), Streak::default());

    let issues: Vec<_> = snapshot
        .issues
        .iter()
        .map(|issue| (&issue.scope, &*issue.reason))
        .collect();
    let sink = &IssueScope::Sink;
    assert_eq!(issues, [(sink, "503"), (sink, "blocked by row a: ")]);
}

#[test]
fn null_does_not_pass_for_a_missing_field_of_a_registration() {
    for field in ["kind", "order", "since", "activeAt", "routes", "removed"] {
        let damaged = with(declared(&["a"]), doc! { field: null });
        assert!(
            RegistrySnapshot::default().insert(damaged).is_err(),
            "{field}"
        );
    }
}

#[test]
fn record_of_a_newer_format_keeps_its_fields_in_an_edit() {
    let stored = |sinks: &[&str]| {
        doc! { "minVersion": 1000.0, "retention": { "rows": 5 }, "discoveredBy": sinks }
    };
    let mut record = OutboxRecord::open(stored(&["a"])).unwrap();
    assert!(record.manifest.is_too_new());

    record.add_discoverers(&["b"]);
    assert_identical(&record.encode(), &stored(&["a", "b"]));
}

#[test]
fn edit_replaces_an_unreadable_consumer_history() {
    let stored = doc! { "consumed": ["a"], "overflow": "x", "future": 1 };
    let history = ConsumerHistory::open(stored).unwrap();
    let expected = doc! { "consumed": [], "future": 1, "events": [], "forgotten": [] };
    assert_identical(&history.encode(), &expected);
}
