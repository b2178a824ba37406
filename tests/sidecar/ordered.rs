//! Sinks of the configuration file to which the order of the commits is kept.

use std::{fs, time::Duration};

use bson::{Document, doc};
use futures::future::join_all;
use mongodb::Collection;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    altered::sealed,
    process::{PATIENCE, Sidecar},
    road::Road,
    support::{Commits, ReplicaSet, Reply, eventually, jumps, servers, state},
    town::{Town, row},
};

/// What a replica says that is given the sink.
const OWNER: &str = "is given its rows by this replica";

/// Sixteen writers at once, whose transactions are held open for a random time.
async fn hold_and_write(town: &Town, each: usize) {
    let writers = (0..16).map(|writer| async move {
        let rows: Collection<Document> = town.database.collection(town.rows().name());
        for _ in 0..each {
            let mut session = town.database.client().start_session().await.unwrap();
            session.start_transaction().await.unwrap();
            let (_, row) = row(doc! { "writer": writer });
            rows.insert_one(row).session(&mut session).await.unwrap();
            // Time is the subject: transactions commit in another order than they began.
            let held = Duration::from_millis(rand::random_range(0..100));
            tokio::time::sleep(held).await;
            session.commit_transaction().await.unwrap();
        }
    });
    join_all(writers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_in_the_order_of_the_commits_while_the_owner_is_killed() {
    let road = Road::new().await;
    let text = road.sink("warehouse", "order = \"commit\"");
    let commits = Commits::of(&road.town.rows()).await;
    road.town.write(1).await;
    let mut sidecars = vec![road.start(&text), road.start(&text)];
    for sidecar in &sidecars {
        road.town.owned(sidecar).await;
    }
    road.has("warehouse", 1).await;
    let killing = async {
        road.has("warehouse", 200).await;
        // Each line begins with its time.
        let last = |at: &usize| sidecars[*at].said(OWNER).pop();
        let owner = (0..2).max_by_key(last).unwrap();
        sidecars.remove(owner).kill();
        road.rows("warehouse").len()
    };
    let ((), before) = tokio::join!(hold_and_write(&road.town, 40), killing);
    assert!(before < 641, "killed in the middle: {before}");
    road.has("warehouse", 641).await;
    let order = commits.all(641, PATIENCE).await;
    road.town.settled().await;
    assert!(!order.is_sorted(), "older ids were committed later");
    let jumps = jumps(&road.rows("warehouse"), &order);
    println!("killed after {before}, repeated {jumps:?}");
    // By the batch that was on its way when the owner was killed, and not by more.
    assert!(jumps.len() <= 1, "{jumps:?}");
    assert!(jumps.iter().all(|&rows| rows <= 128), "{jumps:?}");
    assert_eq!(road.failed().await, 0);
    for sidecar in sidecars {
        assert!(sidecar.stop().await.success());
    }
}

#[tokio::test]
async fn it_begins_at_the_origin_or_now() {
    let mut road = Road::new().await;
    // Each row is to come once, so nobody may lose a sink for a moment.
    road.town.beat = Duration::from_secs(2);
    let before = road.publish_before(300).await;
    let text = road.sink("warehouse", "order = \"commit\"")
        + &road.sink("search", "order = \"commit\"\nstart = \"now\"");
    let sidecar = road.start(&text);
    road.has("warehouse", 300).await;
    eventually(PATIENCE, "the other has begun too", async || {
        sidecar.said(OWNER).len() == 2
    })
    .await;
    let mut after = Vec::new();
    for _ in 0..5 {
        after.push(road.town.change().await);
    }
    road.has("warehouse", 305).await;
    road.has("search", 5).await;
    road.town.settled().await;
    assert_eq!(road.rows("search"), after, "nothing of before");
    let mut all = before;
    all.sort();
    all.extend(after);
    assert_eq!(road.rows("warehouse"), all, "each once");
    assert!(sidecar.stop().await.success());
}

/// What is written as it begins is in the outbox, and its stream brings it, too.
#[tokio::test]
async fn it_repeats_nothing_of_a_collection_that_is_new_and_busy() {
    let mut road = Road::new().await;
    road.town.beat = Duration::from_secs(2);
    let sidecar = road.start(&road.sink("warehouse", "order = \"commit\""));
    sidecar.says("there is no outbox collection yet").await;
    let (mut all, begun) = (Vec::new(), Instant::now());
    while begun.elapsed() < Duration::from_secs(10) {
        all.extend(road.town.write(1).await);
        sleep(Duration::from_millis(10)).await;
    }
    road.has("warehouse", all.len()).await;
    road.town.settled().await;
    assert_eq!(road.rows("warehouse"), all, "each once, in its order");
    assert!(sidecar.stop().await.success());
}

/// What the outbox holds is kept for it first, which takes minutes where that is much, and here as long as a transaction is open.
#[tokio::test]
async fn one_that_begins_holds_up_no_other_sink() {
    let road = Road::new().await;
    road.publish_before(1).await;
    let rows: Collection<Document> = road.town.database.collection(road.town.rows().name());
    let mut session = road.town.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let held = rows.update_one(doc! {}, doc! { "$currentDate": { "publishedAt": true } });
    held.session(&mut session).await.unwrap();
    let text = road.sink("warehouse", "order = \"commit\"") + &road.sink("search", "");
    let sidecar = road.start(&text);
    road.town.write(1).await;
    road.has("search", 1).await;
    assert!(road.rows("warehouse").is_empty());
    session.commit_transaction().await.unwrap();
    road.has("warehouse", 2).await;
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

/// The broker takes them at once, so that each row says what it still owes before the sidecar has read of the new sink in the registry.
#[tokio::test]
async fn what_is_written_as_soon_as_it_begins_waits_for_its_turn_too() {
    let mut road = Road::new().await;
    // It reads the registry as seldom as it may.
    road.town.interval = Duration::from_secs(4);
    let consumer = road.town.consumer().await;
    // A replica that was there before has left its lanes, so that the next one owns them at once.
    road.publish_before(1).await;
    let sidecar = road.start_with_broker(&road.sink("warehouse", "order = \"commit\""));
    sidecar.says(OWNER).await;
    road.has("warehouse", 1).await;
    // The hook must refuse the row before the sidecar can see it.
    let (first, refused) = row(doc! { "material": "glass" });
    road.hook
        .answers(move |asked| match asked.text().contains(&first) {
            true => Reply::status(503),
            false => Reply::status(204),
        });
    road.town.rows().insert_one(refused).await.unwrap();
    let order = [road.town.write(50).await, road.town.write(50).await].concat();
    consumer.wait_for(102, PATIENCE).await;
    eventually(PATIENCE, "the first was tried a few times", async || {
        road.hook.answered(503).len() > 2
    })
    .await;
    assert_eq!(road.rows("warehouse").len(), 1, "nothing goes past it");
    road.hook.answers(|_| Reply::status(204));
    road.has("warehouse", 102).await;
    road.town.settled().await;
    assert_eq!(road.rows("warehouse")[2..], order);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn an_audit_has_whole_events_and_waits_rather_than_give_one_up() {
    let road = Road::new().await;
    let mut ids = road.publish_before(20).await;
    ids.sort();
    let log = road.folder.path().join("audit.jsonl");
    let text = road.sink("audit", "order = \"audit\"")
        + &format!(
            "[[sink]]\nname = \"log\"\nkind = \"file\"\norder = \"audit\"\nevents = [\"*\"]\npath = {log:?}\n"
        );
    let is_bad = ids[7].clone();
    road.hook
        .answers(move |asked| match asked.text().contains(&is_bad) {
            true => Reply::status(400),
            false => Reply::status(204),
        });
    let sidecar = road.start(&text);
    sidecar.says("did not take what is next").await;
    eventually(PATIENCE, "it is tried again", async || {
        road.hook.answered(400).len() > 2
    })
    .await;
    let taken = road.rows("audit");
    assert!(ids[..7].starts_with(&taken), "nothing goes past: {taken:?}");
    road.hook.answers(|_| Reply::status(204));
    ids.push(road.town.change().await);
    road.has("audit", 21).await;
    road.town.settled().await;
    assert_eq!(road.rows("audit"), ids);
    assert_eq!(road.failed().await, 0);
    let text = fs::read_to_string(&log).unwrap();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let rows: Vec<&str> = lines
        .iter()
        .map(|line| line["row"].as_str().unwrap())
        .collect();
    assert_eq!(rows, ids);
    let taken = road.taken("audit");
    let events = taken.iter().map(|message| &message["data"]);
    for event in events.chain(lines.iter().map(|line| &line["body"])) {
        assert!(event["origin"].is_null() && event["input"].is_null());
        assert!(event["state"]["material"].is_string(), "{event}");
        assert_eq!(event.as_object().unwrap().len(), 4, "{event}");
    }
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn a_collection_that_appears_has_a_cursor_of_its_own() {
    let road = Road::new().await;
    road.town.write(1).await;
    let sidecar = road.start(&road.sink("warehouse", "order = \"commit\""));
    road.has("warehouse", 1).await;
    let other = Town {
        database: road.town.database.clone(),
        mongodb: road.town.mongodb.clone(),
        ..Town::shared().await
    };
    let mut ids = other.write(20).await;
    road.has("warehouse", 21).await;
    ids.sort();
    for _ in 0..5 {
        ids.push(other.change().await);
    }
    road.has("warehouse", 26).await;
    other.settled().await;
    let theirs = |row: &String| ids.contains(row);
    let mut theirs: Vec<String> = road
        .rows("warehouse")
        .into_iter()
        .filter(|row| theirs(row))
        .collect();
    // What is committed while it begins may come twice.
    theirs.dedup();
    assert_eq!(theirs[theirs.len() - 5..], ids[20..]);
    for of in [&road.town, &other] {
        assert!(state::cursor(&of.rows(), "warehouse").await.is_some());
    }
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn another_order_than_it_is_registered_in_is_refused() {
    let road = Road::new().await;
    road.town.write(1).await;
    let lanes = road.sink("warehouse", "");
    let ordered = road.sink("warehouse", "order = \"commit\"");
    for (was, is) in [(&lanes, &ordered), (&ordered, &lanes)] {
        let sidecar = road.start(was);
        road.town.settled().await;
        assert!(sidecar.stop().await.success());
        let before = state::registry(&road.town.database).await;
        let mut refused = road.start(is);
        assert_eq!(refused.exits().await.code(), Some(2));
        let said = refused.said("sink warehouse, order (");
        let [said] = said.as_slice() else {
            panic!("{:?}", refused.said(""));
        };
        for named in ["toml line ", road.town.rows().name(), "another name"] {
            assert!(said.contains(named), "{said}");
        }
        let after = state::registry(&road.town.database).await;
        assert_eq!(after, before, "nothing is changed for its sake");
        road.asked(&["sinks", "remove", "warehouse", "--json"])
            .await;
        assert!(!state::is_registered(&road.town.database, "warehouse").await);
        road.town.write(1).await;
    }
}

/// With static slots, nobody knows whether a replica still writes down that rows owe the sink something. So its registration is kept. Such a replica
/// may take the sink for an ordered one still.
#[tokio::test]
async fn a_sink_that_was_removed_may_come_back_in_another_order() {
    let road = Road::new().await;
    let with = |order: &str| format!("slot = \"0/1\"\n{}", road.sink("warehouse", order));
    let (lanes, ordered) = (with(""), with("order = \"commit\""));
    let remove = [
        "sinks",
        "remove",
        "warehouse",
        "--served",
        "--yes",
        "--json",
    ];
    for (rows, text) in [(2, &lanes), (4, &ordered), (6, &lanes)] {
        road.town.write(1).await;
        let (_, mut other) = row(doc! { "material": "iron" });
        other.extend(state::owing_in_order("warehouse/created"));
        road.town.rows().insert_one(other).await.unwrap();
        let sidecar = road.start(text);
        road.has("warehouse", rows).await;
        road.town.settled().await;
        let cursor = state::cursor(&road.town.rows(), "warehouse").await;
        assert_eq!(cursor.is_some(), *text == ordered);
        assert!(sidecar.stop().await.success());
        road.asked(&remove).await;
        assert!(state::is_known(&road.town.database, "warehouse").await);
    }
}

#[tokio::test]
async fn it_is_operated_as_any_other() {
    let road = Road::new().await;
    road.town.write(1).await;
    let mut settings = road.settings(&road.sink("warehouse", "order = \"commit\""));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    road.has("warehouse", 1).await;
    road.town.settled().await;
    let paused = road.asked(&["sinks", "pause", "warehouse", "--json"]).await;
    let circuit = paused[0]["circuit"].as_str().unwrap();
    eventually(PATIENCE, "it is paused here", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        metrics
            .lines()
            .any(|line| line.starts_with("toa_outbox_sink_paused{") && line.ends_with(" 1"))
    })
    .await;
    // Its place goes on past what it is not sent.
    let (_, mut changed) = row(doc! { "material": "iron" });
    let event = changed.get_document_mut("event").unwrap();
    event.insert("origin", doc! { "material": "clay" });
    road.town.rows().insert_one(&changed).await.unwrap();
    eventually(PATIENCE, "it has passed the row", async || {
        let cursor = state::cursor(&road.town.rows(), "warehouse").await;
        cursor.unwrap().row.as_ref() == changed.get("_id")
    })
    .await;
    let ids = road.town.write(3).await;
    eventually(PATIENCE, "it is owed them", async || {
        let listed = road.asked(&["status", "--json"]).await;
        let of = |sink: &&Value| sink["sink"] == "warehouse";
        let sink = listed.iter().find(of).unwrap();
        assert_eq!(
            (&sink["mode"], &sink["served"]),
            (&"ordered".into(), &true.into())
        );
        sink["outstanding"] == 3
    })
    .await;
    let delivery = road.asked(&["show", &ids[0], "--json"]).await;
    assert_eq!(
        delivery[0]["messages"][0]["delivery"]["state"], "outstanding",
        "{delivery:?}"
    );
    let status = road.asked(&["status", "--json"]).await;
    assert!(
        status
            .iter()
            .any(|line| line["sink"] == "warehouse" && line["mode"] == "ordered")
    );
    let checked = road.operate(&["check"]).await;
    let checked = String::from_utf8(checked.stdout).unwrap();
    assert!(checked.contains("it is paused"), "{checked}");
    road.asked(&[
        "sinks",
        "resume",
        "warehouse",
        "--circuit",
        circuit,
        "--json",
    ])
    .await;
    road.has("warehouse", 4).await;
    road.town.settled().await;
    let delivery = road.asked(&["show", &ids[0], "--json"]).await;
    assert_eq!(
        delivery[0]["messages"][0]["delivery"]["state"], "delivered",
        "{delivery:?}"
    );
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(
        metrics.contains("toa_outbox_cursor_lag_seconds{"),
        "{metrics}"
    );
    assert!(sidecar.stop().await.success());
    road.asked(&["sinks", "remove", "warehouse", "--json"])
        .await;
    assert!(!state::is_registered(&road.town.database, "warehouse").await);
    let cursor = state::cursor(&road.town.rows(), "warehouse").await;
    assert!(cursor.is_none(), "should it come back, it begins anew");
}

/// Each is read from a change stream of its own, and a read that waits for something new has a connection for as long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_collections_in_order_delay_nobody() {
    // On the shared server, each of the 101 change streams would scan every other test's writes.
    let mongo = ReplicaSet::start(1).await;
    let mut road = Road::on(Town::on(&mongo, &servers().await.rabbit.uri()).await).await;
    road.town.interval = Duration::from_secs(60);
    // Startup saturates two cores, and a shorter lease would expire during it.
    road.town.beat = Duration::from_secs(3);
    let names = (0..100).map(|n| format!("{}_{n}_outbox", road.town.pots));
    let names: Vec<String> = names.collect();
    let consumer = road.town.consumer().await;
    for name in &names {
        let rows: Collection<Document> = road.town.database.collection(name);
        rows.insert_one(row(doc! { "n": 1 }).1).await.unwrap();
    }
    road.town.write(1).await;
    road.settings(&road.sink("warehouse", "order = \"commit\""));
    let mut settings = road.town.settings();
    settings.push(("CONFIG", road.file().display().to_string()));
    let sidecar = Sidecar::start(&settings);
    road.town.change().await;
    sidecar.says("follows outbox collections").await;
    road.town.owned(&sidecar).await;
    // By then the streams are open, of which there is one for each.
    road.has("warehouse", 102).await;
    let unanswered = || sidecar.said("no answer within").len();
    let (before, mut slowest) = (unanswered(), Duration::ZERO);
    for written in 3..23 {
        let begun = Instant::now();
        road.town.change().await;
        consumer.wait_for(written, PATIENCE).await;
        road.has("warehouse", 100 + written).await;
        road.town.settled().await;
        slowest = slowest.max(begun.elapsed());
    }
    println!("the slowest of 20 took {slowest:?}");
    // Far below the interval, after which each would be found anyway.
    assert!(slowest < Duration::from_secs(20), "{slowest:?}");
    assert_eq!(unanswered(), before, "nobody waits for a connection");
    assert!(sidecar.stop().await.success());
}

/// Breaks what a pump has to read of the row, until it is given its event again.
async fn unreadable(town: &Town) -> (String, Document) {
    let (id, whole) = row(doc! { "material": "iron" });
    let mut broken = whole.clone();
    broken
        .get_document_mut("event")
        .unwrap()
        .insert("state", "a text");
    town.rows().insert_one(broken).await.unwrap();
    (id, whole)
}

/// An audit waits for it, since it is to have no hole; the other goes on.
#[tokio::test]
async fn a_row_that_is_mended_reaches_ordered_sinks() {
    let road = Road::new().await;
    let text =
        road.sink("warehouse", "order = \"commit\"") + &road.sink("audit", "order = \"audit\"");
    road.town.write(1).await;
    let sidecar = road.start(&text);
    road.has("warehouse", 1).await;
    road.has("audit", 1).await;
    let (id, whole) = unreadable(&road.town).await;
    road.town.write(3).await;
    road.has("warehouse", 4).await;
    let event = whole.get_document("event").unwrap();
    let rows = road.town.rows();
    let mended = rows.update_one(
        doc! { "_id": whole.get("_id") },
        doc! { "$set": { "event": event } },
    );
    assert_eq!(mended.await.unwrap().modified_count, 1);
    for sink in ["warehouse", "audit"] {
        road.has(sink, 5).await;
        assert!(road.rows(sink).contains(&id));
    }
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn rows_that_integrity_kept_back_reach_ordered_sinks_without_it() {
    let road = Road::new().await;
    let sinks =
        road.sink("warehouse", "order = \"commit\"") + &road.sink("audit", "order = \"audit\"");
    let pots = |more| road.pots("\"created\"", more) + &sinks;
    // Registers the sinks, so that the rows are owed to them.
    let strict = road.start(&pots("integrity = true"));
    road.town.owned(&strict).await;
    road.town.write(5).await;
    let whole = sealed(row(doc! { "material": "iron" }).1);
    road.town.rows().insert_one(whole).await.unwrap();
    road.has("warehouse", 1).await;
    assert!(strict.stop().await.success());
    let lenient = road.start(&pots(""));
    road.has("warehouse", 6).await;
    road.has("audit", 6).await;
    road.town.settled().await;
    assert!(lenient.stop().await.success());
}

/// Written before the sink began, it is not the sink's, though it is due after.
#[tokio::test]
async fn a_row_of_before_that_is_due_later_is_not_kept_for_a_sink_that_begins_now() {
    let road = Road::new().await;
    let (_, mut later) = row(doc! { "material": "iron" });
    let now = bson::DateTime::now().timestamp_millis();
    later.extend(doc! { "_id": "tells no time", "pending": now + 5_000 });
    road.town.rows().insert_one(later).await.unwrap();
    let sidecar = road.start(&road.sink("search", "order = \"commit\"\nstart = \"now\""));
    road.town.owned(&sidecar).await;
    let id = road.town.change().await;
    road.has("search", 1).await;
    assert!(road.rows("search").contains(&id));
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

/// A sink that gives nothing up, and one row of three that its label cannot render.
async fn stuck(road: &Road) -> (Sidecar, Document) {
    let label = "[[component.label]]\nname = \"hot\"\npayload = \"{'t': state.temperature}\"";
    let sink = road.sink_of(
        "warehouse",
        "\"*.hot\"",
        "order = \"commit\"\nretry = \"forever\"",
    );
    let mut settings = road.settings(&(road.pots("", label) + &sink));
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    road.town.owned(&sidecar).await;
    let rows = [
        doc! { "temperature": 20 },
        doc! { "temp": 20 },
        doc! { "temperature": 20 },
    ];
    let rows = rows.map(|state| row(state).1);
    // One by one, in this order.
    for row in &rows {
        road.town.rows().insert_one(row).await.unwrap();
    }
    road.has("warehouse", 1).await;
    let [_, cold, _] = rows;
    (sidecar, cold)
}

#[tokio::test]
async fn what_holds_up_an_ordered_sink_is_named_once() {
    let road = Road::new().await;
    let (sidecar, cold) = stuck(&road).await;
    let id = match cold.get("_id") {
        Some(bson::Bson::Binary(id)) => uuid::Uuid::from_slice(&id.bytes).unwrap().to_string(),
        other => panic!("{other:?}"),
    };
    sidecar.says(&id).await;
    let since = async || {
        let listed = road.asked(&["status", "--json"]).await;
        let sink = listed.iter().find(|line| line["troubles"].is_array())?;
        let trouble = &sink["troubles"][0];
        let is_named = trouble["reason"].to_string().contains(&id);
        is_named.then(|| trouble["since"].as_str().expect("a time").to_owned())
    };
    // The sidecar logs the row first and saves the failure to the registry afterwards.
    let held_up = eventually(PATIENCE, "`status` names the row", async || since().await).await;
    let before = sidecar.said("").len();
    // Time is the subject: whoever begins anew each second says so each second.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let more = sidecar.said("").split_off(before);
    assert!(more.len() <= 2, "{more:#?}");
    assert_eq!(since().await, Some(held_up));
    let mended = doc! { "$set": { "event.state.temperature": 20 } };
    let of = doc! { "_id": cold.get("_id") };
    road.town.rows().update_one(of, mended).await.unwrap();
    road.has("warehouse", 3).await;
    road.town.settled().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn the_lag_of_an_ordered_sink_that_is_held_up_grows() {
    let road = Road::new().await;
    let (sidecar, _) = stuck(&road).await;
    eventually(PATIENCE, "it lags behind by two seconds", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let lag = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
        let mut lags = metrics
            .lines()
            .filter(|line| line.starts_with("toa_outbox_cursor_lag_seconds{"));
        lags.any(|line| lag(line).is_some_and(|lag| lag >= 2.0))
    })
    .await;
    assert!(sidecar.stop().await.success());
}
