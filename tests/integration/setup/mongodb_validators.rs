//! A collection's own validator is kept, and `check` says whether it obstructs the relay.

use bson::{Document, doc};
use test_support::{EVENT, Fixture, event, store_test, with};

use super::assert_finding;

const OWN: &str = "has its own validator";

const WRITER_FIELDS: [&str; 6] = ["_id", "lane", "published", "pending", "event", "tenant"];

async fn created_with(options: Document) -> Fixture {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let create = with(doc! { "create": &fixture.outbox }, options);
    fixture.mongo().run_command(create).await.unwrap();
    fixture
}

async fn options(fixture: &Fixture) -> Document {
    let list = doc! { "listCollections": 1, "filter": { "name": &fixture.outbox } };
    let mut cursor = fixture.mongo().run_cursor_command(list).await.unwrap();
    assert!(cursor.advance().await.unwrap());
    let entry = cursor.deserialize_current().unwrap();
    entry.get_document("options").unwrap().clone()
}

/// Allows only the writer's fields and `others`. Requires the same fields as our validator.
fn closed_schema(others: &[&str]) -> Document {
    let fields = WRITER_FIELDS.iter().chain(others);
    let properties = Document::from_iter(fields.map(|it| (it.to_string(), doc! {}.into())));
    doc! { "$jsonSchema": {
        "required": ["lane", "published", "pending", "event"],
        "properties": properties,
        "additionalProperties": false,
    } }
}

#[store_test(mongodb)]
async fn own_validator_is_kept() {
    let validator = doc! { "tenant": { "$type": "string" } };
    let fixture = created_with(doc! { "validator": validator, "validationLevel": "strict" }).await;
    let before = options(&fixture).await;
    let output = fixture.run(&["init", &fixture.outbox]).await;
    assert_finding(&output, "warning", OWN, "not known yet");
    let init = toa_outbox::init(fixture.mongo(), &fixture.outbox, None);
    init.await.unwrap();

    let row = with(event(EVENT, 1), doc! { "tenant": "tea" });
    fixture.insert(row).await;
    let output = fixture.run("check").await;
    assert!(!output.line(OWN).contains("not known"), "{output:?}");
    let _sidecar = fixture.start();
    fixture.wait_published().await;
    assert_eq!(options(&fixture).await, before);
}

#[store_test(mongodb)]
async fn disabled_validation_stays_disabled() {
    for (option, value) in [("validationAction", "warn"), ("validationLevel", "off")] {
        let fixture = created_with(doc! { "validator": closed_schema(&[]), option: value }).await;
        let before = options(&fixture).await;
        let fixture = fixture.init().await;
        assert_eq!(options(&fixture).await, before);
        let output = fixture.run("check").await;
        assert_finding(&output, "warning", "validation is off", "collMod");
    }
}

#[store_test(mongodb)]
async fn check_reports_a_validator_that_obstructs_the_relay() {
    let fixture = created_with(doc! { "validator": closed_schema(&[]) }).await;
    let fixture = fixture.init().await;
    let assert_rejects = async |states: &str| {
        let before = (fixture.rows().await, fixture.store.tables().await);
        let output = fixture.try_run("check").await.assert_code(1);
        let text = format!("rejects rows that are {states}, so");
        assert_finding(&output, "error", &text, "publishedAt");
        assert!(!output.text().contains("additionalProperties"));
        assert_eq!((fixture.rows().await, fixture.store.tables().await), before);
    };
    let allow = async |fields: &[&str]| {
        let command = doc! { "collMod": &fixture.outbox, "validator": closed_schema(fields) };
        fixture.mongo().run_command(command).await.unwrap();
    };
    assert_rejects("delivered, retrying, dead, skipped, replayed").await;

    fixture.write(1).await;
    let fields = [
        "publishedAt",
        "routed",
        "finishedElsewhereAt",
        "deliveries",
        "skipped",
        "reopened",
        "history",
        "firstPublishedAt",
        "dead",
    ];
    allow(&fields[..8]).await;
    assert_rejects("dead").await;

    allow(&fields).await;
    fixture.run("check").await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;
}
