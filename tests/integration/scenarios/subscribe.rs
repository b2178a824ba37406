//! Steps for in-process subscriptions.

use std::sync::Arc;

use bson::Document;
use cucumber::{then, when};
use toa_outbox::{Message, SubscriptionEvent};

use super::{
    json,
    world::{TIMEOUT, TestWorld},
};

impl TestWorld {
    /// Waits for the next event of the subscription at `index`.
    async fn next_event(&mut self, index: usize) -> Option<SubscriptionEvent> {
        let next = self.subscriptions[index].next();
        let result = tokio::time::timeout(TIMEOUT, next).await;
        result.expect("timed out waiting for a subscription event")
    }

    async fn next_message(&mut self, index: usize) -> Arc<Message> {
        match self.next_event(index).await {
            Some(SubscriptionEvent::Message(message)) => message,
            other => panic!("{other:?}"),
        }
    }
}

#[when(regex = r#"^a subscription to "(\S+)" starts(, expecting an error)?$"#)]
async fn subscribe(w: &mut TestWorld, pattern: String, fails: String) {
    let service = w.service().await;
    let result = service.subscribe(&w.qualify(&pattern)).await;
    let subscription = w.check_result(result, &fails);
    w.subscriptions.extend(subscription);
}

#[when("the last subscription ends")]
fn unsubscribe(w: &mut TestWorld) {
    w.subscriptions.pop();
}

#[when("the database is dropped")]
async fn drop_database(w: &mut TestWorld) {
    w.fixture.mongo().drop().await.unwrap();
}

#[then(regex = r#"^the subscription receives "(\w+)" for the pot "(\w+)"$"#)]
async fn receives(w: &mut TestWorld, label: String, pot: String) {
    let message = w.next_message(0).await;
    assert_eq!(message.label(), label);
    let state: Document = message.payload().unwrap();
    assert_eq!(state.get_str("_id").unwrap(), pot);
    let body = std::str::from_utf8(message.body()).unwrap();
    assert_eq!(json::value(body)["_id"], pot.as_str());
}

#[then("the subscription receives the other writer's message")]
async fn receives_foreign_message(w: &mut TestWorld) {
    let message = w.next_message(0).await;
    assert_eq!(message.entity_id().as_str(), Some("pot-0"));
}

#[then(regex = r"^the second subscription accounts for (\d+) messages$")]
async fn other_receives(w: &mut TestWorld, count: u64) {
    let mut total = 0;
    while total < count {
        total += match w.next_event(1).await {
            Some(SubscriptionEvent::Message(_)) => 1,
            Some(SubscriptionEvent::Lagged(missed)) => missed,
            other => panic!("{other:?}"),
        };
    }
}

#[then(regex = r"^the first subscription reports (\d+) missed messages, then receives (\d+)$")]
async fn lags_then_receives(w: &mut TestWorld, missed: u64, count: usize) {
    let event = w.next_event(0).await;
    assert!(
        matches!(event, Some(SubscriptionEvent::Lagged(count)) if count == missed),
        "{event:?}"
    );
    for _ in 0..count {
        w.next_message(0).await;
    }
}

#[then("the subscription reports a gap")]
async fn receives_gap(w: &mut TestWorld) {
    let event = w.next_event(0).await;
    assert!(matches!(event, Some(SubscriptionEvent::Gap)), "{event:?}");
}

#[then("the subscription is closed")]
async fn stream_ends(w: &mut TestWorld) {
    let event = w.next_event(0).await;
    assert!(event.is_none(), "{event:?}");
}
