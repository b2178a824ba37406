//! With `console_payloads = false`, no response contains any part of an event.

use std::collections::BTreeSet;

use bson::{Document, doc};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use test_support::{
    Fixture, Reply, Sidecar, event, eventually, features::seeded::keyed, row, store_test, with,
};

use super::{Console, TIMEOUT, WRITE_TOKEN, http::Client};

const CANARY: &str = "xcanaryx";

/// Starts a console with sinks that reject, pause and are unavailable. On MongoDB, which has entity
/// changes, it also declares a label whose condition fails.
async fn start() -> Console {
    let base = Fixture::empty().await.named("tea.pots");
    let mut base = base.init().await.with("CONSOLE_PAYLOADS", 0);
    base.hook.respond_with(|request| {
        let (_, status) = request.request_line.split_once("/s").unwrap();
        Reply::body(status[..3].parse().unwrap(), CANARY)
    });
    if base.store.is_mongo() {
        base.declare("[[component.label]]\nname = 'hot'\nwhen = 'state[state.owner] == 1'");
    }
    let created = "tea.pots.created";
    for (name, events) in [("s400", "*"), ("s410", created), ("s503", created)] {
        base.add_sink(
            name,
            &format!("events = ['{events}']\ncapture_response = true"),
        );
    }
    Console::start(base).await
}

fn canary_row(console: &Console) -> Document {
    let payload = doc! { "owner": CANARY };
    let row = if console.store.is_mongo() {
        row(payload)
    } else {
        keyed(event("created", payload), CANARY)
    };
    let traceparent = format!("00-{CANARY}-b7ad6b7169203331-01");
    let headers = doc! { "user": CANARY, "traceparent": traceparent };
    with(row, doc! { "headers": headers, "key": CANARY })
}

/// Checks every page that links lead to, and its JSON. Returns the visited paths.
async fn crawl(client: &Client) -> BTreeSet<String> {
    let states = ["backlog", "retrying", "dead", "delivered", "skipped"];
    let mut queue = Vec::from(states.map(|state| format!("/rows?state={state}")));
    let unlinked = [
        "/",
        "/api/status",
        "/readyz",
        "/metrics",
        "/review?action=replay&sink=s410",
    ];
    queue.extend(unlinked.map(str::to_owned));
    let mut visited = BTreeSet::new();
    while let Some(path) = queue.pop() {
        if !visited.insert(path.clone()) {
            continue;
        }
        let body = client.get(&path).await.body;
        assert!(!body.contains(CANARY), "{path}: {body}");
        if body.starts_with("<!DOCTYPE") {
            queue.push(format!("/api{path}"));
        }
        for link in body.split("href=\"").skip(1) {
            let link = link.split(['"', '#']).next().unwrap();
            queue.extend(link.starts_with('/').then(|| link.replace("&amp;", "&")));
        }
    }
    visited
}

async fn get_json(client: &Client, path: &str) -> Value {
    serde_json::from_str(&client.get(path).await.body).unwrap()
}

/// Discards the dead letters that have the error `reason`, and returns their number.
async fn discard(client: &Client, reason: &str) -> u64 {
    let reason = utf8_percent_encode(reason, NON_ALPHANUMERIC);
    let form = format!("action=discard&sink=s400&reason={reason}");
    let response = client.post("/api/actions", &form).await;
    let action: Value = serde_json::from_str(&response.body).unwrap();
    let path = format!("/api/actions?id={}", action["id"].as_str().unwrap());
    eventually(TIMEOUT, "the action ends", async || {
        get_json(client, &path).await[0]["affected"].as_u64()
    })
    .await
}

#[store_test(mongodb, sql, nightly)]
async fn no_response_contains_event_data() {
    let console = start().await;
    let client = Client::bearer(&console, WRITE_TOKEN);
    console.insert(canary_row(&console)).await;

    // Wait until the canary is in a CEL error, a rejection, a pause and a health issue.
    let is_mongo = console.store.is_mongo();
    let errors = eventually(TIMEOUT, "all deliveries to s400 fail", async || {
        let failed = console.failed().await.into_iter();
        let failed = failed.filter(|it| it.route.starts_with("s400/"));
        let errors: Vec<String> = failed.map(|it| it.error).collect();
        (errors.len() == 1 + usize::from(is_mongo)).then_some(errors)
    })
    .await;
    assert!(errors.iter().all(|it| it.contains(CANARY)), "{errors:?}");
    let groups = eventually(TIMEOUT, "the console lists every failure", async || {
        let body = client.get("/api/failures").await.body;
        let expected = ["HTTP 400", "sink is paused", "s503"];
        let has_label = !is_mongo || body.contains("\"hot\"");
        (has_label && expected.iter().all(|it| body.contains(it))).then_some(body)
    })
    .await;
    let visited = crawl(&client).await;
    for page in ["/api/row?id=", "/api/review?", "/api/sinks", "/api/actions"] {
        assert!(visited.iter().any(|it| it.starts_with(page)), "{page}");
    }

    // A mask selects its failure group. The text does not, because that would confirm a guess.
    let text = errors.iter().find(|it| it.contains("HTTP 400")).unwrap();
    assert_eq!(discard(&client, text).await, 0);
    let page: Value = serde_json::from_str(&groups).unwrap();
    let groups = page["failures"].as_array().unwrap();
    let mut masks = groups.iter().filter_map(|group| group["reason"].as_str());
    let mask = masks.find(|mask| mask.contains("HTTP 400")).unwrap();
    assert_eq!(discard(&client, mask).await, 1);
    crawl(&client).await;
}

#[store_test(mongodb, sql)]
async fn saved_link_survives_a_restart_but_means_nothing_to_another_database() {
    let start = async || {
        let console = Console::start(Fixture::new().await.with("CONSOLE_PAYLOADS", 0)).await;
        console.publish_row().await;
        console.seed_dead(2).await;
        let browser = console.browse("/failures").await;
        browser.wait_for("[hidden ").await;
        let link = "document.querySelector('a.count').getAttribute('href')";
        let link = browser.eval(link).await.unwrap();
        (console, link.as_str().unwrap().to_owned())
    };
    let (Console { base, sidecar, .. }, link) = start().await;
    assert!(sidecar.stop().await.success());

    let console = Console::start(base).await;
    let browser = console.browse(&link).await;
    let mut listed = browser.row_ids().await;
    let mut dead = console.list_ids("--state dead").await;
    listed.sort();
    dead.sort();
    assert_eq!(listed, dead);

    // The tokens and the error are the same, so the mask depends on something else.
    assert_ne!(start().await.1, link);
}

#[store_test(mongodb, postgres)]
async fn replicas_show_the_same_masks() {
    let console = Console::start(Fixture::new().await.with("CONSOLE_PAYLOADS", 0)).await;
    let replica = console.base.start();
    console.publish_row().await;
    console.seed_dead(1).await;

    let mask = async |sidecar: &Sidecar| {
        let body = sidecar
            .wait_page("/api/rows?state=dead", 200, "[hidden ")
            .await;
        serde_json::from_str::<Value>(&body).unwrap()["rows"][0]["dead"][0]["error"].take()
    };
    let (first, second) = tokio::join!(mask(&console.sidecar), mask(&replica));
    assert!(first.is_string() && first == second, "{first} {second}");
}
