//! Actions do what was reviewed, once, and report their true result.

use bson::doc;
use serde_json::Value;
use test_support::{EVENT, Fixture, Reply, event, eventually, state, store_test};

use super::{Console, TIMEOUT, WRITE_TOKEN, browser::Browser, events, http::Client};

/// Returns a console whose sink is running, and has `count` dead letters.
async fn with_dead_letters(count: usize) -> Console {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(count).await;
    console
}

async fn review(console: &Console, query: &str) -> Browser {
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser
        .open(&console.page(&format!("/review?{query}")))
        .await;
    browser
}

async fn uncheck_canary(browser: &Browser) {
    let script = "document.querySelector('[name=canary]').checked = false";
    browser.eval(script).await.unwrap();
}

/// Starts an action through the API, and returns its id.
pub(super) async fn start(console: &Console, form: &str) -> String {
    let client = Client::bearer(console, WRITE_TOKEN);
    let response = client.post("/api/actions", form).await;
    assert_eq!(response.status, 200, "{}", response.body);
    let started: Value = serde_json::from_str(&response.body).unwrap();
    started["id"].as_str().unwrap().to_owned()
}

/// Waits until the action `id` has ended, and returns its entry.
pub(super) async fn result(console: &Console, id: &str) -> Value {
    eventually(TIMEOUT, "the action ends", async || {
        let entry = console.json(&format!("/api/actions?id={id}")).await[0].take();
        entry["outcome"].is_string().then_some(entry)
    })
    .await
}

async fn count_actions(console: &Console) -> usize {
    console.json("/api/actions").await.as_array().unwrap().len()
}

#[store_test(mongodb, sql)]
async fn malformed_request_is_refused_and_changes_nothing() {
    let console = with_dead_letters(2).await;
    let client = Client::bearer(&console, WRITE_TOKEN);

    for (query, form, name) in [
        ("", "action=discard&sink=shop&id=", "id"),
        ("", "action=discard&sink=shop&key=%20", "key"),
        ("", "action=discard&sink=shop&older_than", "older_than"),
        ("", "action=discard&sink=shop&state=", "state"),
        ("", "action=discard&all=0", "all"),
        ("", "action=discard&all=false", "all"),
        ("", "action=discard", "all"),
        ("", "action=discard&sink=shop&sink=other", "sink"),
        ("", "action=discard&action=replay&sink=shop", "action"),
        ("", "action=discard&outbox=unknown_outbox", "outbox"),
        ("?id=7", "action=discard&sink=shop", "id"),
        ("", "action=replay&sink=shop&canary=0", "canary"),
        ("", "action=replay&sink=shop&max_rows=", "max_rows"),
        ("", "action=replay&sink=shop&max_rows=ten", "max_rows"),
        ("", "action=replay&sink=shop&circuit=7", "circuit"),
        ("", "action=pause", "sink"),
        ("", "action=pause&sink=shop&state=dead", "state"),
        ("", "action=resume&sink=shop", "circuit"),
        ("", "action=resume&sink=shop&circuit=7&all=1", "all"),
        ("", "action=discard&sink=shop&stop=", "action"),
    ] {
        let response = client.post(&format!("/api/actions{query}"), form).await;
        assert_eq!(response.status, 400, "{form}: {}", response.body);
        let is_named = response.body.contains(&format!("`{name}`"));
        assert!(is_named, "{form}: {}", response.body);
    }
    let preview = client.get("/review?action=discard&sink=shop&id=").await;
    assert_eq!(preview.status, 400);
    for path in [
        "/api/failures?sink=shop",
        "/api/status?sink=shop",
        "/api/sinks?sink=shop",
        "/api/row?id=7&sink=shop",
        "/api/actions?before=yesterday",
    ] {
        assert_eq!(client.get(path).await.status, 400, "{path}");
    }

    assert_eq!(console.dead().await.len(), 2);
    assert_eq!(count_actions(&console).await, 0);
}

#[store_test(mongodb, sql)]
async fn double_click_replays_once() {
    let console = with_dead_letters(30).await;
    let browser = review(&console, "action=replay&sink=shop").await;
    browser.fill("max_rows", "10").await;
    uncheck_canary(&browser).await;

    // A browser may merge two quick clicks, so the first is sent as the request that it makes.
    let script = "(() => {
        const form = document.querySelector('main form');
        const body = new URLSearchParams(new FormData(form));
        fetch('/actions', { method: 'POST', body, keepalive: true });
        return fetch('/actions', { method: 'POST', body }).then((response) => response.status);
    })()";
    assert_eq!(browser.eval(script).await, Some(200.into()));
    browser.click("Replay 30").await;

    browser.wait_for("10 delivered; 20 remaining").await;
    assert_eq!(count_actions(&console).await, 1);
    assert_eq!(console.dead().await.len(), 20);
}

#[store_test(mongodb, sqlite)]
async fn request_id_stands_for_one_action() {
    let console = with_dead_letters(3).await;
    let form = "action=replay&sink=shop&max_rows=1&request_id=7";
    assert_eq!(start(&console, form).await, start(&console, form).await);

    let client = Client::bearer(&console, WRITE_TOKEN);
    let other = client.post("/api/actions", "action=discard&sink=shop&request_id=7");
    assert_eq!(other.await.status, 409);
    assert_eq!(count_actions(&console).await, 1);
}

#[store_test(mongodb, sql)]
async fn form_asks_again_if_more_rows_match_than_were_reviewed() {
    let console = Console::new().await;
    console.publish_row().await;
    // These rows are older than the review, but fail only after it.
    let later = bson::DateTime::from_millis(test_support::now_millis() + 3_600_000);
    let failed = state::retrying_fields("shop/*", later);
    let mut rows = events(3);
    console.insert_with(rows.split_off(1), failed.clone()).await;
    let browser = review(&console, "action=discard&sink=shop&state=retrying").await;
    browser.wait_for("2 retrying deliveries will be").await;
    console.insert_with(rows, failed).await;

    browser.click("Discard 2").await;
    browser.wait_for("than the 2 that you reviewed").await;
    assert_eq!(console.failed().await.len(), 3);
    browser.click("Discard 3").await;
    browser.wait_for("3 discarded").await;

    console.seed_dead(2).await;
    let id = start(&console, "action=discard&sink=shop&reviewed=1").await;
    assert_eq!(result(&console, &id).await["status"], "failed");
    assert_eq!(console.dead().await.len(), 2);
}

#[store_test(mongodb, sql)]
async fn form_asks_for_approval_once_the_backlog_needs_it() {
    let fixture = Fixture::new().await;
    fixture.pause("shop").await;
    fixture.write(90).await;
    let console = Console::start(fixture).await;
    console
        .sidecar
        .wait_page("/api/sinks", 200, "circuit")
        .await;

    let circuit = console.pause_state("shop").await.unwrap().circuit;
    let query = format!("action=resume&sink=shop&circuit={circuit}");
    let browser = review(&console, &query).await;
    browser.wait_for("90 backlog rows will resume").await;
    console.write(20).await;

    browser.click("Resume").await;
    browser.wait_for("Enter who has approved it").await;
    assert!(console.pause_state("shop").await.is_some());
    browser.fill("approval", "Jürgen Müller").await;
    browser.click("Resume").await;
    browser.wait_for("sink resumed").await;
    browser.wait_for("approved by Jürgen Müller").await;
    console.wait_distinct("shop", 110).await;
}

#[store_test(mongodb, sql)]
async fn replay_that_fails_again_is_not_completed() {
    let console = with_dead_letters(3).await;
    let spared = console.dead().await[0].row.clone();
    console.hook.respond_with(|_| Reply::status(422));
    let browser = review(&console, "action=replay&sink=shop").await;
    uncheck_canary(&browser).await;
    browser.click("Replay 3").await;
    browser.wait_for("failed 3 dead-lettered again").await;
    assert_eq!(browser.texts(".badge.bad").await, ["failed"]);

    let id = start(&console, "action=replay&sink=shop&canary=1").await;
    let entry = result(&console, &id).await;
    assert_eq!(
        (&entry["status"], &entry["affected"]),
        (&"failed".into(), &1.into())
    );
    let outcome = entry["outcome"].as_str().unwrap();
    assert!(
        outcome.starts_with("1 dead-lettered again; 2 remaining"),
        "{outcome}"
    );

    console.hook.respond_with(move |request| {
        Reply::status(if request.header("toa-row") == spared {
            204
        } else {
            422
        })
    });
    let id = start(&console, "action=replay&sink=shop").await;
    let entry = result(&console, &id).await;
    assert_eq!(entry["status"], "partly-failed");
    assert_eq!(entry["outcome"], "1 delivered; 2 dead-lettered again");
}

/// Returns a console whose replay has changed five rows, and waits for the last two to be sent.
async fn with_unfinished_replay() -> (Console, String) {
    let console = Console::new().await;
    console.publish_row().await;
    let ids = console.insert_dead(events(5), "shop/*").await;
    let slow = ids[3..].to_vec();
    console.hook.respond_with(move |request| {
        let reply = Reply::status(204);
        if slow.iter().any(|id| id == request.header("toa-row")) {
            Reply::Delayed(TIMEOUT, reply.into())
        } else {
            reply
        }
    });

    let id = start(&console, "action=replay&sink=shop").await;
    console.wait_received("shop", &ids[..3]).await;
    eventually(TIMEOUT, "three rows are recorded", async || {
        console.dead().await.is_empty() && console.unpublished().await == 2
    })
    .await;
    (console, id)
}

#[store_test(mongodb, sql)]
async fn stopped_replay_names_who_stopped_it_and_counts_what_was_sent() {
    let (console, id) = with_unfinished_replay().await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page("/actions")).await;
    browser.click("Stop").await;

    browser
        .wait_for("stopped by anna; 3 delivered; 2 still pending")
        .await;
    assert_eq!(result(&console, &id).await["status"], "stopped");
}

#[store_test(mongodb, sql, nightly)]
async fn replay_shows_as_interrupted_after_a_restart() {
    let (console, _) = with_unfinished_replay().await;
    let Console { base, sidecar, .. } = console;
    sidecar.kill();

    let console = Console::start(base).await;
    let browser = console.browse("/actions").await;
    browser.wait_for("interrupted").await;
    browser.wait_for("at least 5 of 5 deliveries").await;
}

/// No relay serves the sink, so the command waits for its canary.
#[store_test(mongodb, sql)]
async fn command_is_stopped_from_the_console() {
    let console = Console::new().await;
    console.register("till/*").await;
    console.insert_dead(events(3), "till/*").await;
    let replay = tokio::spawn(console.try_run("replay --sink till --canary"));
    console.wait_dead(2).await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page("/actions")).await;
    browser.click("Stop").await;
    browser.wait_for("stopped by anna; replayed 1 row").await;
    replay.await.unwrap().assert_code(1).line(", 2 remaining");
}

#[store_test(mongodb, sql)]
async fn audit_log_says_who_did_what_to_which_rows() {
    let console = Console::new().await;
    console.publish_row().await;
    let rows = (0..5).map(|order| event(EVENT, doc! { "order": order }));
    let ids = console.insert_dead(rows.collect(), "shop/*").await;
    let condition = "payload.order=4";
    let approval = "Jürgen Müller";
    console
        .run(&[
            "replay",
            "--sink",
            "shop",
            "--where",
            condition,
            "--approval",
            approval,
        ])
        .await;
    let form = format!("action=discard&id={}", ids[..4].join("&id="));
    result(&console, &start(&console, &form).await).await;

    let browser = console.browse("/actions").await;
    browser
        .wait_for(&format!(
            "replay the dead letters to sink shop in outbox {}, with \"4\" in the field \
             event.payload.order; approved by Jürgen Müller",
            console.component()
        ))
        .await;
    browser.wait_for("discard the dead letters of 4 rows").await;
    assert_eq!(browser.row_ids().await, ids[..4]);
}

#[store_test(mongodb, sqlite)]
async fn counts_of_a_command_stay_visible_without_payloads() {
    let console = Console::start(Fixture::new().await.with("CONSOLE_PAYLOADS", 0)).await;
    console.publish_row().await;
    console.seed_dead(5).await;
    console.run("replay --sink shop --max-rows 2").await;

    let outcome = console.json("/api/actions").await[0]["outcome"].take();
    assert_eq!(
        outcome,
        "replayed 2 rows; 0 deliveries unchanged, 3 remaining"
    );
}

#[store_test(mongodb, sql, nightly)]
async fn audit_log_is_paged_while_actions_are_added() {
    let console = Console::new().await;
    console.publish_row().await;
    let pause = async |number| {
        start(
            &console,
            &format!("action=pause&sink=shop&reason=r{number}."),
        )
        .await
    };
    for number in 0..101 {
        pause(number).await;
    }

    let browser = console.browse("/actions").await;
    browser.wait_for("reason r100.").await;
    let page = console.json("/api/actions").await;
    let older = browser.eval("document.querySelector('a[href*=before]').href");
    let older = older.await.unwrap();
    pause(101).await;

    browser.open(older.as_str().unwrap()).await;
    browser.wait_for("reason r0.").await;
    assert_eq!(browser.texts("tbody tr").await.len(), 1);
    let last = page[99]["id"].as_str().unwrap();
    let rest = console.json(&format!("/api/actions?before={last}")).await;
    assert_eq!(rest.as_array().unwrap().len(), 1);
    assert_eq!(rest[0]["subject"], "sink shop, reason r0.");
}
