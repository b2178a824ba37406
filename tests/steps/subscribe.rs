//! Who listens within the process.

use std::sync::Arc;

use bson::Document;
use cucumber::{then, when};
use toa_outbox::{Heard, Message};

use super::{
    json,
    world::{PATIENCE, Tea},
};

impl Tea {
    /// What the subscription of that number hears next.
    async fn hear(&mut self, number: usize) -> Option<Heard> {
        let next = self.subscriptions[number].next();
        let heard = tokio::time::timeout(PATIENCE, next).await;
        heard.expect("something is heard")
    }

    async fn hear_message(&mut self, number: usize) -> Arc<Message> {
        match self.hear(number).await {
            Some(Heard::Message(message)) => message,
            other => panic!("{other:?}"),
        }
    }
}

#[when(regex = r#"^a subscription to "(\S+)" begins( in vain)?$"#)]
async fn begins(w: &mut Tea, pattern: String, vain: String) {
    let service = w.service().await;
    let result = service.subscribe(&w.local(&pattern)).await;
    let begun = w.done(result, &vain);
    w.subscriptions.extend(begun);
}

#[when("the last subscription ends")]
fn ends(w: &mut Tea) {
    w.subscriptions.pop();
}

#[when("the database is dropped")]
async fn dropped(w: &mut Tea) {
    w.database.drop().await.unwrap();
}

#[then(regex = r#"^it hears "(\w+)" of the pot "(\w+)"$"#)]
async fn hears(w: &mut Tea, label: String, pot: String) {
    let message = w.hear_message(0).await;
    assert_eq!(message.label(), label);
    let state: Document = message.payload().unwrap();
    assert_eq!(state.get_str("_id").unwrap(), pot);
    let body = std::str::from_utf8(message.body()).unwrap();
    assert_eq!(json::value(body)["_id"], pot.as_str());
}

#[then("it hears a message of another writer")]
async fn hears_stranger(w: &mut Tea) {
    let message = w.hear_message(0).await;
    assert_eq!(message.entity().as_str(), Some("pot-0"));
}

#[then(regex = r"^the other subscription hears of (\d+) messages$")]
async fn other_hears(w: &mut Tea, count: u64) {
    let mut heard = 0;
    while heard < count {
        heard += match w.hear(1).await {
            Some(Heard::Message(_)) => 1,
            Some(Heard::Missed(missed)) => missed,
            other => panic!("{other:?}"),
        };
    }
}

#[then(regex = r"^it reports (\d+) missed messages, then receives (\d+)$")]
async fn lags_then_receives(w: &mut Tea, missed: u64, count: usize) {
    let event = w.hear(0).await;
    assert!(
        matches!(event, Some(Heard::Missed(count)) if count == missed),
        "{event:?}"
    );
    for _ in 0..count {
        w.hear_message(0).await;
    }
}

#[then("it hears of a gap")]
async fn hears_of_gap(w: &mut Tea) {
    let heard = w.hear(0).await;
    assert!(matches!(heard, Some(Heard::Gap)), "{heard:?}");
}

#[then("it hears that it is over")]
async fn is_over(w: &mut Tea) {
    let heard = w.hear(0).await;
    assert!(heard.is_none(), "{heard:?}");
}
