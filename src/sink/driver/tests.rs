use std::{
    collections::HashSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::future::join_all;

use super::*;
use crate::{Unavailable, model::clock::LeaseDeadline, sink::fixtures};

/// Records each batch as message numbers and returns the result of `respond`.
struct MockSink<A> {
    respond: A,
    calls: Arc<Mutex<Vec<Vec<usize>>>>,
    max_batch: usize,
}

impl<A, F> Sink for MockSink<A>
where
    A: Fn(Vec<usize>) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Vec<Outcome>, BoxError>> + Send,
{
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        let numbers: Vec<usize> = batch
            .iter()
            .map(|message| message.row_id().parse().unwrap())
            .collect();
        self.calls.lock().unwrap().push(numbers.clone());
        (self.respond)(numbers).await
    }

    fn batch_len(&self, batch: &[Message]) -> usize {
        assert!(self.max_batch > 0, "simulated bug");
        self.max_batch.min(batch.len() + 1)
    }
}

struct Fixture {
    driver: SinkDriver,
    calls: Arc<Mutex<Vec<Vec<usize>>>>,
}

impl Fixture {
    fn is_up(&self) -> bool {
        *self.driver.availability().borrow() != Availability::Closed
    }

    async fn wait_up(&self) {
        let is_up = |availability: &Availability| *availability != Availability::Closed;
        self.driver.availability().wait_for(is_up).await.unwrap();
    }

    fn new<A, F>(respond: A) -> Self
    where
        A: Fn(Vec<usize>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Vec<Outcome>, BoxError>> + Send + 'static,
    {
        Self::with_limits(respond, None, usize::MAX)
    }

    fn with_limits<A, F>(respond: A, limit: Option<RateLimit>, max_batch: usize) -> Self
    where
        A: Fn(Vec<usize>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Vec<Outcome>, BoxError>> + Send + 'static,
    {
        Self::with_options(&SinkOptions::new().rate_limit(limit), respond, max_batch)
    }

    fn with_options<A, F>(options: &SinkOptions, respond: A, max_batch: usize) -> Self
    where
        A: Fn(Vec<usize>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<Vec<Outcome>, BoxError>> + Send + 'static,
    {
        let calls: Arc<Mutex<Vec<Vec<usize>>>> = Arc::default();
        let sink = MockSink {
            respond,
            calls: calls.clone(),
            max_batch,
        };
        let (driver, run) = SinkDriver::new("odd", Arc::new(sink), options, &Settings::default());
        tokio::spawn(run);
        Self { driver, calls }
    }

    async fn deliver_backlog(&self, numbers: std::ops::Range<usize>) -> Vec<SendResult> {
        let messages = backlog(numbers).into_iter();
        join_all(messages.map(|message| self.driver.deliver(message))).await
    }

    /// Sends `count` messages concurrently and returns their results in order.
    async fn deliver(&self, count: usize) -> Vec<SendResult> {
        join_all((0..count).map(|number| self.driver.deliver(message(number)))).await
    }

    fn calls(&self) -> Vec<Vec<usize>> {
        self.calls.lock().unwrap().clone()
    }
}

pub(super) fn message(number: usize) -> Message {
    fixtures::message(&number.to_string(), "")
}

fn accepted(batch: &[usize]) -> Result<Vec<Outcome>, BoxError> {
    Ok(vec![Outcome::Delivered; batch.len()])
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    Throttled,
    Failed,
    Rejected,
}

fn failures(results: &[SendResult]) -> Vec<Option<Failure>> {
    let to_failure = |result: &SendResult| match result {
        SendResult::Delivered | SendResult::Unroutable => None,
        SendResult::Throttled { .. } => Some(Failure::Throttled),
        SendResult::Retry(_) => Some(Failure::Failed),
        SendResult::Reject(_) => Some(Failure::Rejected),
    };
    results.iter().map(to_failure).collect()
}

#[tokio::test(start_paused = true)]
async fn messages_are_batched_in_order() {
    let fixture = Fixture::new(async |batch: Vec<usize>| accepted(&batch));
    let results = fixture.deliver(250).await;
    assert_eq!(results, vec![SendResult::Delivered; 250]);
    let calls = fixture.calls();
    assert_eq!(
        calls.iter().map(Vec::len).collect::<Vec<_>>(),
        [100, 100, 50]
    );
    assert_eq!(calls.concat(), (0..250).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn bisection_isolates_the_failing_message() {
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        if batch.contains(&37) {
            Err("no 37".into())
        } else {
            accepted(&batch)
        }
    });
    let results = failures(&fixture.deliver(100).await);
    for (number, failure) in results.into_iter().enumerate() {
        let expected = match number {
            0..37 => None,
            37 => Some(Failure::Failed),
            _ => Some(Failure::Throttled),
        };
        assert_eq!(failure, expected, "{number}");
    }
    assert!(fixture.calls().len() <= 14, "{:?}", fixture.calls());
    let mut seen = HashSet::new();
    let parts = fixture.calls();
    let passed = parts.iter().filter(|part| !part.contains(&37));
    assert!(
        passed.flatten().all(|number| seen.insert(*number)),
        "duplicate delivery: {parts:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn backoff_grows_until_success() {
    let is_healthy = Arc::new(AtomicBool::new(false));
    let healthy = is_healthy.clone();
    let fixture = Fixture::new(move |batch: Vec<usize>| {
        let is_healthy = healthy.load(Relaxed);
        async move {
            if is_healthy {
                accepted(&batch)
            } else {
                Err("closed".into())
            }
        }
    });
    for backoff in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
        let start = tokio::time::Instant::now();
        assert_eq!(failures(&fixture.deliver(1).await), [Some(Failure::Failed)]);
        assert!(!fixture.is_up());
        assert_eq!(
            failures(&fixture.deliver(1).await),
            [Some(Failure::Throttled)]
        );
        fixture.wait_up().await;
        assert_eq!(start.elapsed().as_millis(), backoff);
    }
    is_healthy.store(true, Relaxed);
    assert_eq!(fixture.deliver(1).await, [SendResult::Delivered]);
    is_healthy.store(false, Relaxed);
    let start = tokio::time::Instant::now();
    fixture.deliver(1).await;
    fixture.wait_up().await;
    assert_eq!(start.elapsed().as_millis(), 100);
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_honored() {
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        let throttled = Outcome::Throttled {
            reason: "busy".into(),
            retry_after: Some(Duration::from_secs(60)),
        };
        Ok(vec![throttled; batch.len()])
    });
    let start = tokio::time::Instant::now();
    let results = fixture.deliver(3).await;
    assert_eq!(failures(&results), [Some(Failure::Throttled); 3]);
    fixture.wait_up().await;
    assert_eq!(start.elapsed(), Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn throttled_message_does_not_block_others() {
    const HOUR: Duration = Duration::from_secs(3600);
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        let outcome = |number| match number {
            0 => Outcome::Throttled {
                reason: "later".into(),
                retry_after: Some(HOUR),
            },
            _ => Outcome::Delivered,
        };
        Ok(batch.into_iter().map(outcome).collect())
    });
    let results = fixture.deliver(2).await;
    assert_eq!(
        results,
        [SendResult::throttled(HOUR, "later"), SendResult::Delivered]
    );
    assert!(fixture.is_up());
}

/// Simulates a firewall that blocks any batch containing one particular message.
#[tokio::test(start_paused = true)]
async fn message_that_throttles_batches_is_deferred() {
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        let forbidden = Outcome::Throttled {
            reason: "403".into(),
            retry_after: None,
        };
        if batch.contains(&37) {
            Ok(vec![forbidden; batch.len()])
        } else {
            accepted(&batch)
        }
    });
    let (mut outstanding, mut deferred) = (Vec::from_iter(0..100), Vec::new());
    for _ in 0..20 {
        fixture.wait_up().await;
        let sends = outstanding
            .iter()
            .map(|&number| fixture.driver.deliver(message(number)));
        let results = join_all(sends).await;
        for (number, result) in std::mem::take(&mut outstanding).into_iter().zip(results) {
            match result {
                SendResult::Delivered => {}
                SendResult::Throttled {
                    retry_after: Some(_),
                    ..
                } => deferred.push(number),
                _ => outstanding.push(number),
            }
        }
    }
    assert_eq!((outstanding, deferred), (Vec::new(), vec![37]));
}

#[tokio::test(start_paused = true)]
async fn rejected_message_does_not_block_others() {
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        let outcome = |number| match number % 2 {
            0 => Outcome::Delivered,
            _ => Outcome::Reject("odd".into()),
        };
        Ok(batch.into_iter().map(outcome).collect())
    });
    let results = fixture.deliver(4).await;
    assert_eq!(
        failures(&results),
        [None, Some(Failure::Rejected), None, Some(Failure::Rejected)]
    );
    assert!(fixture.is_up());
}

#[tokio::test(start_paused = true)]
async fn fully_rejected_batch_is_bisected() {
    let fixture = Fixture::new(async |batch: Vec<usize>| {
        if batch.contains(&5) {
            Ok(vec![Outcome::Reject("bad request".into()); batch.len()])
        } else {
            accepted(&batch)
        }
    });
    let results = fixture.deliver(100).await;
    let outstanding: Vec<usize> = (0..100)
        .filter(|&number| results[number] != SendResult::Delivered)
        .collect();
    assert_eq!(outstanding, [5]);
    assert_eq!(failures(&results)[5], Some(Failure::Rejected));
}

#[tokio::test(start_paused = true)]
async fn panic_miscount_and_timeout_are_failures() {
    let panics = Fixture::new(async |_| panic!("simulated bug"));
    assert!(
        matches!(&panics.deliver(1).await[..], [SendResult::Retry(reason)] if reason.contains("panic"))
    );
    let miscounts = Fixture::new(async |_| Ok(Vec::new()));
    let results = miscounts.deliver(1).await;
    assert!(
        matches!(&results[..], [SendResult::Retry(reason)] if reason.contains("0 outcomes for 1"))
    );
    let hangs = Fixture::new(async |_| std::future::pending().await);
    let start = tokio::time::Instant::now();
    let results = hangs.deliver(1).await;
    assert!(
        matches!(&results[..], [SendResult::Retry(reason)] if reason.contains("timed out after 30s"))
    );
    assert_eq!(start.elapsed(), Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn abort_cancels_in_flight_and_queued() {
    let fixture = Fixture::new(async |_| std::future::pending().await);
    let (start, abort) = (tokio::time::Instant::now(), async {
        // Wait for the first batch to be in flight.
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.driver.abort();
    });
    let (results, ()) = futures::join!(fixture.deliver(150), abort);
    assert_eq!(failures(&results), [Some(Failure::Throttled); 150]);
    assert_eq!(start.elapsed(), Duration::from_secs(1));
    assert_eq!(fixture.calls().len(), 1);
    assert!(fixture.is_up(), "an abort must not cause backoff");
}

#[tokio::test(start_paused = true)]
async fn expired_lease_prevents_delivery() {
    let fixture = Fixture::new(async |batch: Vec<usize>| accepted(&batch));
    let expired = Message {
        deadline: LeaseDeadline::At(crate::model::clock::BootInstant::default()),
        ..message(0)
    };
    let result = fixture.driver.deliver(expired).await;
    assert_eq!(failures(&[result]), [Some(Failure::Throttled)]);
    assert!(fixture.calls().is_empty());
}

/// Panics when it is dropped.
struct Bomb;

impl Drop for Bomb {
    fn drop(&mut self) {
        panic!("simulated bug");
    }
}

#[tokio::test(start_paused = true)]
async fn panic_on_drop_is_contained() {
    let fixture = Fixture::new(async |_| {
        let _bomb = Bomb;
        std::future::pending().await
    });
    for _ in 0..2 {
        fixture.wait_up().await;
        let results = fixture.deliver(1).await;
        assert!(
            matches!(&results[..], [SendResult::Retry(reason)] if reason.contains("timed out after"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn sink_batch_len_is_honored() {
    for (max_batch, expected) in [(3, vec![3, 3, 1]), (0, vec![7]), (usize::MAX, vec![7])] {
        let fixture =
            Fixture::with_limits(async |batch: Vec<usize>| accepted(&batch), None, max_batch);
        assert_eq!(fixture.deliver(7).await, vec![SendResult::Delivered; 7]);
        let calls = fixture.calls();
        assert_eq!(calls.iter().map(Vec::len).collect::<Vec<_>>(), expected);
        assert_eq!(calls.concat(), (0..7).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn fresh_messages_bypass_rate_limit() {
    // Five messages a batch, two batches a minute.
    let limit = RateLimit::new(50, 2, 1000, 1).unwrap();
    let fixture = Fixture::with_limits(
        async |batch: Vec<usize>| accepted(&batch),
        Some(limit),
        usize::MAX,
    );
    let start = Instant::now();
    let results = failures(&fixture.deliver_backlog(0..12).await);
    assert_eq!(results[..10], [None; 10]);
    assert_eq!(results[10..], [Some(Failure::Throttled); 2]);
    assert!(fixture.is_up() && *fixture.driver.availability().borrow() == Availability::FreshOnly);
    assert_eq!(fixture.deliver(3).await, vec![SendResult::Delivered; 3]);
    assert_eq!(
        failures(&fixture.deliver_backlog(10..12).await),
        [Some(Failure::Throttled); 2]
    );
    let mut availability = fixture.driver.availability();
    availability
        .wait_for(|availability| *availability == Availability::Open)
        .await
        .unwrap();
    assert_eq!(start.elapsed(), Duration::from_secs(60));
    assert_eq!(
        fixture.deliver_backlog(10..12).await,
        vec![SendResult::Delivered; 2]
    );
    let sizes: Vec<usize> = fixture.calls().iter().map(Vec::len).collect();
    assert_eq!(sizes, [5, 5, 3, 2]);
}

#[tokio::test(start_paused = true)]
async fn fresh_messages_precede_backlog() {
    let fixture = Fixture::with_limits(
        async |batch: Vec<usize>| accepted(&batch),
        Some(RateLimit::default()),
        usize::MAX,
    );
    let sent = (0..6).map(|number| {
        let sent = Message {
            is_live: number % 2 == 1,
            ..message(number)
        };
        fixture.driver.deliver(sent)
    });
    assert_eq!(join_all(sent).await, vec![SendResult::Delivered; 6]);
    assert_eq!(fixture.calls(), [vec![1, 3, 5], vec![0, 2, 4]]);
}

#[tokio::test(start_paused = true)]
async fn outage_sends_canary_with_optional_approval() {
    for needs_approval in [false, true] {
        let is_available = Arc::new(AtomicBool::new(false));
        let available = is_available.clone();
        let respond = move |batch: Vec<usize>| {
            let is_available = available.load(Relaxed);
            async move {
                if is_available {
                    accepted(&batch)
                } else {
                    Err(Unavailable::new("unreachable").into())
                }
            }
        };
        let limit = if needs_approval {
            RateLimit::default().require_approval()
        } else {
            RateLimit::default()
        };
        let fixture = Fixture::with_limits(respond, Some(limit), usize::MAX);
        fixture.deliver_backlog(0..10).await;
        is_available.store(true, Relaxed);
        fixture.wait_up().await;
        let results = fixture.deliver_backlog(0..10).await;
        let delivered = results
            .iter()
            .filter(|result| **result == SendResult::Delivered);
        let delivered = delivered.count();
        let sizes: Vec<usize> = fixture.calls().iter().map(Vec::len).collect();
        if !needs_approval {
            assert_eq!((delivered, sizes), (10, vec![10, 1, 9]));
            continue;
        }
        assert_eq!((delivered, sizes), (1, vec![10, 1]));
        let pause = fixture.driver.requested_pause().unwrap();
        assert!(pause.reason.contains("operator"), "{}", pause.reason);
        fixture.driver.set_paused(true);
        fixture.driver.set_paused(false);
        fixture.wait_up().await;
        assert_eq!(
            fixture.deliver_backlog(1..10).await,
            vec![SendResult::Delivered; 9]
        );
    }
}

fn backlog(numbers: std::ops::Range<usize>) -> Vec<Message> {
    let build = |number| Message {
        is_live: false,
        body: vec![0; 10],
        ..message(number)
    };
    numbers.map(build).collect()
}

#[tokio::test(start_paused = true)]
async fn direct_sends_share_the_rate_limit() {
    let limit = RateLimit::new(50, 2, 1000, 1).unwrap();
    let fixture = Fixture::with_limits(
        async |batch: Vec<usize>| accepted(&batch),
        Some(limit),
        usize::MAX,
    );
    let (start, minute) = (Instant::now(), Duration::from_secs(60));
    let driver = &fixture.driver;
    assert_eq!(fixture.deliver_backlog(0..1).await, [SendResult::Delivered]);
    assert_eq!(driver.batch_len(&backlog(1..9)), 5);
    assert!(driver.send_batch(&backlog(1..6), 0).await.is_ok());
    for _ in 0..2 {
        let result = driver.send_batch(&backlog(6..9), 0).await;
        assert!(
            matches!(result, Err(BatchError::RateLimited(retry_at)) if retry_at == start + minute),
            "{result:?}"
        );
    }
    assert_eq!(
        failures(&fixture.deliver_backlog(6..7).await),
        [Some(Failure::Throttled)]
    );
    assert!(
        driver.send_batch(&[message(9)], 0).await.is_ok(),
        "live messages bypass the limit"
    );
    tokio::time::sleep(minute).await;
    assert!(driver.send_batch(&backlog(6..9), 0).await.is_ok());
    let large = vec![Message {
        body: vec![0; 51],
        ..backlog(0..1).remove(0)
    }];
    let result = driver.send_batch(&large, 0).await;
    assert!(matches!(result, Err(BatchError::Rejected(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn direct_sends_wait_for_canary_approval() {
    let fixture = Fixture::with_limits(
        async |batch: Vec<usize>| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            accepted(&batch)
        },
        Some(RateLimit::default().require_approval()),
        usize::MAX,
    );
    let driver = &fixture.driver;
    driver.on_outage();
    assert_eq!(driver.batch_len(&backlog(0..5)), 1);
    let (canary, other) = (backlog(0..1), backlog(1..2));
    let (canary, other) =
        tokio::join!(driver.send_batch(&canary, 0), driver.send_batch(&other, 0),);
    assert!(
        canary.is_ok() && matches!(other, Err(BatchError::Paused)),
        "{other:?}"
    );
    let pause = driver.requested_pause().unwrap();
    assert!(pause.reason.contains("operator"), "{}", pause.reason);
    driver.set_paused(true);
    driver.set_paused(false);
    driver.resumed().await;
    assert_eq!(driver.send_batch(&backlog(1..5), 0).await.unwrap().len(), 4);
    assert_eq!(
        fixture.calls().iter().map(Vec::len).collect::<Vec<_>>(),
        [1, 4]
    );
}

/// Another instance saw the same outage and paused the sink.
#[tokio::test(start_paused = true)]
async fn resume_clears_outage_on_other_instances() {
    for limit in [
        RateLimit::default().require_approval(),
        RateLimit::new(50, 2, 1000, 0).unwrap(),
    ] {
        let fixture = Fixture::with_limits(
            async |batch: Vec<usize>| accepted(&batch),
            Some(limit),
            usize::MAX,
        );
        assert_eq!(fixture.deliver(1).await, [SendResult::Delivered]);
        fixture.driver.on_outage();
        fixture.driver.set_paused(true);
        fixture.driver.set_paused(false);
        fixture.wait_up().await;
        assert_eq!(
            fixture.deliver_backlog(0..5).await,
            vec![SendResult::Delivered; 5]
        );
        assert_eq!(fixture.driver.requested_pause(), None);
    }
}

#[tokio::test]
async fn requested_pause_lasts_until_stored() {
    let sink = Fixture::new(async |batch: Vec<usize>| accepted(&batch)).driver;
    let pause = Pause::new(Some("a".into()), "gone".into(), None);
    sink.pause(pause.clone());
    sink.pause(Pause::new(Some("b".into()), "gone".into(), None));
    assert_eq!(sink.requested_pause(), Some(pause));
    sink.set_paused(false);
    assert!(!sink.is_running());
    sink.set_paused(true);
    assert!(sink.requested_pause().is_none() && !sink.is_running());
    sink.set_paused(false);
    assert!(sink.is_running());
}

fn failed() -> Outcome {
    Outcome::Retry("closed".into())
}

#[tokio::test(start_paused = true)]
async fn whole_batch_failure_counts_no_attempts() {
    let fixture = Fixture::new(async |batch: Vec<usize>| Ok(vec![failed(); batch.len()]));
    let results = fixture.deliver(100).await;
    assert_eq!(fixture.calls().len(), 1, "the batch must not be bisected");
    let is_counted = |result: &SendResult| !matches!(result, SendResult::Throttled { .. });
    assert!(!results.iter().any(is_counted), "{results:?}");
    assert!(!fixture.is_up());
}

#[tokio::test(start_paused = true)]
async fn whole_batch_failure_backs_off_once() {
    let fixture = Fixture::new(async |batch: Vec<usize>| Ok(vec![failed(); batch.len()]));
    for backoff in [100, 200] {
        let start = Instant::now();
        fixture.deliver(100).await;
        fixture.wait_up().await;
        assert_eq!(start.elapsed().as_millis(), backoff);
    }
}

fn handler_options() -> SinkOptions {
    SinkOptions {
        kind: SinkKind::Consumer,
        ..SinkOptions::default()
    }
}

#[tokio::test(start_paused = true)]
async fn handler_failures_count_per_message() {
    let respond = async |batch: Vec<usize>| Ok(vec![failed(); batch.len()]);
    let fixture = Fixture::with_options(&handler_options(), respond, usize::MAX);
    let start = Instant::now();
    let results = fixture.deliver(100).await;
    assert_eq!(fixture.calls().len(), 100, "each message is handled once");
    let is_counted = |result: &SendResult| matches!(result, SendResult::Retry { .. });
    assert!(results.iter().all(is_counted), "{results:?}");
    fixture.wait_up().await;
    assert_eq!(start.elapsed(), MIN_BACKOFF);
}

#[tokio::test(start_paused = true)]
async fn hung_handler_does_not_block_others() {
    let respond = async |batch: Vec<usize>| {
        if batch.contains(&0) {
            std::future::pending().await
        } else {
            accepted(&batch)
        }
    };
    let fixture = Fixture::with_options(&handler_options(), respond, usize::MAX);
    let mut hangs = fixture.driver.deliver(message(0));
    assert!((&mut hangs).now_or_never().is_none());
    let start = Instant::now();
    assert_eq!(
        fixture.deliver_backlog(1..300).await,
        vec![SendResult::Delivered; 299]
    );
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert!(matches!(hangs.await, SendResult::Retry(_)));
}
