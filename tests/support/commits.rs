//! In which order rows were committed, and whether a log keeps to it.

use std::{collections::HashMap, time::Duration};

use bson::{Document, Timestamp, doc};
use futures::TryStreamExt;
use mongodb::{Collection, change_stream::event::OperationType};
use tokio::time::timeout;

use super::id;

/// The ids of rows in the order in which they are committed, as the server tells it, from when it was made. They are read at the
/// end, so that no fault in between can break the stream.
pub struct CommitLog {
    rows: Collection<Document>,
    start_time: Timestamp,
}

impl CommitLog {
    pub async fn start(rows: &Collection<Document>) -> Self {
        let admin = rows.client().database("admin");
        let hello = admin.run_command(doc! { "hello": 1 }).await.unwrap();
        let now = hello.get_timestamp("operationTime").unwrap();
        Self {
            rows: rows.clone(),
            start_time: Timestamp {
                increment: now.increment + 1,
                ..now
            },
        }
    }

    /// Waits until so many have been committed.
    pub async fn collect(self, count: usize, limit: Duration) -> Vec<String> {
        let mut order = Vec::new();
        let read = async {
            let stream = self.rows.watch().start_at_operation_time(self.start_time);
            let mut stream = stream.await.unwrap();
            while order.len() < count {
                let event = stream.try_next().await.unwrap().unwrap();
                if event.operation_type == OperationType::Insert {
                    order.push(id(&event.full_document.unwrap()));
                }
            }
        };
        let result = timeout(limit, read).await;
        assert!(result.is_ok(), "{} of {count} commits", order.len());
        order
    }
}

/// By how many rows a log goes back, each time it does; everything else is the next one each time, and all of them are there.
pub fn rewinds(log: &[String], order: &[String]) -> Vec<usize> {
    let positions: HashMap<&String, usize> = order.iter().zip(0..).collect();
    let (mut rewinds, mut next) = (Vec::new(), 0);
    for row in log {
        let position = positions[row];
        assert!(
            position <= next,
            "{} rows were passed over",
            position - next
        );
        if position < next {
            rewinds.push(next - position);
        }
        next = position + 1;
    }
    assert_eq!(next, order.len(), "complete");
    rewinds
}
