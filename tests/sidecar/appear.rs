//! Collections that appear, go, or cannot be followed.

use std::time::Duration;

use bson::{Document, doc};
use rustix::process::Signal;
use toa_outbox::{Component, Label, Outbox, Settings};
use tokio::time::Instant;

use crate::{
    process::{PATIENCE, Sidecar},
    road::Road,
    support::{Checker, eventually, state},
    town::Town,
};

/// Another collection of the same database.
async fn neighbour(town: &Town) -> Town {
    let other = Town::shared().await;
    Town {
        database: town.database.clone(),
        mongodb: town.mongodb.clone(),
        ..other
    }
}

/// A service with the library that has the collection, and one label.
async fn service(town: &Town, label: Label) -> Outbox {
    let (namespace, name) = town.pots.split_once('_').unwrap();
    let component = Component::new(namespace, name).labels([label]);
    let settings = Settings {
        amqp: vec![town.amqp.clone()],
        interval: town.interval,
        ..Settings::default()
    };
    let opened = Outbox::open(&town.database, component, settings).await;
    opened.unwrap()
}

#[tokio::test]
async fn what_another_group_had_is_taken_up_when_it_is_free() {
    let town = Town::shared().await;
    let taken = neighbour(&town).await;
    let slots = town.database.collection::<Document>("outbox_slots");
    let others = state::delivered_by(doc! { "group": "of others" }, taken.rows().name());
    slots.insert_one(&others).await.unwrap();
    town.write(1).await;
    taken.write(1).await;
    let sidecar = town.sidecar();
    town.settled().await;
    sidecar.says("are delivered by group of others").await;
    assert_eq!(taken.unpublished().await, 1);
    let id = others.get_document("_id").unwrap();
    slots.delete_one(doc! { "_id": id }).await.unwrap();
    taken.settled().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn one_that_cannot_be_followed_keeps_no_other_from_it() {
    let town = Town::shared().await;
    let bad = neighbour(&town).await;
    bad.write(1).await;
    // Under the name of ours, with other keys.
    let index = mongodb::IndexModel::builder()
        .keys(doc! { "elsewhere": 1 })
        .options(
            mongodb::options::IndexOptions::builder()
                .name("toa_outbox_ttl".to_owned())
                .build(),
        )
        .build();
    bad.rows().create_index(index).await.unwrap();
    town.write(1).await;
    let mut settings = town.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    town.settled().await;
    let said = sidecar.says("is not followed").await;
    assert!(said.contains(bad.rows().name()), "{said}");
    let named = format!(
        "collections: warning: {} is not followed",
        bad.rows().name()
    );
    eventually(PATIENCE, "it is ready, and names it", async || {
        let (status, answer) = sidecar.get("/readyz").await;
        status == 200 && answer.contains(&named)
    })
    .await;
    let unfollowed = async |count: usize| {
        let (_, metrics) = sidecar.get("/metrics").await;
        metrics.contains(&format!("toa_outbox_unfollowed_collections {count}\n"))
    };
    assert!(unfollowed(1).await);
    bad.rows().drop_index("toa_outbox_ttl").await.unwrap();
    bad.settled().await;
    eventually(PATIENCE, "all are followed", async || unfollowed(0).await).await;
    assert!(sidecar.stop().await.success());
}

/// Whether it was found or declared, and however it went.
#[tokio::test]
async fn dropped_or_renamed_outbox_is_still_delivered() {
    for is_declared in [false, true] {
        let town = Town::shared().await;
        let (namespace, name) = town.pots.split_once('_').unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let declared = format!("[[component]]\nnamespace = {namespace:?}\nname = {name:?}\n");
        std::fs::write(file.path(), declared).unwrap();
        let mut settings = town.settings();
        if is_declared {
            settings.push(("CONFIG", file.path().display().to_string()));
        }
        town.write(1).await;
        let sidecar = Sidecar::start(&settings);
        town.settled().await;
        assert!(state::is_indexed(&town.rows()).await);
        let space = |name: &str| format!("{}.{name}", town.database.name());
        let (here, away) = (space(town.rows().name()), space("away"));
        let renamed = doc! { "renameCollection": here, "to": away };
        let admin = town.database.client().database("admin");
        for is_renamed in [false, true] {
            // Refused while an index is being made.
            eventually(PATIENCE, "it goes", async || match is_renamed {
                true => admin.run_command(renamed.clone()).await.is_ok(),
                false => town.rows().drop().await.is_ok(),
            })
            .await;
            town.write(1).await;
            town.settled().await;
        }
        sidecar.says("index is missing").await;
        eventually(PATIENCE, "it goes", async || {
            town.rows().drop().await.is_ok()
        })
        .await;
        // Nobody writes to it any more, for some intervals.
        tokio::time::sleep(town.interval * 8).await;
        let names = town.database.list_collection_names().await.unwrap();
        assert!(!names.contains(&town.rows().name().to_owned()), "{names:?}");
        assert!(sidecar.stop().await.success());
    }
}

#[tokio::test]
async fn with_a_static_slot_the_first_collection_has_a_tail() {
    let mut town = Town::shared().await;
    town.interval = Duration::from_secs(30);
    let consumer = town.consumer().await;
    let mut settings = town.settings();
    settings.push(("SLOT", "0/1".into()));
    let sidecar = Sidecar::start(&settings);
    sidecar.says("no outbox collection yet").await;
    town.write(1).await;
    consumer.wait_for(1, PATIENCE).await;
    let begun = Instant::now();
    for written in 2..5 {
        town.write(1).await;
        consumer.wait_for(written, PATIENCE).await;
    }
    assert!(begun.elapsed() < town.interval / 2, "{:?}", begun.elapsed());
    assert!(sidecar.stop().await.success());
}

/// Who stands by still marks what it wrote, and must not mark away what the others are there for.
#[tokio::test]
async fn what_a_library_beside_it_writes_is_owed_to_its_labels_too() {
    let town = Town::shared().await;
    town.write(1).await;
    let consumer = town.consumer().await;
    let sidecar = town.sidecar();
    town.settled().await;
    let pots = service(&town, Label::sync()).await;
    pots.create(doc! { "material": "glass" }, doc! {})
        .await
        .unwrap();
    consumer.wait_for(2, PATIENCE).await;
    town.settled().await;
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The sidecar was there first, and knows nothing of the label: the replicas of the library are the ones to find what is left of it.
#[tokio::test]
async fn rows_that_others_wrote_reach_a_label_of_the_library_alone() {
    let town = Town::shared().await;
    town.write(1).await;
    let sidecar = town.sidecar();
    town.settled().await;
    let synced = Checker::bind(&town.amqp, &town.exchange("sync")).await;
    let pots = service(&town, Label::sync()).await;
    // Only rows of some seconds after it was registered are sure to be owed to it.
    eventually(PATIENCE, "one is delivered", async || {
        town.write(1).await;
        synced.count() > 0
    })
    .await;
    town.settled().await;
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
}

/// The service was there first, and knows nothing of the webhook.
#[tokio::test]
async fn a_sink_that_the_sidecar_alone_has_is_fed_beside_a_service() {
    let road = Road::new().await;
    let (town, text) = (&road.town, road.pots("\"created\"", ""));
    let created = town.consumer().await;
    let pots = service(town, Label::created()).await;
    pots.create(doc! {}, doc! {}).await.unwrap();
    let sidecar = road.start_with_broker(&(text + &road.sink("hook", "")));
    // Only rows of some seconds after it was registered are sure to be owed to it.
    let mut written = 1;
    eventually(PATIENCE, "the hook has one", async || {
        pots.create(doc! {}, doc! {}).await.unwrap();
        written += 1;
        road.distinct("hook") > 0
    })
    .await;
    town.settled().await;
    created.wait_for(written, PATIENCE).await;
    assert_eq!(created.count(), written, "each from the service, and once");
    assert!(sidecar.stop().await.success());
    pots.shutdown().await;
}

/// The service has the same label, and is refused it for as long as the sidecar is there.
#[tokio::test]
async fn what_a_sidecar_delivered_is_taken_over_by_a_service_once_it_is_gone() {
    let town = Town::shared().await;
    let consumer = town.consumer().await;
    town.write(1).await;
    let sidecar = town.sidecar();
    town.settled().await;
    let pots = service(&town, Label::created()).await;
    sidecar.signal(Signal::STOP);
    town.write(10).await;
    consumer.wait_for(11, PATIENCE).await;
    // It is back, and finds that the service has the label now.
    sidecar.signal(Signal::CONT);
    town.settled().await;
    for _ in 0..10 {
        town.write(10).await;
        town.settled().await;
    }
    consumer.wait_for(111, PATIENCE).await;
    assert_eq!(consumer.count(), 111, "each once");
    pots.shutdown().await;
    assert!(sidecar.stop().await.success());
}
