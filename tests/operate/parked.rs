//! Messages that a consumer could not handle.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use lapin::{Connection, ConnectionProperties, options::QueueDeclareOptions, types::FieldTable};
use toa_outbox::{Component, Event, Inbox, Outbox, Queue, Settings, Slot};

use crate::{
    stage::Stage,
    support::{Checker, eventually},
};

const PATIENCE: Duration = Duration::from_secs(30);

/// One order cannot be billed until the price list is mended. It is tried again in the queue of the billing alone, parked there, and returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_fails_for_good_is_parked_and_returned_to_its_own_queue() {
    let stage = Stage::new().await;
    let settings = Settings {
        amqp: vec![stage.amqp.clone()],
        slot: Some(Slot::WHOLE),
        ..Settings::default()
    };
    let others = Checker::bind(&stage.amqp, &stage.exchange("placed")).await;
    let inbox = Inbox::open(&stage.database).await.unwrap();
    let name = format!("{}-billing", stage.namespace);
    let queue = Queue::new(&name)
        .exchange(stage.exchange("placed"))
        .attempts(3)
        .retry_after(Duration::from_millis(200));
    let is_mended = Arc::new(AtomicBool::new(false));
    let (mended, bills) = (
        is_mended.clone(),
        stage.database.collection::<Document>("bills"),
    );
    let (billed, reads) = (bills.clone(), settings.clone());
    let billing = queue.consume(reads, inbox, move |session, order| {
        let (billed, mended) = (billed.clone(), mended.clone());
        Box::pin(async move {
            let number: i32 = order.json()?;
            let bill = doc! { "order": number };
            billed.insert_one(bill).session(session).await?;
            match number == 2 && !mended.load(Relaxed) {
                true => Err("there is no price".into()),
                false => Ok(()),
            }
        })
    });
    let billing = tokio::spawn(billing);
    // It is bound by then.
    eventually(PATIENCE, "the queue is read", async || {
        let connection = Connection::connect(&stage.amqp, ConnectionProperties::default());
        let connection = connection.await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let passive = QueueDeclareOptions::default().passive();
        let queue = channel.queue_declare(name.as_str().into(), passive, FieldTable::default());
        queue.await.is_ok_and(|queue| queue.consumer_count() > 0)
    })
    .await;

    let pots = Component::new(&stage.namespace, "pots");
    let pots = Outbox::open(&stage.database, pots, settings).await.unwrap();
    let orders = pots.transaction(async |tx| {
        for number in 1..=3 {
            tx.emit(Event::named("placed", number)).await?;
        }
        Ok::<_, toa_outbox::Error>(())
    });
    orders.await.unwrap();
    let list = ["parked", "list", &name, "--json"];
    let listed = eventually(PATIENCE, "one is parked", async || {
        let ran = stage.run(&list).await;
        (ran.code == Some(0) && ran.json().len() == 1).then_some(ran)
    })
    .await;
    let parked = listed.ends_with(0).json().remove(0);
    assert_eq!(
        (&parked["body"], &parked["attempts"]),
        (&2.into(), &3.into()),
        "{parked}"
    );
    assert!(
        parked["error"].as_str().unwrap().contains("no price"),
        "{parked}"
    );
    assert_eq!(bills.count_documents(doc! {}).await.unwrap(), 2);

    is_mended.store(true, Relaxed);
    let returned = stage.run(&["parked", "return", &name]).await.ends_with(0);
    returned.line("1 messages returned");
    eventually(PATIENCE, "it is billed", async || {
        bills.count_documents(doc! { "order": 2 }).await.unwrap() == 1
    })
    .await;
    assert!(stage.run(&list).await.ends_with(0).json().is_empty());
    others.wait_for(3, PATIENCE).await;
    assert_eq!(others.count(), 3, "the others have each once");
    let stranger = stage.run(&["parked", "list", "nobody"]).await.ends_with(1);
    assert!(stranger.err.contains("nobody.parked"), "{stranger:?}");
    billing.abort();
    pots.shutdown().await;
}
