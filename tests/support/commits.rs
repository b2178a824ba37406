//! Records commit order and checks a delivery log against it.

use std::{collections::HashMap, time::Duration};

use bson::{Document, Timestamp, doc};
use futures::TryStreamExt;
use mongodb::{Collection, change_stream::event::OperationType};
use tokio::time::timeout;

use super::id;

/// The ids of the rows committed since [`start`](Self::start), in commit order.
///
/// The change stream is only opened at the end, so injected faults cannot interrupt it.
#[derive(Clone)]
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

    /// Returns the first `count` ids. Panics if they are not committed within `limit`.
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
        assert!(
            result.is_ok(),
            "saw only {} of {count} commits",
            order.len()
        );
        order
    }
}

/// Returns the length in rows of each rewind in `log`.
///
/// Panics if `log` skips a row of `order` or does not end at its last row.
pub fn rewinds(log: &[String], order: &[String]) -> Vec<usize> {
    let positions: HashMap<&String, usize> = order.iter().zip(0..).collect();
    let (mut rewinds, mut next) = (Vec::new(), 0);
    for row in log {
        let position = positions[row];
        assert!(position <= next, "{} rows were skipped", position - next);
        if position < next {
            rewinds.push(next - position);
        }
        next = position + 1;
    }
    assert_eq!(next, order.len(), "the log is incomplete");
    rewinds
}
