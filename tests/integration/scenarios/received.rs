//! Steps that assert on the messages the consumer receives.

use std::{collections::HashSet, time::Duration};

use cucumber::then;
use serde_json::Value;
use test_support::{Delivery, eventually, now_millis};

use super::{
    consumer::pot_id,
    json,
    world::{TIMEOUT, TestWorld},
};

fn is_message(delivery: &Delivery, label: &str, id: &str) -> bool {
    delivery.kind == label && pot_id(delivery).is_some_and(|pot| pot == id)
}

#[then(regex = r#"^"(\w+)" arrives for the pot "(\w+)"$"#)]
async fn arrives(w: &mut TestWorld, label: String, pot_id: String) {
    wait_for_message(w, label, pot_id, TIMEOUT).await;
}

async fn wait_for_message(w: &mut TestWorld, label: String, pot_id: String, timeout: Duration) {
    w.delivery = Some(
        w.consumer()
            .wait_for(timeout, |delivery| is_message(delivery, &label, &pot_id))
            .await,
    );
    w.pot = pot_id;
}

/// Passes only if the broker has already accepted the message.
#[then(regex = r#"^"(\w+)" has arrived for the pot "(\w+)"$"#)]
async fn has_arrived(w: &mut TestWorld, label: String, pot_id: String) {
    w.consumer().flush().await;
    wait_for_message(w, label, pot_id, Duration::ZERO).await;
}

#[then(regex = r#"^"(\w+)" arrives for the pot "(\w+)", not before it was due$"#)]
async fn arrives_when_due(w: &mut TestWorld, label: String, pot_id: String) {
    arrives(w, label, pot_id.clone()).await;
    let age = w
        .delivery
        .as_ref()
        .expect("a message")
        .received_at
        .elapsed();
    let arrived_at = now_millis() - age.as_millis() as i64;
    let due_at = w.seeds[&pot_id].get_i64("pending").unwrap();
    assert!(arrived_at >= due_at, "{} ms early", due_at - arrived_at);
}

#[then(regex = r#"^"(\w+)" arrives as (\{.*\})(?:, with the content type (\S+))?$"#)]
async fn arrives_as(w: &mut TestWorld, label: String, expected: String, content_type: String) {
    let expected = json::value(&expected);
    let matches = |delivery: &Delivery| {
        let kind = delivery.properties.content_type().as_ref();
        delivery.kind == label
            && json::body(delivery).as_ref() == Ok(&expected)
            && (content_type.is_empty() || kind.is_some_and(|kind| kind.as_str() == content_type))
    };
    w.delivery = Some(w.consumer().wait_for(TIMEOUT, matches).await);
}

/// Compares fields one at a time, so that a failure names the field.
#[then(regex = r#"^"(\w+)" arrives for the pot "(\w+)" with the expected JSON values$"#)]
async fn arrives_with_fields(w: &mut TestWorld, label: String, pot_id: String) {
    arrives(w, label, pot_id).await;
    let body = json::body(w.delivery.as_ref().expect("a message")).unwrap();
    for (field, expected) in &w.fields {
        assert_eq!(&body[field], expected, "{field}");
    }
}

#[then(regex = r#"^"(\w+)" arrives (\d+) times in total$"#)]
async fn arrives_times(w: &mut TestWorld, label: String, count: usize) {
    let consumer = w.consumer();
    let count_label = |label: &str, unread: Vec<Delivery>| {
        unread
            .into_iter()
            .filter(|delivery| delivery.kind == label)
            .count()
    };
    eventually(TIMEOUT, "the expected number of messages", async || {
        count_label(&label, consumer.unread()) >= count
    })
    .await;
    w.wait_published().await;
    w.pump().await;
    w.consumer().flush().await;
    assert_eq!(count_label(&label, w.consumer().unread()), count);
}

#[then(
    regex = r#"^"(\w+)" (arrives|has arrived) (exactly|at least) once for each of the (\d+) pots$"#
)]
async fn arrives_for_each(
    w: &mut TestWorld,
    label: String,
    tense: String,
    mode: String,
    count: usize,
) {
    let expected: HashSet<String> = w.pots.iter().cloned().collect();
    assert_eq!(expected.len(), count);
    if tense == "arrives" {
        let consumer = w.consumer();
        eventually(TIMEOUT, "a message arrives for every pot", async || {
            pot_ids(consumer.unread(), &label).len() == count
        })
        .await;
        w.wait_published().await;
        w.pump().await;
    }
    w.consumer().flush().await;
    let unread = w.consumer().unread();
    assert_eq!(pot_ids(unread.clone(), &label), expected);
    if mode == "exactly" {
        assert_eq!(
            unread.len(),
            count,
            "duplicate messages: {:#?}",
            w.consumer().describe()
        );
    }
    w.consumer().mark_read(&unread);
}

fn pot_ids(unread: Vec<Delivery>, label: &str) -> HashSet<String> {
    unread
        .iter()
        .filter(|delivery| delivery.kind == label)
        .filter_map(pot_id)
        .collect()
}

#[then(
    regex = r#"^"(\w+)" arrives for each version of the pot "(\w+)" from (\d+) to (\d+), each based on the previous version$"#
)]
async fn arrives_for_versions(
    w: &mut TestWorld,
    label: String,
    pot_id: String,
    first: i64,
    last: i64,
) {
    for version in first..=last {
        let matches = |delivery: &Delivery| {
            let body = json::body(delivery).unwrap_or_default();
            let (origin, state) = (&body["origin"], &body["state"]);
            let incremented = |state: &Value| {
                state["temperature"]
                    .as_i64()
                    .map(|temperature| temperature + 1)
            };
            delivery.kind == label
                && state["_id"] == pot_id.as_str()
                && state["_version"] == version
                && origin["_version"] == version - 1
                && incremented(origin) == state["temperature"].as_i64()
        };
        w.consumer().wait_for(TIMEOUT, matches).await;
    }
}

/// Polls once more first, so that any extra message has a chance to be sent.
#[then("nothing else arrives")]
async fn nothing_else_arrives(w: &mut TestWorld) {
    w.pump().await;
    nothing_arrived(w).await;
}

#[then("nothing has arrived")]
async fn nothing_arrived(w: &mut TestWorld) {
    w.consumer().flush().await;
    assert!(
        w.consumer().unread().is_empty(),
        "{:#?}",
        w.consumer().describe()
    );
}

#[then(regex = r"^its body is exactly (.+)$")]
fn assert_body(w: &mut TestWorld, expected: String) {
    let delivery = w.delivery.as_ref().expect("a message");
    assert_eq!(String::from_utf8_lossy(&delivery.body), expected);
}
