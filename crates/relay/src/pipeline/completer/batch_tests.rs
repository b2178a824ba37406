//! When completions are written or retried, with paused time.

use tokio::time::advance;

use super::{DeliveryUpdate::Delivered, *};
use crate::pipeline::completion::tests::{awaited, completion, failed};

const LINGER: Duration = Duration::from_millis(100);

fn delivered(id: &str) -> Completion {
    completion(id, &[(0, Delivered)])
}

fn take(batch: &mut Batch) -> Option<usize> {
    batch.take_due(PARTIAL_LINGER, LINGER).map(|it| it.len())
}

fn time_left(batch: &Batch) -> Option<Duration> {
    let deadline = batch.next_deadline(PARTIAL_LINGER, LINGER);
    deadline.map(|at| at - Instant::now())
}

#[tokio::test(start_paused = true)]
async fn batch_lingers_from_its_first_outcome() {
    let mut batch = Batch::default();
    batch.push_ready(completion("unattempted", &[]));
    assert_eq!(time_left(&batch), None);

    batch.push_ready(delivered("a"));
    advance(LINGER / 2).await;
    batch.push_ready(completion("b", &[(0, failed())]));
    assert_eq!(
        (take(&mut batch), time_left(&batch)),
        (None, Some(LINGER / 2))
    );

    advance(LINGER / 2).await;
    assert_eq!((take(&mut batch), time_left(&batch)), (Some(2), None));
}

#[tokio::test(start_paused = true)]
async fn batch_is_sparse_until_it_has_many_rows_or_a_failure() {
    let mut batch = Batch::default();
    for _ in 0..SPARSE_ROWS {
        assert!(batch.is_sparse());
        batch.push_ready(delivered("a"));
    }
    assert!(!batch.is_sparse());

    let mut batch = Batch::default();
    batch.push_ready(completion("b", &[(0, failed())]));
    assert!(!batch.is_sparse());
}

#[tokio::test(start_paused = true)]
async fn full_batch_does_not_linger() {
    let mut batch = Batch::default();
    (0..(CONCURRENCY + 1) * BATCH_SIZE).for_each(|_| batch.push_ready(delivered("a")));
    assert_eq!(take(&mut batch), Some(CONCURRENCY * BATCH_SIZE));
    assert_eq!(take(&mut batch), Some(BATCH_SIZE));
}

#[tokio::test(start_paused = true)]
async fn waiting_sender_ends_the_batch() {
    let mut batch = Batch::default();
    for id in ["a", "b"] {
        batch.push_ready(awaited(delivered(id)));
    }
    batch.push_ready(delivered("c"));

    assert!(batch.is_awaited);
    assert_eq!(take(&mut batch), Some(3));
    assert!(!batch.is_awaited);
}

#[tokio::test(start_paused = true)]
async fn partial_row_stops_waiting_for_its_other_outcomes() {
    let mut batch = Batch::default();
    for id in ["a", "b"] {
        batch.push_partial(delivered(id));
        advance(PARTIAL_LINGER / 2).await;
    }

    assert_eq!(take(&mut batch), None);
    advance(LINGER).await;
    assert_eq!(take(&mut batch), Some(1));
    assert_eq!(time_left(&batch), Some(PARTIAL_LINGER / 2 - LINGER));
}

#[tokio::test(start_paused = true)]
async fn rejected_result_is_retried_after_a_delay() {
    let mut queue = RejectedQueue::default();
    queue.extend(vec![Rejected {
        completion: delivered("a"),
        is_oversized: false,
    }]);

    assert!(!queue.is_due());
    tokio::time::sleep_until(queue.retry_at().unwrap()).await;
    assert!(queue.is_due());
}

#[test]
fn repeated_result_of_an_ordered_sender_does_not_fill_the_rejected_queue() {
    let fills = |last, reject: fn(Completion) -> Rejected| {
        let results = (1..BATCH_SIZE).map(|_| delivered("a")).chain([last]);
        let mut queue = RejectedQueue::default();
        queue.extend(results.map(reject).collect());
        queue.is_full()
    };

    let invalid = |completion| Rejected {
        completion,
        is_oversized: false,
    };
    let oversized = |completion| Rejected {
        completion,
        is_oversized: true,
    };
    let other_outcome = || awaited(completion("a", &[(0, failed())]));
    assert!(!fills(awaited(delivered("a")), invalid));
    assert!(!fills(other_outcome(), oversized));
    assert!(fills(other_outcome(), invalid));
    assert!(fills(awaited(delivered("b")), invalid));
    assert!(fills(delivered("a"), invalid), "it must release its claim");
}
