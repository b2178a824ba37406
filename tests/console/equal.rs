//! Every number on a page is the one that the command says, and the one that the database holds.

use std::process::Stdio;

use bson::{DateTime, doc};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::{
    browser::Browser,
    process::PATIENCE,
    stage::Stage,
    support::{Reply, eventually, state},
    town::row,
};

/// What a command says, one document a line.
async fn said(stage: &Stage, command: &[&str]) -> Vec<Value> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    program.args(command).arg("--json");
    program.env("TOA_OUTBOX_MONGODB", &stage.town.mongodb);
    let output = program.output().await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().map(serde_json::from_str);
    lines.collect::<Result<_, _>>().unwrap()
}

async fn shown(browser: &Browser, stage: &Stage, path: &str) -> Value {
    browser.open(&stage.page(path)).await;
    serde_json::from_str(&browser.text().await).expect("JSON")
}

#[tokio::test]
async fn the_page_the_command_and_the_database_say_the_same() {
    let stage = Stage::new().await;
    let browser = Browser::start().await;
    stage
        .hook
        .answers(|asked| match asked.text().contains("clay") {
            true => Reply::status(400),
            false => Reply::status(500),
        });
    stage.town.write(7).await;
    let rows = stage.town.rows();
    let clay = (0..4).map(|_| row(doc! { "material": "clay" }).1);
    rows.insert_many(clay).await.unwrap();
    eventually(
        PATIENCE,
        "four are dead, and seven are tried again",
        async || {
            let failed = state::failed(&rows).await;
            let dead = failed.iter().filter(|one| one.is_dead).count();
            (failed.len() - dead, dead) == (7, 4)
        },
    )
    .await;
    let waiting = rows.count_documents(doc! { "published": false });
    assert_eq!(waiting.await.unwrap(), 7);

    // The console caches the status and the failures at startup, each for its own time.
    let all = eventually(PATIENCE, "the status is up to date", async || {
        let all = shown(&browser, &stage, "/api/status").await;
        let is_current = all["sinks"][0]["dead"] == 4;
        is_current.then_some(all)
    })
    .await;
    let command = said(&stage, &["status"]).await;
    for (field, number) in [("unpublished", 7), ("published", 4)] {
        assert_eq!(all["collections"][0][field], number, "{all}");
        assert_eq!(command[0][field], number, "{command:?}");
    }
    for (field, number) in [("outstanding", 7), ("retrying", 7), ("dead", 4)] {
        assert_eq!(all["sinks"][0][field], number, "{all}");
        assert_eq!(command[1][field], number, "{command:?}");
    }
    let failures = eventually(PATIENCE, "the failures are up to date", async || {
        let failures = shown(&browser, &stage, "/api/failures").await;
        let is_current = failures[1]["deliveries"] == 4;
        is_current.then_some(failures)
    })
    .await;
    let command = said(&stage, &["status"]).await;
    let command: Vec<Value> = command
        .iter()
        .filter_map(|line| line.get("failure").cloned())
        .collect();
    let told = |failures: &[Value]| -> Vec<(Value, Value, Value)> {
        let fields = failures.iter().map(|one| {
            let field = |name: &str| one[name].clone();
            (field("deliveries"), field("state"), field("reason"))
        });
        fields.collect()
    };
    let failures = told(failures.as_array().unwrap());
    assert_eq!(failures, told(&command));
    let numbers: Vec<&Value> = failures.iter().map(|(number, ..)| number).collect();
    assert_eq!(numbers, [7, 4], "{failures:?}");
    for (state, number) in [
        ("waiting", 7),
        ("failing", 7),
        ("dead", 4),
        ("published", 0),
    ] {
        let listed = shown(&browser, &stage, &format!("/api/rows?state={state}")).await;
        assert_eq!(listed["rows"].as_array().unwrap().len(), number, "{state}");
    }
}

/// Ten thousand are counted of a kind.
#[tokio::test]
async fn a_number_says_that_there_may_be_more() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let rows = stage.town.rows();
    let dead = |_| {
        let (_, mut row) = row(doc! {});
        row.extend(state::given_up(["shop/created"]));
        row
    };
    rows.insert_many((0..5001).map(dead)).await.unwrap();
    let others = (0..5001).map(|_| row(doc! {}).1).collect();
    state::insert_dead(&rows, others, "shop/created").await;
    let browser = Browser::start().await;
    browser.open(&stage.page("/")).await;
    browser.sees("10000 or more deliveries are dead").await;
    browser.sees("10\u{202f}000+").await;
    // By two reasons.
    browser.open(&stage.page("/failures")).await;
    browser.sees("5\u{202f}001+").await;
    browser.sees("4\u{202f}999+").await;
}

/// A script asks for the next page for as long as there are more rows.
#[tokio::test]
async fn no_page_comes_twice() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let rows = stage.town.rows();
    let dead = (0..150).map(|_| row(doc! {}).1).collect();
    state::insert_dead(&rows, dead, "shop/created").await;
    let done = |_| {
        let (_, mut row) = row(doc! {});
        row.extend(state::done(DateTime::now()));
        row
    };
    rows.insert_many((0..10_200).map(done)).await.unwrap();
    let browser = Browser::start().await;
    let listed = shown(&browser, &stage, "/api/rows?state=dead&page=2").await;
    assert_eq!(listed["rows"].as_array().unwrap().len(), 50);
    assert_eq!(listed["more"], false);

    let last = "/rows?state=published&page=100";
    let listed = shown(&browser, &stage, &format!("/api{last}")).await;
    assert_eq!(listed["more"], true);
    let beyond = shown(&browser, &stage, "/api/rows?state=published&page=101").await;
    let problem = beyond["problem"].as_str().expect("no rows");
    assert!(problem.contains("toa-outbox list"), "{problem}");
    browser.open(&stage.page(last)).await;
    browser.sees("Narrow the search").await;
}

/// They owe nothing, and do not say any more to whom they were owed.
#[tokio::test]
async fn published_rows_are_found_whatever_sink_is_chosen() {
    let stage = Stage::new().await;
    let id = stage.publish_row().await;
    let browser = Browser::start().await;
    let search = "/rows?state=published&sink=shop&label=created";
    browser.open(&stage.page(search)).await;
    browser.sees("not searched by sink").await;
    browser.sees(&id).await;
}

/// Somebody who searches once more, and then discards all that fit, must not discard those of other sinks.
#[tokio::test]
async fn a_search_keeps_its_sink_though_that_was_removed() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let dead = vec![row(doc! {}).1];
    state::insert_dead(&stage.town.rows(), dead, "gone/created").await;
    let browser = Browser::start().await;
    browser
        .open(&stage.page("/rows?state=dead&sink=gone"))
        .await;
    browser.sees("gone/created").await;
    assert_eq!(chosen(&browser).await, Some(json!("gone")));
}

#[tokio::test]
async fn the_number_of_what_is_tried_again_leads_to_the_rows_of_that_sink() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let browser = Browser::start().await;
    browser.open(&stage.page("/sinks")).await;
    browser.sees("Tried again").await;
    let click = "document.querySelector('td[data-label=\"Tried again\"] a').click()";
    browser.value(click).await;
    browser.sees("They are looked for among").await;
    assert_eq!(chosen(&browser).await, Some(json!("shop")));
}

/// The sink that the search is for, as its form says.
async fn chosen(browser: &Browser) -> Option<Value> {
    let sink = "document.querySelector('main [name=sink]').value";
    browser.value(sink).await
}

/// For a service with the library, which has no sidecar.
#[tokio::test]
async fn the_console_alone_shows_the_same() {
    let stage = Stage::new().await;
    stage.town.write(3).await;
    stage.town.settled().await;
    let mut program = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    program.args(["console", "--listen", "0"]);
    program.env("TOA_OUTBOX_MONGODB", &stage.town.mongodb);
    program.stderr(Stdio::piped()).kill_on_drop(true);
    let mut console = program.spawn().unwrap();
    let mut lines = BufReader::new(console.stderr.take().unwrap()).lines();
    let said = lines.next_line().await.unwrap().unwrap();
    let (_, address) = said.split_once("the console is at ").expect(&said);
    let browser = Browser::start().await;
    browser.open(address).await;
    browser.sees("All is well.").await;
    browser.sees("works").await;
}
