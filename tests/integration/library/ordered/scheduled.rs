//! Scheduled rows bypass the cursor, reach no sink early, and cost nothing until they are due.

use bson::DateTime;
use futures::TryStreamExt;
use test_support::row;
use toa_outbox::BacklogLimit;

use super::*;

const HOUR_MS: i64 = 3_600_000;

fn schedule(row: &mut Document, delay_ms: i64) {
    let due = DateTime::now().timestamp_millis() + delay_ms;
    row.extend(doc! { "pending": due, "notBefore": DateTime::from_millis(due) });
}

async fn insert_scheduled(fixture: &Fixture, delay_ms: i64) -> Document {
    let mut row = row(doc! { "material": "clay" });
    schedule(&mut row, delay_ms);
    fixture.rows().insert_one(&row).await.unwrap();
    row
}

/// The rows due in an hour are met by the snapshot and backlog, and by the stream.
async fn assert_delivered_only_when_due(with_unordered: bool) {
    let fixture = fixture().await;
    let (ordered, unordered) = (RecordingSink::default(), RecordingSink::default());
    insert_scheduled(&fixture, HOUR_MS).await;
    let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
    let mut builder = Outbox::builder(&fixture.database, component, settings);
    builder = builder.sink_with(SINK, ["*"], ordered.clone(), SinkOptions::audit());
    if with_unordered {
        builder = builder.sink_with("search", ["*"], unordered.clone(), SinkOptions::new());
    }
    let outbox = builder.open().await.unwrap();
    wait_for_stream(&fixture).await;
    insert_scheduled(&fixture, HOUR_MS).await;
    write_rows(&outbox, 1).await;
    ordered.wait_for(1).await;

    let soon = insert_scheduled(&fixture, 1000).await;
    ordered.wait_for(2).await;
    assert!(DateTime::now() >= *soon.get_datetime("notBefore").unwrap());
    fixture.drained_to(2).await;
    assert_eq!(ordered.distinct().len(), 2);
    assert!(ordered.distinct().contains(&id(&soon)));
    if with_unordered {
        assert_eq!(unordered.distinct(), ordered.distinct());
    }
    outbox.shutdown().await;
}

#[tokio::test]
async fn only_sink_receives_scheduled_row_when_due() {
    assert_delivered_only_when_due(false).await;
}

#[tokio::test]
async fn all_sinks_receive_scheduled_row_when_due() {
    assert_delivered_only_when_due(true).await;
}

#[tokio::test]
async fn scheduled_rows_are_neither_backlog_nor_examined() {
    let mut fixture = fixture().await;
    fixture.settings.backlog_limit = Some(BacklogLimit::Rows(10));
    fixture
        .seed(3000, |row, index| schedule(row, HOUR_MS + index))
        .await;
    let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
    let sink = RecordingSink::default();
    let outbox = Outbox::builder(&fixture.database, component, settings)
        .sink_with(SINK, ["*"], sink.clone(), SinkOptions::commit_order())
        .sink_with(
            "search",
            ["*"],
            RecordingSink::default(),
            SinkOptions::new(),
        );
    let outbox = outbox.open().await.unwrap();
    wait_for_stream(&fixture).await;

    let enable = fixture.database.run_command(doc! { "profile": 2 });
    enable.await.unwrap();
    let profile = fixture.database.collection::<Document>("system.profile");
    let namespace = fixture.rows().namespace().to_string();
    // The profile is capped, so inspect it while waiting.
    eventually(
        long_timeout(),
        "the gauges count the new rows",
        async || {
            // Polls and scans filter by lane, and counts are aggregations.
            let filter = doc! {
                "ns": &namespace,
                "$or": [
                    { "command.filter.lane": { "$exists": true } },
                    { "command.pipeline.0.$match": { "$exists": true } },
                ],
            };
            let read = async { profile.find(filter).await?.try_collect().await };
            // Reading fails if the server overwrites the entry at the cursor.
            let result: mongodb::error::Result<Vec<Document>> = read.await;
            let queries = result.unwrap_or_default();
            for query in &queries {
                assert_eq!(query.get_i32("docsExamined").unwrap_or(0), 0, "{query}");
                assert!(query.get_i32("keysExamined").unwrap_or(0) < 300, "{query}");
            }
            queries.iter().any(|query| {
                let command = query.get_document("command").unwrap();
                command.contains_key("aggregate") && command.to_string().contains("notBefore")
            })
        },
    )
    .await;
    // The backlog limit would refuse this write if it counted the scheduled rows.
    write_rows(&outbox, 1).await;
    fixture.drained_to(3000).await;
    assert_eq!(sink.distinct().len(), 1);
    outbox.shutdown().await;
}
