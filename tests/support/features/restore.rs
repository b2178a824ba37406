//! Helpers for the tests in `restore`.

use std::collections::BTreeSet;

use bson::{Document, doc};
use serde_json::Value;

use crate::{Fixture, Store};

/// Returns a fixture with the sink `all`, and without any collection or table.
pub async fn empty_fixture() -> Fixture {
    Fixture::empty().await.with_sink("all", "")
}

/// Like [`empty_fixture`], with its outbox.
pub async fn new_fixture() -> Fixture {
    initialized("").await
}

/// Like [`new_fixture`], with `options` for `init`.
pub async fn initialized(options: &str) -> Fixture {
    let fixture = empty_fixture().await;
    let init = format!("init {} {options}", fixture.outbox);
    fixture.run(&init).await;
    fixture
}

/// Declares `component` without naming its outbox.
pub fn declare(fixture: &mut Fixture, component: &str) {
    let (namespace, name) = component.split_once('.').unwrap();
    fixture.config += &format!("[[component]]\nnamespace = '{namespace}'\nname = '{name}'\n");
}

/// On a SQL store, runs the statements that `init ARGS --print` prints.
pub async fn apply_ddl(fixture: &Fixture, args: &str) {
    if let Store::Sql(database) = &fixture.store {
        let output = fixture.run(&format!("init {args} --print")).await;
        database.execute(&output.stdout).await;
    }
}

pub async fn manifest(fixture: &Fixture) -> Option<Document> {
    let id = doc! { "outbox": &fixture.outbox };
    fixture.store.record(&id).await
}

/// Waits until `sink` has delivered all of `ids`, and returns the full names of those events.
pub async fn wait_names(fixture: &Fixture, sink: &str, ids: &[String]) -> Vec<String> {
    fixture.wait_received(sink, ids).await;
    let mut messages = fixture.messages(sink);
    messages.retain(|message| ids.iter().any(|id| message["row"] == **id));
    let name = |it: &Value| {
        ["component", "label"]
            .map(|key| it[key].as_str().unwrap())
            .join(".")
    };
    Vec::from_iter(BTreeSet::from_iter(messages.iter().map(name)))
}
