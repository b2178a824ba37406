//! The rows of a renamed outbox are delivered under the name that they were written for.

use bson::{DateTime, Document, doc};
use test_support::{
    Fixture, OUTBOX, Sidecar, Store, TIMEOUT, eventually,
    features::restore::{declare, manifest, new_fixture, wait_names},
    store_test,
};

const ROTATED: &str = "orders_old_outbox";
const WAITING: &str = "it was renamed from orders_outbox, so its rows wait";

/// The year 9999, in milliseconds.
const NEVER: i64 = 253_370_764_800_000;

/// Returns a fixture whose sink `placed` selects the returned event, and whose sinks have run.
async fn relayed(is_declared: bool) -> (Fixture, String, Sidecar) {
    let mut fixture = new_fixture().await;
    let component = fixture.component();
    let event = format!("{component}.placed");
    fixture.add_sink("placed", &format!("events = ['{event}']"));
    if is_declared {
        declare(&mut fixture, &component);
    }
    let (ids, sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("placed", &ids).await;
    fixture.wait_listed("", 0).await;
    (fixture, event, sidecar)
}

/// Renames the outbox, and puts a new one with one row in its place.
async fn rotate(fixture: &Fixture, to: &str) -> Vec<String> {
    fixture.rename(to).await;
    fixture.writable(OUTBOX).await.write(1).await
}

/// Runs the command that the issue of a renamed outbox quotes.
async fn give_name(fixture: &Fixture) {
    let status = fixture.run("status").await;
    let command = status.line(WAITING).split('`').nth(1).unwrap();
    fixture.run(command.trim_start_matches("toa-outbox")).await;
}

/// Follows "Rotating an outbox" in `docs/operations/backup.md`.
async fn move_back(fixture: &Fixture, from: &str) {
    match &fixture.store {
        Store::Mongo(database) => {
            let rows = database.collection::<Document>(from);
            let unfinished =
                doc! { "publishedAt": { "$in": [null, DateTime::from_millis(NEVER)] } };
            let merge = [doc! { "$match": &unfinished }, doc! { "$merge": OUTBOX }];
            rows.aggregate(merge).await.unwrap();
            rows.delete_many(unfinished).await.unwrap();
        }
        Store::Sql(database) => {
            let columns = "event_id, name, payload, content_type, payload_bytes, headers, msg_key, \
                           not_before, digest";
            let unfinished = format!("FROM {from} WHERE state < 3 OR done_at = {NEVER}");
            let select = format!("SELECT {columns} {unfinished} ORDER BY id");
            let insert = format!("INSERT INTO {OUTBOX} ({columns}) {select}");
            database.execute(&insert).await;
            database.execute(&format!("DELETE {unfinished}")).await;
        }
    }
}

async fn assert_released(fixture: &Fixture, ids: &[String], event: &str) {
    for sink in ["placed", "all"] {
        assert_eq!(wait_names(fixture, sink, ids).await, [event]);
    }
    let status = fixture.run("status").await;
    assert!(!status.stdout.contains(WAITING), "{status:?}");
}

#[store_test(mongodb, sql, every_store)]
async fn rotated_outbox_waits_for_its_name() {
    let (fixture, event, sidecar) = relayed(false).await;
    assert!(sidecar.stop().await.success());
    let waiting = fixture.write(5).await;
    let later = rotate(&fixture, ROTATED).await;

    let sidecar = fixture.start();
    fixture.wait_received("placed", &later).await;
    let log = sidecar.wait_for_log(WAITING).await;
    assert!(log.contains("cannot relay an outbox"), "{log}");
    assert!(!fixture.received("all").contains(&waiting[0]));
    fixture.try_run(&["init", ROTATED]).await.assert_code(1);

    give_name(&fixture).await;
    assert_released(&fixture, &waiting, &event).await;
}

/// The second collection has no indexes or validator, because a writer has created it.
#[store_test(mongodb)]
async fn outbox_is_rotated_twice_under_a_running_relay() {
    let (fixture, event, sidecar) = relayed(false).await;
    let later = rotate(&fixture, "orders_2025_outbox").await;
    fixture.wait_received("placed", &later).await;
    eventually(TIMEOUT, "the new collection is recorded", async || {
        let record = manifest(&fixture).await.unwrap();
        record.get_array("ids").unwrap().len() == 2
    })
    .await;
    let status = fixture.run("status").await;
    status.line("all of its rows are finished");

    rotate(&fixture, "orders_2026_outbox").await;
    let waiting = fixture.sibling("orders_2026_outbox").write(5).await;
    sidecar.wait_for_log("skipping outbox orders_2026").await;
    give_name(&fixture).await;
    assert_released(&fixture, &waiting, &event).await;
}

/// A name would not help: nothing discovers the outbox, or its sinks are declared for the other.
#[store_test(mongodb, sql, every_store)]
async fn rows_that_no_relay_can_reach_are_reported() {
    let check = async |is_declared, rotated| {
        let (fixture, event, sidecar) = relayed(is_declared).await;
        assert!(sidecar.stop().await.success());
        let waiting = fixture.write(5).await;
        rotate(&fixture, rotated).await;

        let status = fixture.run("status").await;
        let issue = status.line(WAITING);
        assert!(issue.contains(rotated) && issue.contains("move"), "{issue}");
        move_back(&fixture, rotated).await;
        let _sidecar = fixture.start();
        assert_released(&fixture, &waiting, &event).await;
    };
    tokio::join!(check(false, "orders_outbox_2026"), check(true, ROTATED));
}

#[store_test(mongodb, sql, every_store)]
async fn rows_that_wait_for_a_consumer_are_reported_and_moved_back() {
    let fixture = Fixture::new().await.with_broker().await;
    let sidecar = fixture.start();
    fixture.emit("viewed", 3).await;
    fixture.wait_listed("--state skipped", 3).await;
    assert!(sidecar.stop().await.success());
    rotate(&fixture, "orders_archive").await;

    fixture.run("status").await.line("so its rows wait");
    move_back(&fixture, "orders_archive").await;
    let status = fixture.run("status").await;
    assert!(!status.stdout.contains(WAITING), "{status:?}");

    let consumer = fixture.consumer("viewed").await;
    let _sidecar = fixture.start();
    consumer.wait_for(3, TIMEOUT).await;
}

#[store_test(mongodb, sql)]
async fn declaring_relay_warns_while_rows_wait_in_a_renamed_outbox() {
    let (fixture, _, sidecar) = relayed(true).await;
    assert!(sidecar.stop().await.success());
    fixture.write(1).await;
    rotate(&fixture, ROTATED).await;

    let sidecar = fixture.start();
    let wait_for_warning = async |is_expected: bool| {
        eventually(TIMEOUT, "/readyz is up to date", async || {
            let (status, body) = sidecar.get("/readyz").await;
            status == 200 && body.contains("renamed outbox") == is_expected
        })
        .await;
    };
    wait_for_warning(true).await;
    sidecar.wait_for_log(WAITING).await;
    move_back(&fixture, ROTATED).await;
    wait_for_warning(false).await;
}

/// The renamed outbox is tied to the former one by its component name, by the rename, or by both.
#[store_test(mongodb, sql, every_store)]
async fn sink_that_starts_now_skips_no_row_that_waited_for_it() {
    const START_NOW: &str = "order = 'commit'\nstart = 'now'";
    let check = async |init: Option<&str>, component: Option<&str>| {
        let mut fixture = new_fixture().await;
        fixture.add_sink("commit", START_NOW);
        let (sinks, namespace) = (fixture.config.clone(), fixture.name.clone());
        declare(&mut fixture, &format!("{namespace}.orders"));
        let sidecar = fixture.start();
        sidecar.wait_for_log("sink is active").await;
        assert!(sidecar.stop().await.success());
        let waiting = fixture.write(2).await;
        rotate(&fixture, ROTATED).await;

        if let Some(name) = init {
            let name = format!("{namespace}.{name}");
            fixture.run(&["init", ROTATED, "--name", &name]).await;
        }
        fixture.config = sinks;
        fixture.add_sink("new", START_NOW);
        if let Some(name) = component {
            declare(&mut fixture, &format!("{namespace}.{name}"));
            fixture.config += &format!("outbox = '{ROTATED}'\n");
        }
        let _sidecar = fixture.start();
        for sink in ["all", "commit"] {
            fixture.wait_received(sink, &waiting).await;
        }
        fixture.sibling(ROTATED).wait_published().await;
        let received = fixture.received("new");
        assert!(waiting.iter().all(|id| !received.contains(id)));
    };
    check(Some("orders"), Some("orders")).await;
    check(None, Some("orders")).await;
    check(None, Some("purchases")).await;
    check(Some("orders"), None).await;
}

#[store_test(mongodb, sql)]
async fn sink_can_be_resumed_and_removed_after_its_outbox_was_renamed() {
    let (mut fixture, _, sidecar) = relayed(true).await;
    assert!(sidecar.stop().await.success());
    fixture.rename(ROTATED).await;
    fixture.config += &format!("outbox = '{ROTATED}'\n");

    let pause = "sinks pause placed --reason rotation";
    let paused = fixture.run(pause).await.stdout;
    let circuit = paused.split_whitespace().last().unwrap();
    let resume = ["sinks", "resume", "placed", "--circuit", circuit];
    fixture.run(&resume).await.line("resumed");
    let output = fixture.run("sinks remove placed").await;
    output.line(&format!("({OUTBOX}): removed"));
}
