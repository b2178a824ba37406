//! Scheduled rows bypass the cursor, reach no sink early, and cost nothing until they are due.

use futures::TryStreamExt;
use test_support::{now_millis, store_test};
use toa_outbox::BacklogLimit;

use super::*;

const HOUR_MS: i64 = 3_600_000;

fn scheduled(due: i64) -> Document {
    let fields = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
    with(event(EVENT, 1), fields)
}

/// The rows due in an hour are met by the snapshot and backlog, and by the stream.
async fn assert_delivered_only_when_due(with_unordered: bool) {
    let library = library().await;
    let (ordered, unordered) = (RecordingSink::default(), RecordingSink::default());
    library.insert(scheduled(now_millis() + HOUR_MS)).await;
    let mut builder = library.builder();
    builder = builder.sink_with(SINK, &["*"], ordered.clone(), SinkOptions::audit());
    if with_unordered {
        builder = builder.sink("search", &["*"], unordered.clone());
    }
    let service = builder.open().await.unwrap();
    wait_for_stream(&library).await;
    library.insert(scheduled(now_millis() + HOUR_MS)).await;
    commit(&service, 1).await;
    ordered.wait_for(1).await;

    let due = now_millis() + 1000;
    let soon = library.insert(scheduled(due)).await;
    ordered.wait_for(2).await;
    assert!(now_millis() >= due);
    library.wait_unpublished(2).await;
    assert_eq!(ordered.distinct().len(), 2);
    assert!(ordered.distinct().contains(&soon));
    if with_unordered {
        assert_eq!(unordered.distinct(), ordered.distinct());
    }
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn only_sink_receives_scheduled_row_when_due() {
    assert_delivered_only_when_due(false).await;
}

#[store_test(mongodb, sql)]
async fn all_sinks_receive_scheduled_row_when_due() {
    assert_delivered_only_when_due(true).await;
}

#[store_test(mongodb)]
async fn scheduled_rows_are_neither_backlog_nor_examined() {
    let (mut library, sink) = (library().await, RecordingSink::default());
    library.settings.backlog_limit = Some(BacklogLimit::Rows(10));
    let rows = (0..3000).map(|index| scheduled(now_millis() + HOUR_MS + index));
    library.insert_all(rows.collect()).await;
    let builder = library.builder();
    let builder = builder.sink_with(SINK, &["*"], sink.clone(), SinkOptions::commit_order());
    let builder = builder.sink("search", &["*"], RecordingSink::default());
    let service = builder.open().await.unwrap();
    wait_for_stream(&library).await;

    let database = library.mongo();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    let profile = database.collection::<Document>("system.profile");
    // Polls and scans filter by lane, and counts are aggregations.
    let filter = doc! {
        "ns": library.collection().namespace().to_string(),
        "$or": [
            { "command.filter.lane": { "$exists": true } },
            { "command.pipeline.0.$match": { "$exists": true } },
        ],
    };
    // The profile is capped, so inspect it while waiting.
    eventually(long_timeout(), "the gauges count the rows", async || {
        let read = async { profile.find(filter.clone()).await?.try_collect().await };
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
    })
    .await;
    // The backlog limit would refuse this write if it counted the scheduled rows.
    commit(&service, 1).await;
    sink.wait_for(1).await;
    library.wait_unpublished(3000).await;
    assert_eq!(sink.distinct().len(), 1);
    service.shutdown().await;
}
