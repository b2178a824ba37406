//! The write path: nothing is published before the commit, and nothing is lost after it.

use std::{sync::Arc, time::Duration};

use bson::{Document, doc};
use futures::{FutureExt, future::join_all};
use mongodb::{
    Client, IndexModel,
    event::{EventHandler, command::CommandEvent},
    options::{ClientOptions, IndexOptions},
};
use test_support::{ReplicaSet, eventually, servers, state};
use toa_outbox::{Error, Event, Outbox, RowId};
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use crate::library::fixture::{Fixture, TIMEOUT};

/// Returns a fixture on the replica set reserved for fail points. The guard makes access exclusive.
pub async fn fail_point_fixture() -> (MutexGuard<'static, ()>, &'static ReplicaSet, Fixture) {
    static SET: OnceCell<ReplicaSet> = OnceCell::const_new();
    static LOCK: Mutex<()> = Mutex::const_new(());

    let guard = LOCK.lock().await;
    let set = SET.get_or_init(|| ReplicaSet::start(1)).await;
    let fixture = Fixture::new(&set.uri(), &servers().await.rabbit.uri()).await;
    (guard, set, fixture)
}

async fn insert_and_emit(outbox: &Outbox, id: i32) -> toa_outbox::Result<()> {
    outbox
        .transaction(async move |tx| {
            let entity = doc! { "_id": id, "_version": 1 };
            tx.entities()
                .insert_one(&entity)
                .session(tx.session())
                .await?;
            tx.emit(Event::created(entity)).await
        })
        .await
}

#[tokio::test]
async fn committed_row_is_delivered_and_marked() {
    let fixture = Fixture::shared().await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    let entity = outbox
        .create(doc! { "material": "glass" }, doc! { "by": "me" })
        .await
        .unwrap();
    created.wait_for(1, TIMEOUT).await;
    let delivery = &created.received()[0];
    let body: serde_json::Value = serde_json::from_slice(&delivery.body).unwrap();
    assert_eq!(body["material"], "glass");
    assert_eq!(body["_id"], entity.get_object_id("_id").unwrap().to_hex());
    fixture.drained().await;
    assert_eq!(outbox.shutdown().await, Default::default());
    assert_eq!(created.count(), 1);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn lost_commit_reply_retries_only_the_commit() {
    let (_guard, set, fixture) = fail_point_fixture().await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    set.fail_command(doc! {
        "mode": { "times": 1 },
        "data": { "failCommands": ["commitTransaction"], "writeConcernError": { "code": 91, "errmsg": "injected" } },
    })
    .await;
    let mut runs = 0;
    let result = outbox
        .transaction(async |tx| {
            runs += 1;
            let entity = doc! { "_id": 1, "_version": 1 };
            tx.entities()
                .insert_one(&entity)
                .session(tx.session())
                .await?;
            tx.emit(Event::created(entity)).await
        })
        .await;
    set.clear_fail_point().await;
    result.unwrap();
    assert_eq!(runs, 1, "only the commit should be retried");
    created.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    assert_eq!(outbox.entities().count_documents(doc! {}).await.unwrap(), 1);
    assert_eq!(fixture.count(doc! {}).await, 1);
    outbox.shutdown().await;
    assert_eq!(created.count(), 1);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn unacknowledged_commit_times_out() {
    let (_guard, set, mut fixture) = fail_point_fixture().await;
    fixture.settings.transaction_timeout = Duration::from_secs(2);
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["commitTransaction"], "writeConcernError": { "code": 91, "errmsg": "injected" } },
    })
    .await;
    let result = tokio::time::timeout(TIMEOUT, insert_and_emit(&outbox, 1)).await;
    set.clear_fail_point().await;
    assert!(
        matches!(result, Ok(Err(Error::OutcomeUnknown { .. }))),
        "{result:?}"
    );
    // The commit was applied despite the error, so the pump publishes the row once.
    created.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
    assert_eq!(created.count(), 1);
}

/// The primary is up, but the secondary has stopped replicating.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn commit_without_majority_times_out() {
    let set = ReplicaSet::start(2).await;
    let mut fixture = Fixture::new(&set.uri(), &servers().await.rabbit.uri()).await;
    fixture.settings.transaction_timeout = Duration::from_secs(2);
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    let secondary = set.member_uri(1 - set.primary_index().await);
    let secondary = Client::with_uri_str(secondary).await.unwrap();
    let secondary = secondary.database("admin");
    let set_stall = async |mode: &str| {
        let command = doc! { "configureFailPoint": "stopReplProducer", "mode": mode };
        secondary.run_command(command).await.unwrap();
    };
    set_stall("alwaysOn").await;
    let result = tokio::time::timeout(TIMEOUT, insert_and_emit(&outbox, 1)).await;
    set_stall("off").await;
    assert!(
        matches!(result, Ok(Err(Error::OutcomeUnknown { .. }))),
        "{result:?}"
    );
    created.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    assert_eq!(fixture.count(doc! {}).await, 1);
    outbox.shutdown().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn retried_transaction_keeps_row_id() {
    let (_guard, set, fixture) = fail_point_fixture().await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    set.fail_command(doc! {
        "mode": { "times": 1 },
        "data": { "failCommands": ["commitTransaction"], "errorCode": 112, "errorLabels": ["TransientTransactionError"] },
    })
    .await;
    let mut runs = 0;
    outbox
        .transaction(async |tx| {
            runs += 1;
            tx.emit(Event::created(doc! { "run": runs })).await
        })
        .await
        .unwrap();
    set.clear_fail_point().await;
    assert_eq!(runs, 2);
    created.wait_for(1, TIMEOUT).await;
    let body: serde_json::Value = serde_json::from_slice(&created.received()[0].body).unwrap();
    assert_eq!(
        body["run"], 2,
        "the event should come from the attempt that committed"
    );
    fixture.drained().await;
    assert_eq!(fixture.count(doc! {}).await, 1);
}

/// Covers a transaction body that aborts, panics or is cancelled.
#[tokio::test]
async fn uncommitted_transaction_publishes_nothing() {
    let fixture = Fixture::shared().await;
    let created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    let aborted = outbox
        .transaction(async |tx| {
            tx.emit(Event::created(doc! { "_id": "aborted" })).await?;
            Err::<(), _>(Error::abort("the kettle is cold"))
        })
        .await;
    assert!(matches!(aborted, Err(Error::Aborted(_))));

    let panicked = outbox.transaction(async |tx| {
        tx.emit(Event::created(doc! { "_id": "panicked" })).await?;
        if created.count() == 0 {
            panic!("injected panic");
        }
        Ok::<_, Error>(())
    });
    assert!(
        std::panic::AssertUnwindSafe(panicked)
            .catch_unwind()
            .await
            .is_err()
    );

    let (entered_tx, mut entered_rx) = tokio::sync::mpsc::channel::<()>(1);
    let task = tokio::spawn({
        let outbox = outbox.clone();
        async move {
            outbox
                .transaction(async move |tx| {
                    tx.emit(Event::created(doc! { "_id": "dropped" })).await?;
                    entered_tx.send(()).await.unwrap();
                    std::future::pending::<toa_outbox::Result<()>>().await
                })
                .await
        }
    });
    entered_rx.recv().await.unwrap();
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());

    // Any message from the uncommitted transactions would arrive before this one.
    insert_and_emit(&outbox, 1).await.unwrap();
    created.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    assert_eq!(fixture.count(doc! {}).await, 1);
    assert_eq!(outbox.shutdown().await, Default::default());
    assert_eq!(created.count(), 1);
}

#[tokio::test]
async fn writes_fail_outside_a_transaction() {
    let fixture = Fixture::shared().await;
    let _created = fixture.consume("created").await;
    let outbox = fixture.open().await;
    let event = || Event::created(doc! { "_id": 1 });
    let after_abort = outbox.transaction(async |tx| {
        tx.session().abort_transaction().await?;
        tx.emit(event()).await
    });
    let after_abort = after_abort.await;

    let mut session = fixture.database.client().start_session().await.unwrap();
    let appended = outbox.append(&mut session, event()).await;
    let cancelled = outbox.cancel(&mut session, &RowId::new()).await;
    assert_eq!(fixture.count(doc! {}).await, 0);
    for error in [after_abort.err(), appended.err(), cancelled.err()] {
        let error = error.unwrap().to_string();
        assert!(error.contains("no open transaction"), "{error}");
    }

    // The refusals leave the session usable.
    session.start_transaction().await.unwrap();
    outbox.append(&mut session, event()).await.unwrap();
    session.commit_transaction().await.unwrap();
    assert_eq!(fixture.count(doc! {}).await, 1);
    outbox.shutdown().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn failed_transaction_is_not_left_open() {
    let (_guard, set, fixture) = fail_point_fixture().await;
    let outbox = fixture.open().await;
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["insert"], "errorCode": 2, "namespace": fixture.rows().namespace().to_string() },
    })
    .await;
    // Well below the 60 s after which MongoDB aborts a leaked transaction.
    let limit = Duration::from_secs(30);
    for id in 0..100 {
        let result = insert_and_emit(&outbox, id).await;
        assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
        let read = outbox.entities().find_one(doc! { "_id": id });
        let read = tokio::time::timeout(limit, async { read.await }).await;
        assert_eq!(read.expect("the read is not blocked").unwrap(), None);
    }
    set.clear_fail_point().await;
    let client = set.client().await;
    eventually(limit, "no transaction is open", async || {
        let status = client
            .database("admin")
            .run_command(doc! { "serverStatus": 1 })
            .await
            .unwrap();
        let stats: &Document = status.get_document("transactions").unwrap();
        stats.get_i64("currentOpen").unwrap() == 0
    })
    .await;
}

#[tokio::test]
async fn concurrent_first_creates_do_not_conflict() {
    let mut fixture = Fixture::shared().await;
    let (sender, conflicts) = std::sync::mpsc::channel();
    let uri = servers().await.mongo.uri();
    let mut options = ClientOptions::parse(uri).await.unwrap();
    options.command_event_handler = Some(EventHandler::callback(move |event| {
        if let CommandEvent::Failed(event) = event
            && event.command_name == "commitTransaction"
        {
            sender.send(event.failure).unwrap();
        }
    }));
    let client = Client::with_options(options).unwrap();
    fixture.database = client.database(fixture.namespace());
    let outbox = fixture.open().await;

    for result in join_all((0..20).map(|_| outbox.create(doc! {}, doc! {}))).await {
        result.unwrap();
    }
    outbox.shutdown().await;
    assert_eq!(conflicts.try_iter().count(), 0);
}

#[tokio::test]
async fn first_transactions_survive_racing_collection_creation() {
    let fixture = Arc::new(Fixture::shared().await);
    let created = fixture.consume("created").await;
    let tasks = (0..20).map(|id| {
        let fixture = fixture.clone();
        tokio::spawn(async move {
            let outbox = fixture.open().await;
            insert_and_emit(&outbox, id).await.unwrap();
            outbox
        })
    });
    let outboxes = join_all(tasks).await;
    created.wait_for(20, TIMEOUT).await;
    fixture.drained().await;
    assert_eq!(fixture.count(doc! {}).await, 20);
    assert!(state::is_indexed(&fixture.rows()).await);
    for outbox in outboxes {
        outbox.unwrap().shutdown().await;
    }
}

/// The replica set has no secondary, so a read that honours the read preference would fail.
#[tokio::test]
async fn entity_reads_ignore_secondary_read_preference() {
    let servers = servers().await;
    let secondary = "readPreference=secondary&serverSelectionTimeoutMS=5000";
    let uri = format!("{}&{secondary}", servers.mongo.uri());
    let fixture = Fixture::new(&uri, &servers.rabbit.uri()).await;
    let outbox = fixture.open().await;
    outbox.create(doc! { "_id": 1 }, 1).await.unwrap();
    let updated = outbox.transit(1, 1, |state, _| {
        state.insert("temperature", 100);
        Ok(())
    });
    let updated = updated.await.unwrap();
    assert_eq!(updated.get_i64("_version").unwrap(), 2);
    let result = outbox.assign(doc! { "_id": 2 }, doc! {}, 1).await;
    assert!(matches!(result, Err(Error::NotFound { .. })), "{result:?}");
    outbox.shutdown().await;
}

#[tokio::test]
async fn assign_supports_positional_operator() {
    let fixture = Fixture::shared().await;
    let outbox = fixture.open().await;
    let entity = doc! { "_id": 1, "cups": [{ "size": 1 }, { "size": 2 }] };
    outbox.create(entity, 1).await.unwrap();
    let update = doc! { "$set": { "cups.$.full": true } };
    let updated = outbox.assign(doc! { "_id": 1, "cups.size": 2 }, update, 1);
    let updated = updated.await.unwrap();
    let expected = doc! { "cups": [{ "size": 1 }, { "size": 2, "full": true }] };
    assert_eq!(updated.get("cups"), expected.get("cups"));
    outbox.shutdown().await;
}

/// Otherwise a web service would tell its client to retry a request that can never succeed.
#[tokio::test]
async fn invalid_assign_is_not_retryable() {
    let fixture = Fixture::shared().await;
    let outbox = fixture.open().await;
    let unique = IndexOptions::builder().unique(true).build();
    let index = IndexModel::builder().keys(doc! { "name": 1 });
    let index = index.options(unique).build();
    outbox.entities().create_index(index).await.unwrap();
    for (id, name) in [(1, "blue"), (2, "green")] {
        let entity = doc! { "_id": id, "name": name };
        outbox.create(entity, 1).await.unwrap();
    }
    for update in [
        doc! { "$set": { "name": "blue" } },
        doc! { "$inc": { "name": 1 } },
        doc! { "$set": { "_id": 3 } },
    ] {
        let result = outbox.assign(doc! { "_id": 2 }, update, 1).await;
        let error = result.unwrap_err();
        assert!(!error.is_retryable(), "{error}");
    }
    outbox.shutdown().await;
}
