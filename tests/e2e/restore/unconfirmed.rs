//! A row that someone else has finished is not taken for delivered.

use bson::{Document, doc};
use futures::TryStreamExt;
use serde_json::Value;
use test_support::{Fixture, OUTBOX, Reply, Store, features::restore::new_fixture, store_test};

/// Finishes the unfinished rows as another pump would. Only some of those set the time.
async fn finish(fixture: &Fixture, is_dated: bool) {
    let now = bson::DateTime::now();
    match &fixture.store {
        Store::Mongo(_) => {
            let mut fields = doc! { "published": true };
            fields.extend(is_dated.then(|| ("publishedAt".to_owned(), now.into())));
            let rows = fixture.collection();
            let update = rows.update_many(doc! { "published": false }, doc! { "$set": fields });
            update.bypass_document_validation(true).await.unwrap();
        }
        Store::Sql(database) => {
            let time = is_dated.then(|| now.timestamp_millis().to_string());
            let time = time.as_deref().unwrap_or("NULL");
            let finished = "state = 3, delivery = coalesce(delivery, '{}')";
            let update = format!("UPDATE {OUTBOX} SET {finished}, done_at = {time}");
            database.execute(&format!("{update} WHERE state < 3")).await;
        }
    }
}

/// Returns the sorted ids of the rows that `list` shows with these options.
async fn listed(fixture: &Fixture, options: &str) -> Vec<String> {
    let mut ids = fixture.list_ids(options).await;
    ids.sort();
    ids
}

/// Returns the issue about the unconfirmed rows of `sink`.
async fn issue(fixture: &Fixture, sink: &str) -> Option<Value> {
    let lines = fixture.run("status --json").await.json();
    let issues = lines.iter().filter_map(|it| it["issues"].as_array());
    let mut issues = issues.flatten();
    let issue = issues.find(|it| it["kind"] == "unconfirmed" && it["sink"] == sink);
    issue.cloned()
}

/// Asserts that `sink` has missed `rows` rows, and runs the remedy with the command `verb`.
async fn resolve(fixture: &Fixture, sink: &str, rows: usize, verb: &str) {
    let found = issue(fixture, sink).await.expect("an issue");
    let [cause, remedy] = ["cause", "remedy"].map(|it| found[it].as_str().unwrap());
    assert!(cause.starts_with(&format!("{rows} row")), "{cause}");
    let options = remedy.split('`').nth(1).unwrap().split(' ').skip(2);
    let command = Vec::from_iter([verb].into_iter().chain(options));
    fixture.run(&command).await;
    assert_eq!(issue(fixture, sink).await, None);
}

#[store_test(mongodb, sql, every_store)]
async fn row_finished_before_it_is_read_is_an_issue() {
    let mut fixture = new_fixture().await;
    fixture.add_sink("placed", "events = ['*.placed']");
    fixture.add_sink("other", "events = ['*.cancelled']");
    let history = fixture.write(2).await;
    finish(&fixture, true).await;
    let (delivered, sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("placed", &delivered).await;
    fixture.wait_listed("--state backlog", 0).await;
    assert!(sidecar.stop().await.success());
    assert_eq!(issue(&fixture, "all").await, None, "history is no issue");

    let dated = fixture.write(2).await;
    finish(&fixture, true).await;
    let undated = fixture.write(1).await;
    finish(&fixture, false).await;
    for options in ["--state delivered", "--state delivered --sink all"] {
        assert_eq!(listed(&fixture, options).await, delivered);
    }
    for id in [&dated[0], &undated[0]] {
        for args in [["show", id], ["list", id]] {
            let output = fixture.run(&args).await;
            assert!(output.stdout.contains("skipped"), "{output:?}");
            for text in ["  delivered", ": delivered"] {
                assert!(!output.stdout.contains(text), "{output:?}");
            }
        }
    }
    let mut missed = [dated, undated].concat();
    missed.sort();
    let options = "--state skipped --reason unconfirmed";
    assert_eq!(listed(&fixture, options).await, missed);
    assert_eq!(issue(&fixture, "other").await, None);

    // A replay renews `publishedAt`, which must not make the history look recent.
    let _sidecar = fixture.start();
    fixture.run(&["replay", &history[0], "--sink", "all"]).await;
    resolve(&fixture, "all", 3, "replay").await;
    fixture.wait_received("all", &missed).await;
    fixture.wait_listed("--state backlog", 0).await;
    resolve(&fixture, "placed", 3, "discard").await;
    assert_eq!(fixture.received("placed"), delivered);
    assert!(listed(&fixture, options).await.is_empty());
}

#[store_test(mongodb, sql, every_store)]
async fn row_finished_while_it_is_retried_is_an_issue() {
    let mut fixture = new_fixture().await;
    fixture.add_sink("failing", "");
    fixture.hook.respond_with(|request| {
        let is_failing = request.request_line.contains("/failing");
        Reply::status(if is_failing { 500 } else { 204 })
    });
    let (ids, sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    fixture.wait_listed("--state delivered --sink all", 1).await;
    assert!(sidecar.stop().await.success());
    finish(&fixture, true).await;

    assert_eq!(listed(&fixture, "--state delivered --sink all").await, ids);
    for options in ["--state delivered", "--state delivered --sink failing"] {
        assert!(listed(&fixture, options).await.is_empty(), "{options}");
    }
    assert_eq!(issue(&fixture, "all").await, None);

    fixture.hook.respond_with(|_| Reply::status(204));
    let _sidecar = fixture.start();
    resolve(&fixture, "failing", 1, "replay").await;
    fixture.wait_received("failing", &ids).await;
    fixture.wait_listed("--state backlog", 0).await;
    assert_eq!(listed(&fixture, "--state delivered").await, ids);
    assert_eq!(fixture.received("all"), ids);
}

#[store_test(mongodb)]
async fn health_report_reads_no_history() {
    let fixture = new_fixture().await;
    fixture.write(200).await;
    finish(&fixture, true).await;
    let (ids, sidecar) = (fixture.write(200).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    fixture.wait_listed("--state backlog", 0).await;
    assert!(sidecar.stop().await.success());

    let database = fixture.mongo();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    assert_eq!(issue(&fixture, "all").await, None);
    database.run_command(doc! { "profile": 0 }).await.unwrap();
    let profile = database.collection::<Document>("system.profile");
    let searches = profile.find(doc! { "command.hint": "toa_outbox_unconfirmed" });
    let searches: Vec<_> = searches.await.unwrap().try_collect().await.unwrap();
    assert!(!searches.is_empty());
    for search in searches {
        assert_eq!(search.get_i32("docsExamined").ok(), Some(0), "{search}");
    }
}
