//! Steps that write from several tasks concurrently.

use bson::{Bson, Document, doc};
use cucumber::{then, when};
use futures::future::join_all;
use test_support::eventually;
use toa_outbox::Outbox;

use super::{
    change::pot_state,
    instance::{Instance, Operation},
    world::{BrokerState, TIMEOUT, TestWorld},
};

#[when(regex = r"^(\d+) pots are created by (\d+) tasks?$")]
async fn create_many(w: &mut TestWorld, count: usize, tasks: usize) {
    let service = w.service().await;
    create_concurrently(w, count, &vec![service; tasks]).await;
}

#[when(regex = r"^(\d+) new pots are in flight to a broker that does not respond$")]
async fn create_in_flight(w: &mut TestWorld, count: usize) {
    w.broker = BrokerState::Down;
    if w.fixture.store.is_mongo() {
        w.proxy().blackhole();
        return create_many(w, count, 1).await;
    }
    // Without a commit hook, only the arrival of a message shows that the relay has read its row.
    w.proxy().hold_responses();
    // One transaction makes it read all the rows together.
    w.pots = pot_ids(count);
    let states = w.pots.iter().map(|pot| pot_state(pot, doc! {}));
    let operations = states.map(Operation::Create).collect();
    w.service().await.transaction(operations).await.unwrap();
    let consumer = w.consumer();
    eventually(TIMEOUT, "a message is sent", async || {
        !consumer.unread().is_empty()
    })
    .await;
    // Later steps must see the messages sent again, because the broker never confirmed these.
    consumer.mark_read(&consumer.unread());
}

#[when(regex = r"^each instance creates (\d+) pots$")]
async fn create_per_service(w: &mut TestWorld, count: usize) {
    let services = w.services.clone();
    create_concurrently(w, count * services.len(), &services).await;
}

#[then(regex = r"^(\d+) pots are created, one by each instance$")]
async fn create_one_per_service(w: &mut TestWorld, count: usize) {
    assert_eq!(w.services.len(), count);
    create_per_service(w, 1).await;
}

fn pot_ids(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("pot-{number}")).collect()
}

/// Creates `count` pots, split evenly across one task per entry of `services`.
async fn create_concurrently(w: &mut TestWorld, count: usize, services: &[Instance]) {
    let pots = pot_ids(count);
    let chunks = pots.chunks(count.div_ceil(services.len())).zip(services);
    let tasks = chunks.map(|(chunk, service)| {
        let (chunk, service) = (chunk.to_vec(), service.clone());
        tokio::spawn(async move {
            for pot in chunk {
                service
                    .create(pot_state(&pot, doc! {}), Bson::Null)
                    .await
                    .unwrap();
            }
        })
    });
    join_all(tasks)
        .await
        .into_iter()
        .for_each(|task| task.unwrap());
    w.pots = pots;
}

#[when(
    regex = r#"^(\d+) concurrent tasks each add 1 to the temperature of the pot "(\w+)" by (transit|assign)$"#
)]
async fn increment(w: &mut TestWorld, tasks: usize, pot: String, method: String) {
    let service = w.service().await.mongo().clone();
    let handles = (0..tasks).map(|_| {
        let (service, pot, transit) = (service.clone(), pot.clone(), method == "transit");
        tokio::spawn(async move {
            if transit {
                increment_by_transit(service, pot).await
            } else {
                increment_by_assign(service, pot).await
            }
        })
    });
    join_all(handles)
        .await
        .into_iter()
        .for_each(|task| task.unwrap());
}

async fn increment_by_transit(service: Outbox, pot: String) {
    let update = |state: &mut Document, _: &mut Document| {
        let temperature = state.get_i32("temperature").unwrap();
        state.insert("temperature", temperature + 1);
        Ok(())
    };
    service.transit(pot, Bson::Null, update).await.unwrap();
}

async fn increment_by_assign(service: Outbox, pot: String) {
    let update = doc! { "$inc": { "temperature": 1 } };
    service
        .assign(doc! { "_id": pot }, update, Bson::Null)
        .await
        .unwrap();
}
