//! Who listens within the process.

use std::sync::Arc;

use bson::Document;
use cucumber::{then, when};
use toa_outbox::{Message, SubscriptionEvent};

use super::{
    json,
    world::{TIMEOUT, TestWorld},
};

impl TestWorld {
    /// What the subscription of that number hears next.
    async fn next_event(&mut self, index: usize) -> Option<SubscriptionEvent> {
        let next = self.subscriptions[index].next();
        let result = tokio::time::timeout(TIMEOUT, next).await;
        result.expect("something is heard")
    }

    async fn next_message(&mut self, index: usize) -> Arc<Message> {
        match self.next_event(index).await {
            Some(SubscriptionEvent::Message(message)) => message,
            other => panic!("{other:?}"),
        }
    }
}

#[when(regex = r#"^a subscription to "(\S+)" begins( in vain)?$"#)]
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
    w.database.drop().await.unwrap();
}

#[then(regex = r#"^it hears "(\w+)" of the pot "(\w+)"$"#)]
async fn receives(w: &mut TestWorld, label: String, pot: String) {
    let message = w.next_message(0).await;
    assert_eq!(message.label(), label);
    let state: Document = message.payload().unwrap();
    assert_eq!(state.get_str("_id").unwrap(), pot);
    let body = std::str::from_utf8(message.body()).unwrap();
    assert_eq!(json::value(body)["_id"], pot.as_str());
}

#[then("it hears a message of another writer")]
async fn receives_foreign_message(w: &mut TestWorld) {
    let message = w.next_message(0).await;
    assert_eq!(message.entity_id().as_str(), Some("pot-0"));
}

#[then(regex = r"^the other subscription hears of (\d+) messages$")]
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

#[then(regex = r"^it reports (\d+) missed messages, then receives (\d+)$")]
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

#[then("it hears of a gap")]
async fn receives_gap(w: &mut TestWorld) {
    let event = w.next_event(0).await;
    assert!(matches!(event, Some(SubscriptionEvent::Gap)), "{event:?}");
}

#[then("it hears that it is over")]
async fn stream_ends(w: &mut TestWorld) {
    let event = w.next_event(0).await;
    assert!(event.is_none(), "{event:?}");
}
