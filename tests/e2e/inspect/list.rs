//! The order, the columns and the filters of `list`.

use bson::{Decimal128, doc};
use test_support::{
    Fixture,
    features::seeded::{change, created, due, outstanding_for, published},
    now_millis, store_test, with,
};

use super::cups;

#[store_test(mongodb, sql, core)]
async fn list_sorts_oldest_first_across_components() {
    let fixture = Fixture::new().await;
    let (cups, is_mongo) = (cups(&fixture).await, fixture.store.is_mongo());
    let row = |id, seconds| created(&fixture, id, seconds);
    let done = published(row("done", 5400));
    // A list of all states is in the order of the primary key, which SQL assigns on insertion.
    let rows = vec![row("b", 1200), row("d", 300), done, row("soon", -3600)];
    fixture.insert_all(rows).await;
    let other_lane = with(row("c", 600), doc! { "lane": 100 });
    cups.insert_all(vec![row("a", 1800), other_lane]).await;

    let list_ids = async |args: &str| {
        let rows = fixture.run(&format!("list --json {args}")).await.json();
        Vec::from_iter(rows.iter().map(|row| row["id"].as_str().unwrap())).join(" ")
    };
    // Only on MongoDB can a row that is not scheduled be due later.
    let soon = if is_mongo { " soon" } else { "" };
    let component = format!("--outbox {}", fixture.component());
    for (args, expected) in [
        ("", &*format!("a b c d{soon}")),
        ("--limit 2", "a b"),
        ("--older-than 7m", "a b c"),
        ("--lane 100", "c"),
        (&component, &format!("b d{soon}")),
        ("--state delivered", "done"),
        ("--state all --limit 0", "a b c d done soon"),
    ] {
        assert_eq!(list_ids(args).await, expected, "{args}");
    }
    if is_mongo {
        let later = r#"--where {"_id":{"$gt":"b"}}"#;
        assert_eq!(list_ids(later).await, "c d done soon");
        let glass = r#"--where {"event.state.material":"glass"}"#;
        assert_eq!(list_ids(glass).await, "");
    } else {
        let output = fixture.try_run(r#"list --where {"lane":{"$gt":1}}"#).await;
        assert!(output.assert_code(2).stderr.contains("--where"));
    }

    let plain = fixture.run("list --limit 1").await;
    assert!(plain.stderr.contains("more rows may match"), "{plain:?}");
    let columns: Vec<&str> = plain.line("a").split('\t').collect();
    assert_eq!(columns[..3], ["a", "tea.cups", "3"]);
    assert!(columns[3].starts_with("pending (due for 3"), "{columns:?}");
    let name = if is_mongo { "-" } else { "created" };
    assert_eq!(columns[4..], [name, "-", "all"]);
}

#[store_test(mongodb, core)]
async fn list_filters_by_label() {
    let fixture = Fixture::new().await;
    let rows = vec![
        change("all", 3),
        outstanding_for(change("created", 2), "amqp/created"),
        outstanding_for(change("deleted", 1), "amqp/deleted"),
    ];
    fixture.insert_all(rows).await;
    let output = fixture.run("list --event created").await;
    assert_eq!(output.stdout.lines().count(), 2, "{output:?}");
    assert!(output.line("created").ends_with("amqp/created"));
}

/// A row without `deliveries` is outstanding for every sink registered on its outbox.
#[store_test(mongodb, sql, core)]
async fn list_filters_by_sink() {
    let fixture = Fixture::new().await;
    let others = outstanding_for(due("others", 3), "amqp/*");
    fixture.insert_all(vec![due("new", 4), others]).await;
    fixture.register("till/*").await;
    let partial = outstanding_for(due("partial", 2), "till/*");
    let cups = cups(&fixture).await;
    cups.insert_all(vec![due("cup", 5), partial]).await;

    assert_eq!(fixture.list_ids("--sink till").await, ["new", "partial"]);
    let typo = fixture.try_run("list --sink tell").await.assert_code(2);
    assert_eq!(typo.stdout, "", "{typo:?}");
    let expected = "unknown sink; expected one of till";
    assert!(typo.stderr.contains(expected), "{typo:?}");
}

#[store_test(mongodb, core)]
async fn decimal_fields_are_parsed_as_numbers() {
    let fixture = Fixture::new().await;
    let decimal = |number: i64| number.to_string().parse::<Decimal128>().unwrap();
    let fields = doc! { "pending": decimal(now_millis() - 60_000), "lane": decimal(3) };
    fixture.insert(with(change("x", 0), fields)).await;
    let entry = &fixture.list("").await[0];
    assert_eq!(entry["lane"], 3, "{entry}");
    assert!(entry["pending"].is_string(), "{entry}");
    let status = &fixture.run("status --json").await.json()[0];
    assert!(status["oldestSeconds"].as_i64() >= Some(60), "{status}");
}

#[store_test(mongodb, core)]
async fn reads_use_primary_despite_read_preference() {
    let mut fixture = Fixture::new().await;
    fixture.insert(due("x", 1)).await;
    fixture.url += "&readPreference=secondary";
    fixture.run("show x").await;
    fixture.run("list").await.line("due for");
}
