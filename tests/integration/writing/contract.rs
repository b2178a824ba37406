//! Runs the cross-language contract cases in `packages/contract/` against the Rust client.

use std::borrow::Cow;

use bson::{Bson, Document, doc};
use serde_json::Value;
use test_support::{Fixture, store_test};
use toa_outbox::{Error, Event, Inbox, InboxMessage};

use super::open;
use crate::common::Library;

fn cases(section: &str) -> Vec<Value> {
    let contract = include_str!("../../../packages/contract/cases.json");
    let contract: Value = serde_json::from_str(contract).unwrap();
    contract[section].as_array().unwrap().clone()
}

fn to_bson(value: &Value) -> Bson {
    Bson::try_from(value.clone()).unwrap()
}

/// Builds a case's event. Returns `None` for invalid input that the Rust API cannot express.
fn parse_event(input: &Value) -> Option<Event> {
    let fields = input.as_object().unwrap();
    let has = |field: &str| fields.contains_key(field);
    if has("id") {
        // A `RowId` cannot be a document or a pattern.
        return None;
    }
    let event = match (has("name"), has("before"), has("after")) {
        (true, false, false) if has("contentType") => {
            let Bson::Binary(data) = to_bson(&input["payload"]) else {
                return None;
            };
            let (name, content_type) = (input["name"].as_str()?, input["contentType"].as_str()?);
            Event::binary(name, content_type, data.bytes).key(to_bson(&input["key"]))
        }
        (true, false, false) => {
            let event = Event::named(input["name"].as_str()?, to_bson(&input["payload"]));
            event.key(to_bson(&input["key"]))
        }
        (false, true, true) if has("payload") || has("key") => return None,
        (false, true, true) if input["before"].is_null() => {
            Event::created(to_bson(&input["after"]))
        }
        (false, true, true) => Event::changed(to_bson(&input["before"]), to_bson(&input["after"])),
        _ => return None,
    };
    let headers = match fields.get("headers").map(to_bson) {
        None => Document::new(),
        Some(Bson::Document(headers)) => headers,
        Some(_) => return None,
    };
    let add_header = |event: Event, (name, value)| event.header(name, value);
    Some(headers.into_iter().fold(event, add_header))
}

#[store_test(mongodb, core)]
async fn emitted_rows_match_contract() {
    let fixture = Library::new().await;
    let outbox = open(&fixture).await.mongo().clone();
    let mut written = 0;
    for case in [cases("emit"), cases("binary")].concat() {
        let Some(event) = parse_event(&case["input"]) else {
            continue;
        };
        fixture.collection().delete_many(doc! {}).await.unwrap();
        let result = outbox.transaction(async |tx| tx.emit(event.clone()).await);
        let result = result.await;
        let row = fixture.collection().find_one(doc! {}).await.unwrap();
        if let Some(keyword) = case["error"].as_str() {
            let error = result.unwrap_err().to_string();
            let field = match keyword {
                "after" => "state",
                "before" => "origin",
                keyword => keyword,
            };
            assert!(error.contains(field), "{case}: {error}");
            assert_eq!(row, None, "{case}");
            continue;
        }
        result.unwrap();
        let row = row.unwrap();
        let expected = to_bson(&case["event"]);
        let mut event = row.get_document("event").unwrap().clone();
        // Only the Rust client writes these fields, which custom labels can read.
        event.remove("trailers");
        event.remove("input");
        assert_eq!(Bson::from(event), expected, "{case}");
        let headers = row.get("headers").cloned().unwrap_or(Bson::Null);
        assert_eq!(headers, to_bson(&case["headers"]), "{case}");
        written += 1;
    }
    assert!(written > 5, "{written}");
    outbox.shutdown().await;
}

struct CaseMessage<'a>(&'a Value);

impl CaseMessage<'_> {
    fn field(&self, names: [&str; 2]) -> Option<Cow<'_, str>> {
        names
            .iter()
            .find_map(|name| self.0[name].as_str().map(Cow::from))
    }
}

impl InboxMessage for CaseMessage<'_> {
    fn component(&self) -> Option<Cow<'_, str>> {
        self.field(["component", "source"])
    }

    fn row_id(&self) -> Option<Cow<'_, str>> {
        self.field(["row", "toarow"])
    }

    fn label(&self) -> Option<Cow<'_, str>> {
        self.field(["label", "toalabel"])
    }
}

#[store_test(mongodb, core)]
async fn inbox_records_match_contract() {
    let fixture = Fixture::empty().await;
    let inbox = Inbox::open(fixture.mongo()).await.unwrap();
    for case in cases("once") {
        let message = &case["message"];
        // Only the Node and Python clients accept webhook and CloudEvents headers.
        if message.get("toa-row").is_some() || message.get("ce-toarow").is_some() {
            continue;
        }
        let consumer = case["consumer"].as_str().unwrap();
        let message = CaseMessage(message);
        let result = inbox.once(consumer, &message, async |_| Ok::<_, Error>(()));
        match (result.await, case["error"].as_str()) {
            (Err(error), Some(keyword)) => {
                assert!(error.to_string().contains(keyword), "{case}: {error}")
            }
            (Ok(result), None) if consumer != "formats" => {
                assert_eq!(
                    Some(result.is_some()),
                    case["processed"].as_bool(),
                    "{case}"
                );
            }
            (Ok(_), None) => {}
            (result, _) => panic!("{case}: {result:?}"),
        }
    }
    let contract = include_str!("../../../packages/contract/cases.json");
    let record = serde_json::from_str::<Value>(contract).unwrap()["record"].clone();
    let records = fixture
        .mongo()
        .collection::<Document>(record["collection"].as_str().unwrap());
    let filter = doc! { "_id": record["_id"].as_str().unwrap() };
    let stored = records.find_one(filter).await.unwrap().unwrap();
    assert!(stored.get_datetime("at").is_ok(), "{stored}");
    let indexes = records.list_index_names().await.unwrap();
    assert!(indexes.contains(&"at_1".to_owned()), "{indexes:?}");
}
