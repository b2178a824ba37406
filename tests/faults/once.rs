//! Messages that come again, and have their effect once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use futures::future::join_all;
use toa_outbox::{Error, Event, Inbox, Outbox};

use crate::{
    rig::{PATIENCE, Rig},
    support::eventually,
    write::failing,
};

/// A handler bills each order and says so. It fails at first, after it has written; later, the row is published once more.
#[tokio::test]
async fn what_a_handler_writes_and_says_happens_once() {
    let rig = Rig::shared().await;
    let billed = rig.consume("billed").await;
    let tries = Arc::new(AtomicU32::new(0));
    let (bills, counted) = (rig.database.collection::<Document>("bills"), tries.clone());
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let open = builder.consume_once("billing", rig.exchange("placed"), {
        let bills = bills.clone();
        move |tx, message| {
            let (bills, tries) = (bills.clone(), counted.clone());
            Box::pin(async move {
                let bill = doc! { "order": message.entity() };
                bills.insert_one(&bill).session(tx.session()).await?;
                tx.emit(Event::named("billed", bill)).await?;
                match tries.fetch_add(1, Relaxed) {
                    0 => Err("the printer has no paper".into()),
                    _ => Ok(()),
                }
            })
        }
    });
    let pots = open.open().await.unwrap();
    let placed = pots.transaction(async |tx| tx.emit(Event::named("placed", 1).key(7)).await);
    placed.await.unwrap();
    billed.wait_for(1, PATIENCE).await;
    rig.settled().await;
    assert_eq!(tries.load(Relaxed), 2);
    // As an operator does who sends it again, or a replica that died before it could write down what it had done.
    let again = doc! { "$set": { "published": false }, "$unset": { "publishedAt": 1 } };
    let this = doc! { "event.name": "placed" };
    rig.rows().update_one(this, again).await.unwrap();
    pots.nudge();
    rig.settled().await;
    assert_eq!(bills.count_documents(doc! { "order": 7 }).await.unwrap(), 1);
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!((billed.distinct(), tries.load(Relaxed)), (1, 2));
    pots.shutdown().await;
}

/// At the first attempt, the handler hides that the bill is there already, for which MongoDB ends its transaction.
#[tokio::test]
async fn a_handler_whose_transaction_cannot_commit_has_failed() {
    let mut rig = Rig::shared().await;
    rig.settings.transaction_timeout = Duration::from_secs(1);
    let bills = rig.database.collection::<Document>("bills");
    bills.insert_one(doc! { "_id": 7 }).await.unwrap();
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let open = builder.consume_once("billing", rig.exchange("placed"), move |tx, message| {
        let bills = bills.clone();
        Box::pin(async move {
            if message.attempt() == 1 {
                let bill = bills.insert_one(doc! { "_id": 7 });
                bill.session(tx.session()).await.unwrap_err();
            }
            Ok(())
        })
    });
    let pots = open.open().await.unwrap();
    let placed = pots.transaction(async |tx| tx.emit(Event::named("placed", 1)).await);
    placed.await.unwrap();
    rig.settled().await;
    pots.shutdown().await;
}

#[tokio::test]
async fn of_copies_at_the_same_moment_one_has_an_effect() {
    let rig = Rig::shared().await;
    let inbox = Inbox::open(&rig.database).await.unwrap();
    let effects = rig.database.collection::<Document>("effects");
    for number in 0..100 {
        let row = number.to_string();
        let copies = (0..4).map(|_| {
            let (inbox, effects, row) = (&inbox, &effects, &row);
            async move {
                let work = async |session: &mut mongodb::ClientSession| {
                    let effect = doc! { "row": row };
                    effects.insert_one(effect).session(session).await?;
                    Ok::<_, Error>(())
                };
                let done = inbox
                    .once("billing", &("shop.orders", &**row, "placed"), work)
                    .await;
                usize::from(done.unwrap().is_some())
            }
        });
        assert_eq!(join_all(copies).await.into_iter().sum::<usize>(), 1);
    }
    assert_eq!(effects.count_documents(doc! {}).await.unwrap(), 100);
}

/// MongoDB is slow, and a web service drops the request, since its client has gone. MongoDB carries out the first operation all the same, in a
/// transaction that it would keep for a minute.
#[tokio::test]
async fn work_that_is_dropped_as_it_begins_keeps_nothing_locked() {
    let (_alone, set, rig) = failing().await;
    let message = ("shop.orders", "1", "placed");
    let inbox = Inbox::open(&rig.database).await.unwrap();
    // Of another replica, which has sessions of its own.
    let other = set.client().await.database(rig.database.name());
    let other = Inbox::open(&other).await.unwrap();
    set.fail_command(doc! {
        "mode": { "times": 1 },
        "data": {
            "failCommands": ["update"], "blockConnection": true, "blockTimeMS": 1000,
            "namespace": format!("{}.inbox", rig.database.name()),
        },
    })
    .await;
    let dropped = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
    let dropped = tokio::time::timeout(Duration::from_millis(500), dropped).await;
    dropped.unwrap_err();
    // Until MongoDB has carried out the update. It tells nobody.
    tokio::time::sleep(Duration::from_secs(2)).await;
    set.fail_off().await;
    let done = other.once("billing", &message, async |_| Ok::<_, Error>(5));
    assert_eq!(done.await.unwrap(), Some(5));
}

#[tokio::test]
async fn work_that_fails_leaves_no_note_and_a_strange_collection_is_no_inbox() {
    let rig = Rig::shared().await;
    let inbox = Inbox::open(&rig.database).await.unwrap();
    let message = ("shop.orders", "1", "placed");
    let failed = inbox.once("billing", &message, async |_| {
        Err::<(), _>(Error::refused("no"))
    });
    failed.await.unwrap_err();
    let done = inbox.once("billing", &message, async |_| Ok::<_, Error>(5));
    assert_eq!(done.await.unwrap(), Some(5));
    let mails = rig.database.collection::<Document>("mails");
    mails
        .insert_one(doc! { "at": bson::DateTime::now() })
        .await
        .unwrap();
    let error = Inbox::open_in(&rig.database, "mails").await.unwrap_err();
    assert!(error.to_string().contains("other documents"), "{error}");
    eventually(PATIENCE, "nothing is deleted", async || {
        mails.count_documents(doc! {}).await.unwrap() == 1
    })
    .await;
}

/// Services may choose their own event ids, so two components can use the same one.
#[tokio::test]
async fn inbox_distinguishes_components_with_the_same_row_id() {
    let rig = Rig::shared().await;
    let inbox = Inbox::open(&rig.database).await.unwrap();
    for (component, is_new) in [("tea.pots", true), ("tea.cups", true), ("tea.pots", false)] {
        let message = lapin::BasicProperties::default()
            .with_app_id(component.into())
            .with_message_id("order-7".into())
            .with_type("placed".into());
        let handled = inbox.once("billing", &message, async |_| Ok::<_, Error>(()));
        assert_eq!(handled.await.unwrap().is_some(), is_new, "{component}");
    }
}
