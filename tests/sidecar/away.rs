//! Replicas of different configuration, of which one is away: what only it serves misses nothing of what is written meanwhile.

use std::time::Duration;

use bson::{Document, doc};
use tokio::time::{sleep, timeout};

use crate::{
    process::PATIENCE,
    road::Road,
    support::{Checker, eventually, state},
    town::{Town, row},
};

const CREATED: &str = "\"created\"";
const AND_SYNC: &str = "\"created\", \"sync\"";

/// Waits until one of two sidecars has noticed that it is alone, and then writes ten rows.
async fn write_beside_one(town: &Town) {
    let groups = town.database.collection::<Document>("outbox_slots");
    eventually(PATIENCE, "one sidecar is left", async || {
        let group = groups.find_one(doc! { "_id": town.database.name() }).await;
        let group = group.unwrap().unwrap();
        group.get_array("members").unwrap().len() == 1
    })
    .await;
    for _ in 0..10 {
        town.write(1).await;
        // Time is the subject: it may remember for a while what the other served.
        sleep(town.interval / 2).await;
    }
}

/// Writes so many rows of pots that were changed.
async fn change(town: &Town, count: usize) {
    let changed = |_| {
        let (_, mut row) = row(doc! { "material": "clay" });
        let event = row.get_document_mut("event").unwrap();
        event.insert("origin", doc! { "material": "glass" });
        row
    };
    let rows: Vec<Document> = (0..count).map(changed).collect();
    town.rows().insert_many(rows).await.unwrap();
}

#[tokio::test]
async fn a_label_misses_nothing_while_nobody_is_there_who_knows_it() {
    let road = Road::new().await;
    let town = &road.town;
    let created = town.consumer().await;
    let sync = Checker::bind(&town.amqp, &town.exchange("sync")).await;
    let old = road.start_with_broker(&road.pots(CREATED, ""));
    town.owned(&old).await;
    let new = road.start_with_broker(&road.pots(AND_SYNC, ""));
    town.owned(&new).await;
    town.write(5).await;
    sync.wait_for(5, PATIENCE).await;
    new.kill();
    write_beside_one(town).await;
    created.wait_for(15, PATIENCE).await;
    let new = road.start_with_broker(&road.pots(AND_SYNC, ""));
    sync.wait_for(15, PATIENCE).await;
    town.settled().await;
    for sidecar in [old, new] {
        assert!(sidecar.stop().await.success());
    }
}

/// One has the broker alone, the other the webhook alone.
#[tokio::test]
async fn neither_the_broker_nor_a_hook_misses_anything_while_its_only_replica_is_away() {
    let road = Road::new().await;
    let town = &road.town;
    let created = town.consumer().await;
    let with_broker = async || {
        let sidecar = road.start_with_broker("");
        town.owned(&sidecar).await;
        sidecar
    };
    let with_hook = async || {
        let sidecar = road.start(&road.sink("hook", ""));
        town.owned(&sidecar).await;
        sidecar
    };
    town.write(1).await;
    let (broker, hook) = (with_broker().await, with_hook().await);
    town.write(9).await;
    created.wait_for(10, PATIENCE).await;
    road.has("hook", 9).await;
    let hooked = road.distinct("hook");

    broker.kill();
    write_beside_one(town).await;
    road.has("hook", hooked + 10).await;
    let broker = with_broker().await;
    created.wait_for(20, PATIENCE).await;

    hook.kill();
    write_beside_one(town).await;
    created.wait_for(30, PATIENCE).await;
    let hook = with_hook().await;
    road.has("hook", hooked + 20).await;
    town.settled().await;
    for sidecar in [broker, hook] {
        assert!(sidecar.stop().await.success());
    }
}

/// It may go on without the label while the other is away, or wait for it.
#[tokio::test]
async fn an_ordered_sink_misses_nothing_of_a_label_while_nobody_is_there_who_knows_it() {
    let road = Road::new().await;
    let town = &road.town;
    let order = "order = \"commit\"";
    let few = road.sink_of("warehouse", "\"*.created\"", order);
    let all = road.sink_of("warehouse", "\"*.created\", \"*.updated\"", order);
    town.write(1).await;
    let old = road.start(&few);
    road.has("warehouse", 1).await;
    let new = road.start(&all);
    town.owned(&new).await;
    new.kill();
    change(town, 10).await;
    write_beside_one(town).await;
    // Time is the subject: the other may have moved on past all of them by now, or not.
    let _ = timeout(Duration::from_secs(5), road.has("warehouse", 11)).await;
    let new = road.start(&all);
    town.owned(&new).await;
    assert!(old.stop().await.success());
    road.has("warehouse", 21).await;
    town.settled().await;
    assert!(new.stop().await.success());
}

/// Whether a text says of the label `sync` that it has nobody, and that its rows are let go in a week: as a span or as a date.
fn tells(said: &str) -> bool {
    let nobody = ["nobody serves", "no replica serves", "no member serves"];
    let week = bson::DateTime::now().timestamp_millis() + 7 * 86_400_000;
    let date = |millis| {
        let date = bson::DateTime::from_millis(millis).try_to_rfc3339_string();
        date.unwrap()[..10].to_owned()
    };
    let when = [
        "6d ".to_owned(),
        "167 h".to_owned(),
        "168 h".to_owned(),
        "7d ".to_owned(),
        date(week - 3_600_000),
        date(week),
    ];
    said.contains("sync")
        && nobody.iter().any(|nobody| said.contains(nobody))
        && when.iter().any(|when| said.contains(when))
}

#[tokio::test]
async fn rows_that_wait_for_a_label_without_a_replica_do_not_wait_in_silence() {
    let road = Road::new().await;
    let town = &road.town;
    let created = town.consumer().await;
    let _sync = Checker::bind(&town.amqp, &town.exchange("sync")).await;
    let new = road.start_with_broker(&road.pots(AND_SYNC, ""));
    town.write(1).await;
    town.settled().await;
    assert!(new.stop().await.success());
    let old = road.start_with_broker(&road.pots(CREATED, ""));
    town.owned(&old).await;
    let ids = town.write(1).await;
    created.wait_for(2, PATIENCE).await;
    for args in [&["check"][..], &["show", &ids[0]]] {
        let output = road.operate(args).await;
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(tells(&said), "{args:?} says:\n{said}");
    }
    assert!(old.stop().await.success());
}

/// Somebody deletes what is registered, or restores a copy from before the webhooks, while their only replica is away.
#[tokio::test]
async fn a_sink_that_is_away_misses_nothing_though_the_registry_is_lost() {
    let road = Road::new().await;
    let town = &road.town;
    let created = town.consumer().await;
    town.write(1).await;
    let broker = road.start_with_broker("");
    created.wait_for(1, PATIENCE).await;
    let copy = state::registry(&town.database).await;
    let text = road.sink("hook", "") + &road.sink("log", "order = \"commit\"\nstart = \"now\"");
    let mut written = 1;
    for copy in [Vec::new(), copy] {
        let hooks = road.start(&text);
        town.owned(&hooks).await;
        let before = ["hook", "log"].map(|name| (name, road.distinct(name)));
        hooks.kill();
        // The replica that is left has looked what there is since the webhooks were registered.
        sleep(Duration::from_secs(5)).await;
        state::restore_registry(&town.database, copy).await;
        write_beside_one(town).await;
        written += 10;
        created.wait_for(written, PATIENCE).await;
        let hooks = road.start(&text);
        for (name, rows) in before {
            road.has(name, rows + 10).await;
        }
        town.settled().await;
        assert!(hooks.stop().await.success());
    }
    assert!(broker.stop().await.success());
}
