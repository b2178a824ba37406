//! Sinks of the configuration file, beside the broker and instead of it.

use std::{collections::BTreeSet, path::Path, sync::Mutex, time::Duration};

use bson::doc;
use serde_json::Value;

use crate::{
    process::{PATIENCE, Sidecar},
    road::Road,
    support::{Hook, Reply, eventually, state},
    town::Town,
};

const SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==";

fn start(town: &Town, file: &Path, text: &str, with_broker: bool) -> Sidecar {
    std::fs::write(file, text).unwrap();
    let mut settings = town.settings();
    settings.retain(|(name, _)| with_broker || *name != "AMQP");
    settings.push(("CONFIG", file.display().to_string()));
    Sidecar::start(&settings)
}

fn hook(url: &str) -> String {
    format!(
        "[[sink]]\nname = \"hook\"\nkind = \"http\"\nevents = [\"*.created\"]\nurl = \"{url}\"\n\
         secret = \"whsec_{SECRET}\"\ntimeout = \"1s\"\n"
    )
}

fn lines(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let whole = text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok());
    whole.collect()
}

async fn takes(path: &Path, ids: &[String]) {
    eventually(PATIENCE, "the file has all of them", async || {
        let lines = lines(path);
        ids.iter()
            .all(|id| lines.iter().any(|line| line["row"] == id.as_str()))
    })
    .await;
    assert_eq!(lines(path).len(), ids.len(), "each once");
}

#[tokio::test]
async fn a_file_without_a_broker() {
    let town = Town::shared().await.unhurried();
    let folder = tempfile::tempdir().unwrap();
    let (log, file) = (
        folder.path().join("pots.jsonl"),
        folder.path().join("x.toml"),
    );
    let text = format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"{}.*\"]\npath = {log:?}\n",
        town.pots.replacen('_', ".", 1)
    );
    let mut ids = town.write(20).await;
    let sidecar = start(&town, &file, &text, false);
    takes(&log, &ids).await;
    for _ in 0..5 {
        ids.push(town.change().await);
    }
    takes(&log, &ids).await;
    town.settled().await;
    sidecar.stop().await;
}

#[tokio::test]
async fn a_hook_that_hangs_delays_neither_the_broker_nor_a_file() {
    let town = Town::shared().await.unhurried();
    let created = town.consumer().await;
    let folder = tempfile::tempdir().unwrap();
    let (log, file) = (
        folder.path().join("pots.jsonl"),
        folder.path().join("x.toml"),
    );
    let server = Hook::start().await;
    server.answers(|_| Reply::Late(Duration::from_secs(3600), Box::new(Reply::status(204))));
    let text = format!(
        "{}[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*\"]\npath = {log:?}\n",
        hook(&server.url("/pots"))
    );
    let sidecar = start(&town, &file, &text, true);
    let ids = town.write(300).await;
    takes(&log, &ids).await;
    created.wait_for(ids.len(), PATIENCE).await;
    assert_eq!(
        town.rows()
            .count_documents(doc! { "published": true })
            .await
            .unwrap(),
        0
    );
    server.answers(|_| Reply::status(204));
    town.settled().await;
    eventually(PATIENCE, "the hook has all of them", async || {
        let taken: String = server
            .answered(204)
            .iter()
            .map(|asked| asked.text().to_owned())
            .collect();
        ids.iter().all(|id| taken.contains(id.as_str()))
    })
    .await;
    sidecar.stop().await;
}

/// One change stream brings the rows of both collections.
#[tokio::test]
async fn a_slow_hook_holds_up_no_other_collection() {
    let mut town = Town::shared().await.unhurried();
    // No poll happens during the test, so only the change stream can deliver to the quick hook.
    town.interval = Duration::from_secs(600);
    let cups = town.beside();
    let folder = tempfile::tempdir().unwrap();
    let (slow, quick) = (Hook::start().await, Hook::start().await);
    slow.answers(|_| Reply::Late(Duration::from_secs(2), Box::new(Reply::status(204))));
    let sink = |name: &str, town: &Town, hook: &Hook| {
        let labels = town.exchange("*");
        let url = hook.url("/");
        format!(
            "[[sink]]\nname = \"{name}\"\nkind = \"http\"\nevents = [\"{labels}\"]\nurl = \"{url}\"\nsecret = \"whsec_{SECRET}\"\n"
        )
    };
    let text = sink("slow", &town, &slow) + &sink("quick", &cups, &quick);
    for town in [&town, &cups] {
        town.write(1).await;
    }
    let sidecar = start(&town, &folder.path().join("x.toml"), &text, false);
    for town in [&town, &cups] {
        town.settled().await;
    }
    town.write(5000).await;
    for _ in 0..20 {
        let ids = cups.write(1).await;
        eventually(PATIENCE, "the quick one has it", async || {
            let asked = quick.answered(204);
            asked.iter().any(|asked| asked.text().contains(&ids[0]))
        })
        .await;
    }
    let backlog = town.unpublished().await;
    assert!(backlog > 2500, "the quick hook waited for the slow one");
    sidecar.stop().await;
}

/// It takes a hundred rows in 50 ms, and is given more than it can take for a while. There was no outage, so nothing is held back.
#[tokio::test]
async fn a_hook_that_falls_behind_catches_up_at_its_own_speed() {
    let town = Town::shared().await.unhurried();
    let created = town.consumer().await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("x.toml");
    let server = Hook::start().await;
    server.answers(|_| Reply::Late(Duration::from_millis(50), Box::new(Reply::status(204))));
    let sidecar = start(&town, &file, &hook(&server.url("/pots")), true);
    let ids = town.write(10_000).await;
    created.wait_for(ids.len(), PATIENCE).await;
    town.settled().await;
    assert!(server.asked().len() >= ids.len() / 100);
    sidecar.stop().await;
}

#[tokio::test]
async fn what_it_rejects_is_dead_and_the_rest_arrives() {
    let town = Town::shared().await.unhurried();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("x.toml");
    let server = Hook::start().await;
    let ids = town.write(100).await;
    let bad = ids[37].clone();
    let is_bad = bad.clone();
    server.answers(move |asked| match asked.text().contains(&is_bad) {
        true => Reply::status(400),
        false => Reply::status(204),
    });
    let sidecar = start(&town, &file, &hook(&server.url("/pots")), false);
    town.settled().await;
    let taken: String = server
        .answered(204)
        .iter()
        .map(|asked| asked.text().to_owned())
        .collect();
    let arrived = ids.iter().filter(|id| taken.contains(id.as_str())).count();
    assert_eq!(arrived, 99);
    let failed = state::failed(&town.rows()).await;
    let [dead] = failed.as_slice() else {
        panic!("{failed:?}");
    };
    assert_eq!((dead.is_dead, dead.attempts), (true, 1));
    sidecar.stop().await;
}

/// Where a part of a row is done and another fails, whichever is written down first.
#[tokio::test]
async fn a_label_that_fails_at_first_is_not_forgotten_for_another_of_its_row() {
    let mut road = Road::new().await;
    // As it is by default: the longer it is, the more is written down together.
    road.town.interval = Duration::from_secs(5);
    let failed: Mutex<BTreeSet<String>> = Mutex::default();
    road.hook.answers(move |asked| {
        let is_created = asked.header("toa-label") == "created";
        let row = asked.header("toa-row").to_owned();
        match is_created && failed.lock().unwrap().insert(row) {
            true => Reply::status(500),
            false => Reply::status(204),
        }
    });
    let sink = road.sink_of("hook", "\"*\"", "batch_size = 1");
    let sidecar = road.start(&(road.pots("\"created\", \"sync\"", "") + &sink));
    road.town.owned(&sidecar).await;
    let ids = road.town.write(30).await;
    let missing = || {
        let taken = road.hook.answered(204);
        let taken = taken.iter().map(|asked| {
            let header = |name| asked.header(name).to_owned();
            (header("toa-row"), header("toa-label"))
        });
        let taken: BTreeSet<(String, String)> = taken.collect();
        let all = ids
            .iter()
            .flat_map(|id| ["created", "sync"].map(|label| (id.clone(), label.to_owned())));
        all.filter(|one| !taken.contains(one)).count()
    };
    road.town.settled().await;
    assert_eq!(missing(), 0, "of 60 messages, and every row is published");
    assert!(sidecar.stop().await.success());
}

/// The program was there first, and the sinks began with it.
#[tokio::test]
async fn sinks_that_begin_now_have_the_first_events_of_a_database() {
    let town = Town::shared().await.unhurried();
    let folder = tempfile::tempdir().unwrap();
    let (log, file) = (
        folder.path().join("pots.jsonl"),
        folder.path().join("x.toml"),
    );
    let server = Hook::start().await;
    let ordered = format!(
        "[[sink]]\nname = \"log\"\nkind = \"file\"\nevents = [\"*.created\"]\npath = {log:?}\n\
         order = \"commit\"\nstart = \"now\"\n"
    );
    let text = hook(&server.url("/pots")) + "start = \"now\"\n" + &ordered;
    let sidecar = start(&town, &file, &text, true);
    sidecar.says("there is no outbox collection yet").await;
    let ids = town.write(20).await;
    town.settled().await;
    let asked = server.answered(204);
    let taken: String = asked.iter().map(|asked| asked.text().to_owned()).collect();
    let missing = ids.iter().filter(|id| !taken.contains(id.as_str()));
    assert_eq!(missing.count(), 0, "the webhook has all of them");
    takes(&log, &ids).await;
    sidecar.stop().await;
}

/// It begins now, and that was before the collection had its first row.
#[tokio::test]
async fn a_webhook_has_the_first_events_of_a_collection_that_is_new() {
    let town = Town::shared().await.unhurried();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("x.toml");
    let server = Hook::start().await;
    let text = hook(&server.url("/pots")) + "start = \"now\"\n";
    town.write(1).await;
    let sidecar = start(&town, &file, &text, true);
    town.settled().await;
    let new = Town {
        database: town.database.clone(),
        mongodb: town.mongodb.clone(),
        ..Town::shared().await
    };
    let ids = new.write(3).await;
    new.settled().await;
    let taken: String = server
        .answered(204)
        .iter()
        .map(|asked| asked.text().to_owned())
        .collect();
    assert!(ids.iter().all(|id| taken.contains(id.as_str())), "{taken}");
    sidecar.stop().await;
}
