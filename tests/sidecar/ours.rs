//! Which collections are outboxes, and what is done to those that are none: nothing.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, IndexModel};
use toa_outbox::{Component, Label, Outbox, Settings, Slot};

use crate::{
    process::{PATIENCE, Sidecar},
    support::{Cable, Checker, eventually, servers, state},
    town::{Town, row},
};

/// What another program keeps under a name like ours: documents that were published a week ago.
async fn mails(town: &Town) -> Collection<Document> {
    let mails = town.database.collection("mail_outbox");
    let week_ago = DateTime::from_millis(DateTime::now().timestamp_millis() - 7 * 86_400_000);
    let mail =
        |n: i32| doc! { "_id": n, "to": "someone", "published": true, "publishedAt": week_ago };
    mails.insert_many((0..100).map(mail)).await.unwrap();
    mails
}

async fn indexes(rows: &Collection<Document>) -> Vec<IndexModel> {
    let indexes = rows.list_indexes().await.unwrap();
    indexes.try_collect().await.unwrap()
}

/// The index that the server reaps by, if there is one.
async fn reaping(rows: &Collection<Document>) -> Option<IndexModel> {
    let mut indexes = indexes(rows).await.into_iter();
    indexes.find(|index| index.options.as_ref().unwrap().expire_after.is_some())
}

async fn expiry(rows: &Collection<Document>) -> Option<Duration> {
    reaping(rows).await?.options?.expire_after
}

/// Waits until the server has looked twice for what has expired.
async fn reaped(town: &Town) {
    let passes = async || {
        let admin = town.database.client().database("admin");
        let status = admin.run_command(doc! { "serverStatus": 1 }).await.unwrap();
        let metrics = status.get_document("metrics").unwrap();
        let ttl = metrics.get_document("ttl").unwrap();
        ttl.get_i64("passes").unwrap()
    };
    let before = passes().await;
    eventually(PATIENCE, "the server reaps", async || {
        passes().await >= before + 2
    })
    .await;
}

#[tokio::test]
async fn what_is_called_like_an_outbox_and_is_none_is_left_as_it_is() {
    let town = Town::shared().await;
    let mails = mails(&town).await;
    town.write(1).await;
    let sidecar = town.sidecar();
    town.settled().await;
    reaped(&town).await;
    assert_eq!(mails.count_documents(doc! {}).await.unwrap(), 100);
    assert_eq!(indexes(&mails).await.len(), 1, "that of _id alone");
    let said = sidecar.says("mail_outbox is left alone").await;
    assert!(said.contains("no rows"), "{said}");
    // Some more looks for what is new.
    for _ in 0..3 {
        town.write(1).await;
        town.settled().await;
    }
    assert_eq!(sidecar.said("mail_outbox").len(), 1, "said once");
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn an_empty_one_is_left_alone_until_its_first_row() {
    let town = Town::shared().await;
    let name = town.rows().name().to_owned();
    town.database.create_collection(&name).await.unwrap();
    let consumer = town.consumer().await;
    let sidecar = town.sidecar();
    let said = sidecar.says(&format!("{name} is left alone")).await;
    assert!(said.contains("first row"), "{said}");
    assert_eq!(indexes(&town.rows()).await.len(), 1, "that of _id alone");
    town.change().await;
    town.settled().await;
    consumer.wait_for(1, PATIENCE).await;
    assert_eq!(consumer.count(), 1);
    assert!(state::is_indexed(&town.rows()).await);
    assert!(sidecar.stop().await.success());
}

/// Neither one that was set, nor that rows are kept for ever.
#[tokio::test]
async fn a_retention_that_nobody_asked_to_change_stays() {
    let town = Town::shared().await;
    let name = town.rows().name().to_owned();
    for (set, kept) in [("forever", None), ("604800", Some(604_800))] {
        town.cli(&["init", &name], &[("TOA_OUTBOX_RETENTION", set)])
            .await;
        town.write(1).await;
        let sidecar = town.sidecar();
        town.settled().await;
        assert!(sidecar.stop().await.success());
        town.cli(&["init", &name], &[]).await;
        let kept = kept.map(Duration::from_secs);
        assert_eq!(expiry(&town.rows()).await, kept, "set to {set}");
    }
    let mut settings = town.settings();
    settings.push(("RETENTION", "3600".into()));
    let sidecar = Sidecar::start(&settings);
    sidecar.says("follows outbox collections").await;
    let hour = Duration::from_secs(3600);
    assert_eq!(
        expiry(&town.rows()).await,
        Some(hour),
        "one that is asked for"
    );
    assert!(sidecar.stop().await.success());
}

/// An index on all documents with a date would reap what is no row, and a row that is owed again.
#[tokio::test]
async fn only_published_rows_expire() {
    let town = Town::shared().await;
    let long_ago = DateTime::from_millis(0);
    let dated = doc! { "_id": "no row", "publishedAt": long_ago };
    let (owed, mut again) = row(doc! {});
    again.extend(
        doc! { "publishedAt": long_ago, "pending": DateTime::now().timestamp_millis() + 3_600_000 },
    );
    let (_, mut old) = row(doc! {});
    old.extend(doc! { "published": true, "publishedAt": long_ago });
    let sidecar = town.sidecar();
    town.write(1).await;
    eventually(
        PATIENCE,
        "the index is on published rows alone",
        async || {
            let index = reaping(&town.rows()).await;
            let partial = index.and_then(|index| index.options?.partial_filter_expression);
            partial == Some(doc! { "published": true })
        },
    )
    .await;
    town.rows().insert_many([dated, again, old]).await.unwrap();
    eventually(PATIENCE, "the old one is reaped", async || {
        let old = doc! { "published": true, "publishedAt": long_ago };
        town.rows().count_documents(old).await.unwrap() == 0
    })
    .await;
    reaped(&town).await;
    let rows = town.rows();
    let left = rows.count_documents(doc! { "publishedAt": long_ago });
    assert_eq!(left.await.unwrap(), 2, "{owed} among them");
    assert!(sidecar.stop().await.success());
}

/// It is owed again, whatever date it still has; and once it is published again, that counts from then.
#[tokio::test]
async fn a_row_that_is_set_back_by_hand_is_sent_again_and_kept() {
    let servers = servers().await;
    let cable = Cable::to(servers.rabbit.port()).await;
    let through = format!("amqp://guest:guest@127.0.0.1:{}/%2f", cable.port());
    let town = Town::on(servers.mongo, &through).await;
    let created = Checker::bind(&servers.rabbit.uri(), &town.exchange("created")).await;
    town.write(3).await;
    let sidecar = town.sidecar();
    town.settled().await;
    cable.cut();
    let back = doc! { "$set": { "published": false, "publishedAt": DateTime::from_millis(0) } };
    town.rows().update_many(doc! {}, back).await.unwrap();
    reaped(&town).await;
    assert_eq!(town.unpublished().await, 3, "it is owed");
    cable.mend();
    eventually(PATIENCE, "they arrive again", async || created.count() == 6).await;
    town.settled().await;
    reaped(&town).await;
    let left = town.rows().count_documents(doc! {}).await.unwrap();
    assert_eq!(left, 3, "for a day");
    assert!(sidecar.stop().await.success());
}

/// The rules are the same whoever looks.
#[tokio::test]
async fn what_is_none_is_none_to_the_operators_commands_either() {
    let town = Town::shared().await;
    mails(&town).await;
    town.database
        .create_collection("parcel_outbox")
        .await
        .unwrap();
    town.write(1).await;
    for (command, names_them) in [("status", true), ("check", true), ("list", false)] {
        let said = town.cli(&[command], &[]).await;
        for (name, why) in [("mail_outbox", "no rows"), ("parcel_outbox", "first row")] {
            let mut lines = said.lines().filter(|line| line.contains(name));
            let line = lines.next();
            assert_eq!(line.is_some(), names_them, "{command}: {said}");
            assert!(
                line.is_none_or(|line| line.contains("left alone") && line.contains(why)),
                "{said}"
            );
            assert!(lines.next().is_none(), "{command}: {said}");
        }
    }
    let said = town.cli(&["list", "--component", "mail_outbox"], &[]).await;
    assert!(
        said.contains("left alone") && said.contains("no rows"),
        "{said}"
    );
    let said = town.cli(&["init", "mail_outbox"], &[]).await;
    assert!(said.contains("no rows"), "{said}");
    let mails = town.database.collection::<Document>("mail_outbox");
    mails
        .insert_one(doc! { "to": "someone" })
        .await
        .expect("no validator refuses it");
    assert_eq!(indexes(&mails).await.len(), 1);
}

/// A service with the library, and one label that a sidecar does not know.
async fn service(town: &Town, slot: Option<Slot>) -> Outbox {
    let (namespace, name) = town.pots.split_once('_').unwrap();
    let pots = Component::new(namespace, name).labels([Label::new("boiled")]);
    let settings = Settings {
        amqp: vec![town.amqp.clone()],
        interval: town.interval,
        heartbeat: town.beat,
        grace: Duration::from_millis(100),
        slot,
        ..Settings::default()
    };
    Outbox::open(&town.database, pots, settings).await.unwrap()
}

/// Also where the sidecar was there first, and while the service is down.
#[tokio::test]
async fn the_outbox_of_a_service_with_the_library_is_left_to_the_service() {
    let servers = servers().await;
    let cable = Cable::to(servers.rabbit.port()).await;
    let through = format!("amqp://guest:guest@127.0.0.1:{}/%2f", cable.port());
    let town = Town::on(servers.mongo, &through).await;
    let name = town.rows().name().to_owned();
    town.cli(&["init", &name], &[]).await;
    let sidecar = town.sidecar();
    sidecar.says(&name).await;
    let [boiled, created] = ["boiled", "created"].map(|label| town.exchange(label));
    let boiled = Checker::bind(&servers.rabbit.uri(), &boiled).await;
    let created = Checker::bind(&servers.rabbit.uri(), &created).await;

    // For so long a row is its writer's alone.
    let outage = town.interval * 4;
    let pots = service(&town, None).await;
    cable.cut();
    for _ in 0..5 {
        pots.create(doc! {}, doc! {}).await.unwrap();
    }
    tokio::time::sleep(outage).await;
    cable.mend();
    boiled.wait_for(5, PATIENCE).await;
    town.settled().await;

    cable.cut();
    for _ in 0..5 {
        pots.create(doc! {}, doc! {}).await.unwrap();
    }
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
    cable.mend();
    let sidecar = town.sidecar();
    let said = sidecar.says(&format!("{name} is left alone")).await;
    assert!(said.contains("by the service that writes them"), "{said}");
    for command in ["status", "check"] {
        let said = town.cli(&[command], &[]).await;
        assert!(said.contains("by the service that writes them"), "{said}");
    }
    tokio::time::sleep(outage).await;
    assert_eq!(town.unpublished().await, 5);
    let pots = service(&town, None).await;
    boiled.wait_for(10, PATIENCE).await;
    town.settled().await;
    assert_eq!(created.count(), 0, "nobody has declared it");
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The name by which it delivers does not tell it from sidecars with static slots.
#[tokio::test]
async fn the_outbox_of_a_service_with_a_static_slot_is_left_to_the_service_too() {
    let town = Town::shared().await;
    let boiled = Checker::bind(&town.amqp, &town.exchange("boiled")).await;
    let pots = service(&town, Some(Slot::WHOLE)).await;
    pots.create(doc! {}, doc! {}).await.unwrap();
    let sidecar = town.sidecar();
    let alone = format!("{} is left alone", town.rows().name());
    let said = sidecar.says(&alone).await;
    assert!(said.contains("by the service that writes them"), "{said}");
    boiled.wait_for(1, PATIENCE).await;
    town.settled().await;
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The sidecar cannot know whether the service comes back, so it says what to do if not.
#[tokio::test]
async fn the_outbox_of_a_service_that_is_gone_is_followed_if_an_operator_wants_that() {
    let town = Town::shared().await;
    let created = town.consumer().await;
    let name = town.rows().name().to_owned();
    let service = format!("{}.{name}", town.database.name());
    let mut bound = state::delivered_by(doc! { "group": service }, &name);
    for claim in bound.get_array_mut("claims").unwrap() {
        let long_ago = DateTime::from_millis(0);
        claim.as_document_mut().unwrap().insert("until", long_ago);
    }
    let slots = town.database.collection::<Document>("outbox_slots");
    slots.insert_one(bound).await.unwrap();
    town.write(3).await;
    let sidecar = town.sidecar();
    let said = sidecar.says(&format!("{name} is left alone")).await;
    let remedy = format!("db.outbox_slots.deleteOne({{ _id: {{ collection: {name:?} }} }})");
    assert!(said.contains("WARN") && said.contains(&remedy), "{said}");
    let said = town.cli(&["check"], &[]).await;
    let warns = |line: &str| line.starts_with("warning:") && line.contains(&remedy);
    assert!(said.lines().any(warns), "{said}");

    let id = doc! { "_id": { "collection": &name } };
    slots.delete_one(id).await.unwrap();
    created.wait_for(3, PATIENCE).await;
    town.settled().await;
    assert!(sidecar.stop().await.success());
}
