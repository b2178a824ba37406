//! What was there before the sink was.

use std::{collections::BTreeSet, time::Duration};

use bson::{Document, doc};
use futures::StreamExt;
use toa_outbox::{Outbox, Retention, SinkOptions};

use super::{Log, SINK, cursor, open, patience, rig, write};
use crate::{
    rig::{PATIENCE, Rig, soak},
    support::{
        Commits, ReplicaSet, eventually, id,
        state::{self, OWED},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_beside_an_expiry_of_seconds_misses_nothing() {
    // The TTL monitor is off until pinning starts, so that no row expires during a slow setup.
    let set = ReplicaSet::start_with(1, &["--setParameter", "ttlMonitorEnabled=false"]).await;
    let amqp = crate::support::servers().await.rabbit.uri();
    let mut rig = Rig::new(&set.uri(), &amqp).await;
    let held = if soak() { 20_000 } else { 2_000 };
    rig.settings.retention = Some(Retention::For(Duration::from_secs(15)));
    let _checker = rig.consume("created").await;
    let before = rig.open().await;
    // Published by one who did not know the sink.
    let expired = bson::DateTime::from_millis(0);
    rig.seed(held, |row, _| {
        row.extend(state::done(expired));
    })
    .await;
    let held: BTreeSet<String> = rig.ids(doc! {}).await.into_iter().collect();
    let log = Log::default();
    let commits = Commits::of(&rig.rows()).await;
    let writer = before.clone();
    let writing = tokio::spawn(async move {
        let mut written = 0;
        let until = tokio::time::Instant::now() + Duration::from_secs(20);
        while tokio::time::Instant::now() < until {
            write(&writer, 1).await;
            written += 1;
        }
        written
    });
    let more = held.len() as u64 + 20;
    eventually(PATIENCE, "some of those are published too", async || {
        rig.count(doc! { "published": true }).await > more
    })
    .await;
    let there: BTreeSet<String> = rig.ids(doc! {}).await.into_iter().collect();
    assert!(there.is_superset(&held), "nothing has expired yet");
    let updates = [doc! { "$match": { "operationType": "update" } }];
    let mut updates = rig.rows().watch().pipeline(updates).await.unwrap();
    let pots = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone())
        .sink_with(SINK, ["*"], log.clone(), SinkOptions::ordered())
        .open()
        .await
        .unwrap();

    // Pinning, which uses transactions, is slow. Every row must be renewed before it starts.
    let mut unrenewed = held.clone();
    loop {
        let update = tokio::time::timeout(PATIENCE, updates.next()).await;
        let update = update.expect("pinning starts").unwrap().unwrap();
        if update.txn_number.is_some() {
            break;
        }
        let fields = update.update_description.unwrap().updated_fields;
        if fields.contains_key("publishedAt") {
            unrenewed.remove(&id(&update.document_key.unwrap()));
        }
    }
    assert_eq!(unrenewed.len(), 0, "rows left to expire during pinning");
    let admin = rig.database.client().database("admin");
    let enable_ttl = doc! { "setParameter": 1, "ttlMonitorEnabled": true };
    admin.run_command(enable_ttl).await.unwrap();

    let written = writing.await.unwrap();
    let order = commits.all(written, patience()).await;
    let expected: BTreeSet<String> = there.into_iter().chain(order).collect();
    let is_whole = async || log.distinct().len() >= expected.len();
    let whole = tokio::time::timeout(PATIENCE * 2, eventually(PATIENCE * 3, "", is_whole)).await;
    let missed = expected.difference(&log.distinct()).count();
    let of_held = held.difference(&log.distinct()).count();
    assert!(
        whole.is_ok(),
        "{missed} of {} missed, {of_held} of those that were held",
        expected.len()
    );
    eventually(PATIENCE, "all of it expires", async || {
        rig.count(doc! {}).await == 0
    })
    .await;
    before.shutdown().await;
    pots.shutdown().await;
}

/// Other writers may have put anything there. Whoever begins rewrites all rows, and a thousand with one update.
#[tokio::test(flavor = "multi_thread")]
async fn one_begins_whatever_the_rows_say_that_it_finds() {
    let rig = rig().await;
    let nonsense = [
        doc! { "pending": f64::NAN },
        doc! { "pending": -1e300 },
        doc! { "pending": "now" },
        doc! { OWED: "warehouse/sync" },
        doc! { OWED: [5] },
        doc! { OWED: [{ "sink": 5, "label": {} }] },
        doc! { "dead": [5] },
        doc! {},
    ];
    rig.seed(nonsense.len() as i64, |row, index| {
        row.extend(nonsense[index as usize].clone());
    })
    .await;
    let log = Log::default();
    // What is pinned owes this one its messages too, at a time of their own.
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink("search", ["*"], Log::default());
    let builder = builder.sink_with(SINK, ["*"], log.clone(), SinkOptions::ordered());
    let pots = builder.open().await.unwrap();
    // Those whose `pending` or `owed` cannot be read wait until they are mended.
    log.has(4).await;
    write(&pots, 1).await;
    log.has(5).await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_that_begins_now_is_given_what_is_committed_after_it() {
    let rig = rig().await;
    rig.seed(50, |_, _| {}).await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered().from_now()).await;
    write(&pots, 20).await;
    log.has(20).await;
    // And owes nothing of the others.
    rig.settled().await;
    assert_eq!(log.rows().len(), 20);
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_cannot_be_read_while_a_sink_begins_now_reach_it_once_they_are_mended() {
    let rig = rig().await;
    let log = Log::default();
    let options = SinkOptions::ordered().from_now();
    let pots = open(&rig, &log, options.clone()).await;
    write(&pots, 1).await;
    log.has(1).await;
    rig.settled().await;
    pots.shutdown().await;
    state::begin_now(&rig.rows(), SINK).await;
    let unreadable = |row: &mut Document, _| {
        let event = row.get_document_mut("event").unwrap();
        event.insert("state", "a text");
    };
    let mut changes = rig.rows().watch().await.unwrap();
    rig.seed(1, unreadable).await;
    changes.next().await.unwrap().unwrap();
    // As an owner left it that had passed the first and not the second.
    let token = changes.resume_token().unwrap();
    let token = bson::serialize_to_document(&token).unwrap();
    state::displace(&rig.rows(), SINK, |_| {
        token.get_str("_data").unwrap().into()
    })
    .await;
    rig.seed(1, unreadable).await;
    let pots = open(&rig, &log, options).await;
    eventually(PATIENCE, "it has begun", async || {
        cursor(&rig).await.is_some_and(|cursor| cursor.is_streaming)
    })
    .await;
    let mended = doc! { "$set": { "event.state": { "material": "clay" } } };
    let unreadable = doc! { "event.state": "a text" };
    rig.rows().update_many(unreadable, mended).await.unwrap();
    log.has(3).await;
    rig.settled().await;
    pots.shutdown().await;
}
