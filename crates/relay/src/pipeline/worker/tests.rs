//! Tests of the delivery policy in virtual time, through a real worker and driver.

mod isolation;
mod overload;
mod runs;
mod simulation;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use toa_outbox_core::{
    model::{rate_limit::RateLimit, retry::RetryPolicy, sink::IssueScope},
    sink::{
        BatchError, Outcome,
        options::{AfterOutage, SinkOptions},
    },
};
use tokio::{sync::watch, time::sleep};

use simulation::{Call, DAY, REREAD_PAUSE, Response, Setup, Simulation};

/// The default duration of a call.
pub(super) const LATENCY: Duration = ms(200);

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The default limits of a webhook.
fn single() -> Setup {
    Setup::new(1, 32)
}

/// A webhook that skips the slow start, because it has no timeout.
fn at_ceiling() -> Setup {
    single().timeout(Duration::MAX)
}

/// The default limits of a custom sink.
fn batched() -> Setup {
    Setup::new(100, 1)
}

fn retry(policy: RetryPolicy) -> SinkOptions {
    SinkOptions::new().retry(policy)
}

fn respond(call: &Call, outcome: impl Fn(usize) -> Outcome) -> Response {
    let outcomes = call.rows.iter().map(|&row| outcome(row));
    (LATENCY, Ok(outcomes.collect()))
}

fn accept(call: &Call) -> Response {
    respond(call, |_| Outcome::Delivered)
}

fn hang(call: &Call) -> Response {
    (DAY, accept(call).1)
}

fn unavailable(_: &Call) -> Response {
    (LATENCY, Err(BatchError::unavailable("refused")))
}

fn fail(_: &Call) -> Response {
    (LATENCY, Err(BatchError::failed("500")))
}

fn throttle(call: &Call, retry_after: Option<Duration>) -> Response {
    respond(call, |_| Outcome::throttled("busy", retry_after))
}

/// Asks the whole partition to wait.
fn slow_down(retry_after: Option<Duration>) -> Response {
    let error = BatchError::throttled("busy", retry_after);
    (LATENCY, Err(error))
}

/// Responds with `fault` until `end`, and accepts everything afterwards.
fn until(end: Duration, fault: fn(&Call) -> Response) -> impl Fn(&Call) -> Response {
    move |call| {
        if call.at < end {
            fault(call)
        } else {
            accept(call)
        }
    }
}

/// Responds with `fault` to every call that contains a poison row.
fn poisoned(
    is_poison: fn(usize) -> bool,
    fault: fn(&Call) -> Response,
) -> impl Fn(&Call) -> Response {
    move |call| {
        let has_poison = call.rows.iter().any(|&row| is_poison(row));
        if has_poison {
            fault(call)
        } else {
            accept(call)
        }
    }
}

/// Returns the longest time from commit to delivery among the selected rows.
fn max_latency(outbox: &Simulation, is_selected: impl Fn(usize) -> bool) -> Duration {
    let rows = outbox
        .rows()
        .into_iter()
        .enumerate()
        .filter(|(index, _)| is_selected(*index));
    let latencies = rows.map(|(_, row)| row.delivered_at.unwrap_or(DAY) - row.created_at);
    latencies.max().unwrap()
}

fn calls_before(outbox: &Simulation, end: Duration) -> usize {
    outbox.calls().iter().filter(|call| call.at < end).count()
}

/// Returns the rows that were sent at or after `start`, sorted and including duplicates.
fn rows_since(outbox: &Simulation, start: Duration) -> Vec<usize> {
    let calls = outbox.calls().into_iter().filter(|call| call.at >= start);
    let mut rows: Vec<_> = calls.flat_map(|call| call.rows).collect();
    rows.sort_unstable();
    rows
}

/// Resumes a sink as the registry does after an operator's command.
fn resume(outbox: &Simulation) {
    outbox.driver().set_paused(true);
    outbox.driver().set_paused(false);
}

#[tokio::test(start_paused = true)]
async fn single_requests_keep_up_with_slow_receiver() {
    let outbox = at_ceiling().start(accept);
    outbox.commit(1500, ms(20)).await;
    outbox.wait_delivered(1500, secs(1)).await;

    assert!(max_latency(&outbox, |_| true) < ms(250));
    assert_eq!(outbox.calls().len(), 1500);
}

/// At the concurrency limit, the backlog takes 15.6 s.
#[tokio::test(start_paused = true)]
async fn lagging_sink_catches_up_unthrottled() {
    let outbox = single().start(|call| (ms(50), accept(call).1));
    outbox.seed(10_000);
    outbox.wait_delivered(5000, secs(9)).await;

    assert_eq!(outbox.driver().health_issues(), []);
    outbox.wait_delivered(10_000, secs(9)).await;
    assert_eq!(outbox.calls().len(), 10_000);
}

#[tokio::test(start_paused = true)]
async fn batches_respect_size_bytes_and_concurrency() {
    // Each body is `{}`.
    for (batch_bytes, size) in [(1000, 10), (9, 4), (0, 1)] {
        let mut setup = Setup::new(10, 3).timeout(Duration::MAX);
        setup.limits.batch_bytes = batch_bytes;
        let outbox = setup.start(accept);

        outbox.seed(200);
        outbox.wait_delivered(200, secs(20)).await;

        let calls = outbox.calls();
        assert_eq!(calls.iter().map(|call| call.rows.len()).max(), Some(size));
        assert_eq!(calls[2].at, calls[0].at);
        assert!(calls.windows(4).all(|it| it[3].at >= it[0].at + LATENCY));
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_requests_stop_at_the_concurrency_ceiling() {
    let outbox = single().start(poisoned(|row| row >= 200, hang));
    // Prompt responses raise the limit to its ceiling.
    outbox.seed(200);
    outbox.wait_delivered(200, secs(10)).await;

    outbox.seed(50);
    sleep(secs(1)).await;
    assert_eq!(outbox.calls().len(), 200 + 32);
}

#[tokio::test(start_paused = true)]
async fn zero_limits_count_as_one() {
    let outbox = Setup::new(0, 0).start(accept);
    outbox.seed(3);
    assert!(outbox.wait_delivered(3, secs(1)).await >= LATENCY * 3);
}

/// The backlog of 6,000 rows takes 12 s at the receiver's speed, and the probe up to 5 s.
#[tokio::test(start_paused = true)]
async fn batches_catch_up_after_outage() {
    for (fault, max_attempts) in [(unavailable as fn(&Call) -> Response, 0), (fail, 50)] {
        let outbox = batched().start(until(secs(120), fault));
        outbox.commit(6000, ms(20)).await;
        assert_eq!(outbox.driver().health_issues().len(), 1);

        // The errors may concern this event only, so its rows are postponed once, out of the way.
        let postponements = u32::from(max_attempts > 0);
        let rewritten = outbox.count(|row| row.updates > row.attempts + postponements);
        assert_eq!(rewritten, 0);
        assert!(outbox.attempts() as usize <= max_attempts);
        assert!(outbox.calls().len() < 60, "{}", outbox.calls().len());

        // The probe is then a postponed row, so it may wait for the pause after a poll in vain.
        let pause = REREAD_PAUSE * 6000 * postponements;
        outbox.wait_delivered(6000, secs(24) + pause).await;
        assert_eq!(outbox.driver().health_issues(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn server_errors_cost_few_attempts_with_concurrency() {
    let options = retry(RetryPolicy::backoff().max_attempts(2));
    let outbox = single().options(options).start(until(secs(120), fail));
    outbox.seed(2000);
    sleep(secs(120)).await;

    // The requests in flight when the breaker opened, and one probe every five seconds.
    assert!(outbox.attempts() <= 32 + 5 + 30, "{}", outbox.attempts());
    outbox.wait_delivered(2000, secs(21)).await;
}

#[tokio::test(start_paused = true)]
async fn probes_back_off_and_recovery_starts_slowly() {
    let outbox = at_ceiling().start(until(secs(30), unavailable));
    outbox.seed(500);
    outbox.wait_delivered(500, secs(45)).await;

    let times: Vec<Duration> = outbox.calls()[31..].iter().map(|call| call.at).collect();
    let (probes, later) = times.split_at(times.partition_point(|at| *at < secs(30)));
    for (doublings, pair) in probes.windows(2).enumerate() {
        let backoff = secs(5).min(ms(100 << doublings));
        let gap = pair[1] - pair[0];
        assert!((backoff..=backoff + ms(150)).contains(&(gap - LATENCY)));
    }

    let rounds = later.chunk_by(|a, b| a == b).map(<[_]>::len);
    assert_eq!(rounds.take(7).collect::<Vec<_>>(), [1, 2, 4, 8, 16, 32, 32]);
}

#[tokio::test(start_paused = true)]
async fn throttling_without_delay_costs_no_attempts() {
    for setup in [single(), batched()] {
        let setup = setup.options(retry(RetryPolicy::backoff().max_attempts(1)));
        let outbox = setup.start(until(secs(10), |call| throttle(call, None)));
        outbox.commit(500, ms(20)).await;
        outbox.wait_delivered(500, secs(20)).await;

        assert_eq!(outbox.attempts(), 0);
        assert!(calls_before(&outbox, secs(10)) < 40);
    }
}

/// A webhook's receiver may return several statuses during a deployment. The sink reports those
/// such as 401 and 307 as throttling, and 429 and 503 as overload.
#[tokio::test(start_paused = true)]
async fn successive_refusals_cost_no_attempts() {
    const ROUND: Duration = secs(60);
    const OUTAGE: Duration = secs(20);
    let setup = single().options(retry(RetryPolicy::backoff().max_attempts(1)));
    let outbox = setup.start(|call| {
        let round = call.at.div_duration_f64(ROUND) as u32;
        match round {
            _ if call.at >= ROUND * round + OUTAGE => accept(call),
            0..4 => throttle(call, None),
            _ => (LATENCY, Err(BatchError::Overloaded("503".into()))),
        }
    });

    for round in 0..6 {
        let start = ROUND * round as u32;
        let rows = round * 6..(round + 1) * 6;
        outbox.commit(6, ms(10)).await;
        sleep(start + ROUND - outbox.now()).await;

        assert!(calls_before(&outbox, start + OUTAGE) > calls_before(&outbox, start) + 6);
        assert_eq!((outbox.delivered(), outbox.attempts()), (rows.end, 0));
        assert_eq!(rows_since(&outbox, start + OUTAGE), Vec::from_iter(rows));
    }
}

#[tokio::test(start_paused = true)]
async fn poison_exhausts_attempts_but_outage_does_not() {
    const POISON: usize = 37;
    let is_down = Arc::new(AtomicBool::new(false));
    let setup = single().options(retry(RetryPolicy::schedule([ms(500); 3])));
    let outbox = setup.start({
        let is_down = is_down.clone();
        move |call| {
            if is_down.load(Relaxed) {
                unavailable(call)
            } else {
                poisoned(|row| row == POISON, fail)(call)
            }
        }
    });

    outbox.commit(POISON + 1, ms(100)).await;
    sleep(LATENCY).await;
    assert_eq!((outbox.delivered(), outbox.attempts()), (POISON, 1));
    assert_eq!(outbox.calls().len(), POISON + 1);

    is_down.store(true, Relaxed);
    outbox.commit(99 - POISON, ms(10)).await;
    sleep(secs(120)).await;
    assert_eq!((outbox.delivered(), outbox.attempts()), (POISON, 1));

    is_down.store(false, Relaxed);
    let recovered_at = outbox.now();
    sleep(secs(60)).await;
    let poison = outbox.rows()[POISON];
    assert!(poison.is_dead && poison.attempts == 4, "{poison:?}");
    assert_eq!((outbox.delivered(), outbox.attempts()), (99, 4));
    let expected = [POISON; 3].into_iter().chain(POISON + 1..100);
    assert_eq!(rows_since(&outbox, recovered_at), Vec::from_iter(expected));
}

#[tokio::test(start_paused = true)]
async fn rare_failures_barely_slow_a_backlog() {
    let healthy = single().start(accept);
    healthy.seed(2000);
    let baseline = healthy.wait_delivered(2000, secs(14)).await;

    let outbox = single().start(poisoned(|row| row % 100 == 37, fail));
    outbox.seed(2000);
    outbox.wait_delivered(1980, baseline * 2).await;
    assert_eq!(outbox.count(|row| row.attempts > 0), 20);
}

#[tokio::test(start_paused = true)]
async fn bisection_isolates_failure_panic_timeout_and_miscount() {
    let panic = |_: &Call| panic!("injected panic");
    let miscount = |call: &Call| (LATENCY, Ok(vec![Outcome::Delivered; call.rows.len() + 1]));
    let faults: [fn(&Call) -> Response; 4] = [fail, panic, hang, miscount];
    for fault in faults {
        let setup = batched().options(retry(RetryPolicy::backoff().max_attempts(3)));
        let outbox = setup.start(poisoned(|row| row == 37, fault));

        outbox.seed(100);
        sleep(secs(600)).await;

        let poison = outbox.rows()[37];
        assert!(poison.is_dead && poison.attempts == 3, "{poison:?}");
        assert_eq!((outbox.delivered(), outbox.attempts()), (99, 3));
        assert!(outbox.calls().len() < 30, "{}", outbox.calls().len());
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_shrinks_batches_for_good() {
    let slow = |call: &Call| (ms(120) * call.rows.len() as u32, accept(call).1);
    for timeout in [secs(10), secs(2)] {
        let outbox = batched().timeout(timeout).start(slow);

        outbox.seed(400);
        outbox.wait_delivered(400, secs(48 + 11)).await;

        let calls = outbox.calls();
        let times_out = |call: &Call| slow(call).0 > timeout;
        let mut later = calls.iter().skip_while(|call| times_out(call));
        assert!(times_out(&calls[0]) && !later.any(times_out));
        assert_eq!(outbox.attempts(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_batch_timeouts_cost_no_attempts() {
    // A batch of more than 16 messages times out.
    let slow = |call: &Call| (ms(120) * call.rows.len() as u32, accept(call).1);
    let outbox = Setup::new(40, 4).timeout(secs(2)).start(slow);
    outbox.seed(100);
    outbox.wait_delivered(100, secs(30)).await;

    assert_eq!(outbox.calls()[0].rows.len(), 40);
    assert_eq!(outbox.attempts(), 0);
}

#[tokio::test(start_paused = true)]
async fn batch_size_grows_back_slowly() {
    let outbox = batched().timeout(secs(10)).start(until(secs(15), hang));
    outbox.seed(2000);
    outbox.wait_delivered(2000, secs(30)).await;

    let sizes: Vec<usize> = outbox.calls().iter().map(|call| call.rows.len()).collect();
    assert_eq!(sizes[..6], [100, 50, 25, 29, 33, 38]);
    assert!(sizes[6..].contains(&100));
}

#[tokio::test(start_paused = true)]
async fn rejections_are_dead_lettered_without_opening_the_breaker() {
    let reject = |call: &Call| respond(call, |_| Outcome::Reject("400".into()));
    let outbox = at_ceiling().start(reject);
    outbox.seed(320);
    sleep(LATENCY * 11).await;
    assert_eq!(outbox.count(|row| row.is_dead && row.attempts == 1), 320);

    let outbox = single()
        .options(retry(RetryPolicy::forever()))
        .start(reject);

    outbox.seed(1);
    sleep(secs(600)).await;
    assert!(outbox.attempts() > 1 && !outbox.rows()[0].is_dead);
}

#[tokio::test(start_paused = true)]
async fn kept_unroutable_messages_do_not_delay_others() {
    let unbound = 300;
    let route = move |row| {
        if row < unbound {
            Outcome::Unroutable
        } else {
            Outcome::Delivered
        }
    };
    let options = retry(RetryPolicy::forever()).mandatory(true);
    let outbox = batched()
        .options(options)
        .partition(|_| "exchange")
        .start(move |call| respond(call, route));

    outbox.seed(unbound);
    sleep(secs(120)).await;
    outbox.commit(20, secs(10)).await;

    let latency = max_latency(&outbox, |row| row >= unbound);
    assert!(latency < secs(2), "{latency:?}");
    assert_eq!(outbox.delivered(), 20);
}

#[tokio::test(start_paused = true)]
async fn few_poison_messages_do_not_hold_the_breaker_open() {
    for setup in [single(), batched()] {
        let setup = setup.options(retry(RetryPolicy::forever()));
        let outbox = setup.start(poisoned(|row| row < 6, fail));
        outbox.seed(6);
        sleep(secs(120)).await;
        outbox.commit(300, secs(1)).await;

        // The first new message is the next probe, and later retries do not reopen the breaker.
        assert!(max_latency(&outbox, |row| row >= 6) < secs(7));
        assert!(max_latency(&outbox, |row| row >= 20) < secs(3));
    }
}

#[tokio::test(start_paused = true)]
async fn thousand_poison_messages_do_not_hold_the_breaker_open() {
    let setup = single().options(retry(RetryPolicy::forever()));
    let outbox = setup.start(poisoned(|row| row < 1000, fail));

    outbox.seed(1000);
    sleep(secs(20)).await;
    outbox.commit(600, ms(500)).await;
    outbox.wait_delivered(600, secs(120)).await;

    assert!(max_latency(&outbox, |row| row >= 1000) < secs(240));
    // Once every poison message has failed, only the retries' share of the capacity is lost.
    assert!(outbox.rows()[..1000].iter().all(|row| row.attempts > 0));
    let latency = max_latency(&outbox, |row| row >= 1550);
    assert!(latency < secs(3), "{latency:?}");
}

#[tokio::test(start_paused = true)]
async fn longest_retry_after_applies_to_all_requests() {
    // Row 0 opens the breaker. Row 1 asks for more while the first probe is in flight.
    let outbox = at_ceiling().start(until(secs(60), |call| match call.rows[..] {
        [0] if call.at < secs(1) => slow_down(Some(secs(1))),
        [1] if call.at < secs(1) => (secs(2), slow_down(Some(secs(600))).1),
        _ => (secs(3), unavailable(call).1),
    }));

    outbox.commit(32, Duration::ZERO).await;
    outbox.seed(100);
    sleep(secs(600)).await;

    assert_eq!(outbox.calls().len(), 33);
    assert_eq!(outbox.driver().health_issues().len(), 1);
    assert_eq!(outbox.count(|row| row.updates > 0 || row.is_claimed), 0);
    outbox.wait_delivered(132, secs(6)).await;
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_clamped() {
    let longest: [fn(&Call) -> Response; 2] = [
        |call| throttle(call, Some(Duration::MAX)),
        |_| slow_down(Some(Duration::MAX)),
    ];
    for fault in longest {
        let outbox = single().start(until(secs(1), fault));
        outbox.seed(1);
        sleep(DAY).await;
        assert_eq!(outbox.calls().len(), 1);
        outbox.wait_delivered(1, secs(1)).await;
    }

    let shortest: [fn(&Call) -> Response; 2] = [
        |call| throttle(call, Some(ms(0))),
        |_| slow_down(Some(ms(0))),
    ];
    for fault in shortest {
        let outbox = single().start(move |call| (ms(0), fault(call).1));
        outbox.seed(1);
        sleep(secs(1)).await;
        assert!(outbox.calls().len() <= 10);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_of_one_message_delays_only_that_message() {
    // The second outcome for the other rows opens the breaker, for less than the requested delay.
    for other in [Outcome::Delivered, Outcome::Retry("500".into())] {
        let outbox = batched().start(move |call| {
            respond(call, |row| match row {
                _ if call.at > ms(100) => Outcome::Delivered,
                0 => Outcome::throttled("later", Some(secs(60))),
                _ => other.clone(),
            })
        });

        outbox.seed(10);
        sleep(secs(60)).await;

        assert_eq!(outbox.delivered(), 9);
        outbox.wait_delivered(10, secs(1)).await;
        assert_eq!(outbox.rows()[0].attempts, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limit_covers_every_request() {
    let options = SinkOptions::new().rate_limit(RateLimit::per(secs(10)).requests(5));
    let outbox = Setup::new(4, 8)
        .options(options)
        .start(|call| match call.at {
            at if at < secs(20) => unavailable(call),
            _ => poisoned(|row| row == 7, fail)(call),
        });

    outbox.seed(40);
    outbox.commit(60, secs(1)).await;
    outbox.wait_delivered(99, secs(120)).await;
    // The poison message may be the last one that bisection sends.
    sleep(secs(60)).await;

    let calls = outbox.calls();
    assert!(calls.windows(6).all(|it| it[5].at >= it[0].at + secs(10)));
    assert!(outbox.attempts() > 0, "no retry was sent");
}

#[tokio::test(start_paused = true)]
async fn rate_limit_caps_concurrent_requests() {
    let options = SinkOptions::new().rate_limit(RateLimit::per(secs(3600)).requests(5));
    let outbox = at_ceiling().options(options).start(accept);
    outbox.seed(20);
    sleep(secs(3592)).await;

    outbox.stop();
    sleep(secs(1)).await;
    assert_eq!((outbox.calls().len(), outbox.delivered()), (5, 5));
    assert_eq!(outbox.count(|row| row.is_claimed), 0);
}

#[tokio::test(start_paused = true)]
async fn partitions_share_the_rate_limit_in_arrival_order() {
    let options = SinkOptions::new().rate_limit(RateLimit::per(secs(1)).requests(1));
    let outbox = halves(single()).options(options).start(accept);
    outbox.commit(20, ms(10)).await;
    outbox.wait_delivered(20, secs(21)).await;
    assert!(outbox.calls().iter().map(|call| call.rows[0]).eq(0..20));
}

#[tokio::test(start_paused = true)]
async fn requested_pause_lasts_until_stored_and_resumed() {
    let outbox = batched().start(until(secs(1), pause));
    outbox.seed(300);
    sleep(secs(60)).await;
    assert_eq!(outbox.driver().requested_pause().unwrap().circuit, "gone");

    // The registry does not know of the pause yet.
    outbox.driver().set_paused(false);
    sleep(secs(60)).await;
    outbox.driver().set_paused(true);
    sleep(secs(60)).await;
    assert_eq!(outbox.calls().len(), 1);
    assert_eq!(outbox.count(|row| row.updates > 0 || row.is_claimed), 0);

    outbox.driver().set_paused(false);
    outbox.wait_delivered(300, secs(1)).await;
}

fn pause(call: &Call) -> Response {
    respond(call, |_| {
        Outcome::pause("410", Some("gone".into()), Some(Duration::MAX))
    })
}

#[tokio::test(start_paused = true)]
async fn backlog_waits_for_approval_after_outage() {
    for (mode, canaries) in [(AfterOutage::Canary, 1), (AfterOutage::Hold, 0)] {
        let setup = single().options(SinkOptions::new().after_outage(mode));
        let outbox = setup.start(until(secs(20), unavailable));

        outbox.seed(100);
        sleep(secs(120)).await;
        assert_eq!(outbox.delivered(), canaries);
        assert!(outbox.driver().requested_pause().is_some());

        resume(&outbox);
        outbox.wait_delivered(100, secs(3)).await;
        assert_eq!(outbox.driver().requested_pause(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn batches_resume_according_to_the_outage_policy() {
    for (mode, before_approval) in [
        (AfterOutage::Resume, None),
        (AfterOutage::Canary, Some(1)),
        (AfterOutage::Hold, Some(0)),
    ] {
        let options = retry(RetryPolicy::backoff().max_attempts(1)).after_outage(mode);
        let setup = Setup::new(100, 32).options(options);
        let outbox = setup.start(until(secs(20), unavailable));

        outbox.seed(20);
        sleep(secs(120)).await;

        if let Some(expected) = before_approval {
            let pause = outbox.driver().requested_pause().unwrap();
            assert!(pause.reason.contains("operator"), "{pause:?}");
            assert_eq!(outbox.delivered(), expected);
            resume(&outbox);
        }

        outbox.wait_delivered(20, secs(3)).await;
        assert_eq!(outbox.driver().requested_pause(), None);
        assert_eq!(rows_since(&outbox, secs(20)), Vec::from_iter(0..20));

        let calls = outbox
            .calls()
            .into_iter()
            .filter(|call| call.at >= secs(20));
        let sizes = Vec::from_iter(calls.map(|call| call.rows.len()));
        assert!(mode == AfterOutage::Hold || sizes[0] == 1, "{sizes:?}");
        assert!(sizes.len() < 20, "expected batching: {sizes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_request_to_slow_down_needs_no_approval() {
    for mode in [AfterOutage::Canary, AfterOutage::Hold] {
        let setup = single().options(SinkOptions::new().after_outage(mode));
        let outbox = setup.start(until(secs(1), |_| slow_down(Some(secs(2)))));
        outbox.seed(100);
        outbox.wait_delivered(100, secs(5)).await;
    }
}

/// Another instance has sent the canary and paused the sink.
#[tokio::test(start_paused = true)]
async fn resuming_ends_the_outage_on_every_instance() {
    let setup = single().options(SinkOptions::new().after_outage(AfterOutage::Canary));
    let outbox = setup.start(until(secs(20), unavailable));
    outbox.seed(100);
    sleep(secs(19)).await;

    outbox.driver().set_paused(true);
    sleep(secs(60)).await;
    outbox.driver().set_paused(false);
    outbox.wait_delivered(100, secs(3)).await;
}

#[tokio::test(start_paused = true)]
async fn unready_sink_receives_nothing() {
    let (ready, readiness) = watch::channel(true);
    let mut setup = batched();
    setup.readiness = Some(readiness);
    let outbox = setup.start(accept);

    outbox.seed(300);
    sleep(LATENCY / 2).await;

    ready.send_replace(false);
    sleep(secs(61)).await;
    assert_eq!(outbox.delivered(), 100);
    assert_eq!(outbox.count(|row| row.updates > 0 || row.is_claimed), 0);

    ready.send_replace(true);
    outbox.wait_delivered(300, secs(1)).await;
}

fn is_odd(row: usize) -> bool {
    row % 2 == 1
}

fn halves(setup: Setup) -> Setup {
    setup.partition(|row| if is_odd(row) { "odd" } else { "even" })
}

#[tokio::test(start_paused = true)]
async fn faulty_partition_leaves_others_flowing() {
    let slow = |call: &Call| (secs(2), accept(call).1);
    let faults: [fn(&Call) -> Response; 4] = [hang, slow, unavailable, fail];
    for fault in faults {
        let setup = halves(Setup::new(100, 4)).timeout(Duration::MAX);
        let outbox = setup.start(poisoned(is_odd, fault));

        outbox.seed(2000);
        outbox.commit(600, ms(20)).await;
        sleep(secs(1)).await;

        let backlog = max_latency(&outbox, |row| !is_odd(row) && row < 2000);
        let fresh = max_latency(&outbox, |row| !is_odd(row) && row >= 2000);
        assert!(
            backlog < secs(10) && fresh < secs(1),
            "{backlog:?} {fresh:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn failing_partition_is_reported_and_recovers() {
    let fault = |call: &Call| poisoned(is_odd, unavailable)(call);
    let outbox = halves(batched()).start(until(secs(600), fault));
    outbox.seed(200);
    sleep(secs(600)).await;

    let issues = outbox.driver().health_issues();
    let scopes: Vec<_> = issues.into_iter().map(|issue| issue.scope).collect();
    assert_eq!(scopes, [IssueScope::Partition("odd".into())]);

    // Each row is postponed once, and again if it has served as a probe.
    let updates: u32 = outbox.rows().iter().map(|row| row.updates).sum();
    assert!(updates as usize <= 100 + outbox.calls().len(), "{updates}");

    outbox.wait_delivered(200, secs(10)).await;
    assert_eq!(outbox.attempts(), 0);
    assert_eq!(outbox.driver().health_issues(), []);
}

#[tokio::test(start_paused = true)]
async fn nearly_full_queue_is_not_flooded() {
    let partitions: [fn(usize) -> &'static str; 2] = [|_| "", |_| "exchange"];
    for partition in partitions {
        // The consumer makes room for one message every three seconds.
        let accepted = AtomicU64::new(0);
        let outbox = Setup::new(100, 4).partition(partition).start(move |call| {
            let is_full = || accepted.load(Relaxed) >= call.at.as_secs() / 3;
            if is_full() {
                return slow_down(Some(secs(1)));
            }
            respond(call, |_| {
                if is_full() {
                    return Outcome::throttled("queue full", None);
                }
                accepted.fetch_add(1, Relaxed);
                Outcome::Delivered
            })
        });

        outbox.seed(100);
        sleep(secs(60)).await;

        let later = outbox.calls().into_iter().filter(|call| call.at > secs(1));
        let sent: usize = later.map(|call| call.rows.len()).sum();
        // One probe per second, and two more messages after each one that is accepted.
        assert!(sent <= 60 + 2 * 20, "{sent}");
        assert!(outbox.delivered() >= 15, "{}", outbox.delivered());
    }
}

#[tokio::test(start_paused = true)]
async fn queued_messages_are_released_when_the_lease_ends() {
    // The batch in flight ends either before or after the periodic check of the leases.
    for latency in [ms(20), secs(10)] {
        let outbox = batched().start(move |call| (latency, accept(call).1));
        outbox.seed(300);
        sleep(ms(10)).await;

        outbox.lease.revoke();
        sleep(secs(1)).await;
        assert!(outbox.count(|row| row.is_claimed) <= 100);

        sleep(secs(60)).await;
        assert_eq!((outbox.calls().len(), outbox.delivered()), (1, 100));
        assert_eq!(outbox.count(|row| row.updates > 0 || row.is_claimed), 0);

        outbox.renew_lease();
        outbox.wait_delivered(300, secs(30)).await;
    }
}

/// The AMQP sink checks the lease again before it publishes, and throttles the message if it ended.
#[tokio::test(start_paused = true)]
async fn messages_withheld_after_the_lease_ends_are_not_an_outage() {
    let outbox = batched().start(|call| throttle(call, None));
    outbox.seed(100);
    sleep(LATENCY / 2).await;

    outbox.lease.revoke();
    sleep(LATENCY).await;

    assert_eq!(outbox.calls().len(), 1);
    assert_eq!(outbox.driver().health_issues(), []);
}

#[tokio::test(start_paused = true)]
async fn abort_releases_everything_and_later_sends_work() {
    let outbox = batched().start(until(secs(1), hang));
    outbox.seed(300);
    sleep(secs(2)).await;

    outbox.driver().abort();
    sleep(ms(1)).await;
    assert_eq!((outbox.calls().len(), outbox.delivered()), (1, 0));
    assert_eq!(outbox.count(|row| row.updates > 0 || row.is_claimed), 0);

    outbox.wait_delivered(300, secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn stopping_drains_the_queue_but_does_not_wait_for_the_rate_limit() {
    let options = SinkOptions::new().rate_limit(RateLimit::per(DAY).requests(2));
    let outbox = batched().options(options).start(accept);
    outbox.seed(300);
    sleep(ms(10)).await;

    outbox.stop();
    sleep(secs(1)).await;

    assert_eq!(outbox.delivered(), 200);
    assert_eq!(outbox.count(|row| row.is_claimed), 0);
}

#[tokio::test(start_paused = true)]
async fn inline_delivery_survives_pause_of_cancelled_write() {
    let outbox = single().start(until(secs(1), pause));
    assert_eq!(outbox.deliver_inline(0, secs(5)).await, Err("410".into()));
    assert!(outbox.deliver_inline(1, LATENCY / 2).await.is_err());
    sleep(secs(1)).await;
    assert_eq!(outbox.deliver_inline(2, secs(5)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn inline_delivery_retries_an_outage_and_reports_its_cause() {
    let outbox = single().start(until(secs(8), unavailable));
    let error = outbox.deliver_inline(0, secs(5)).await.unwrap_err();
    assert_eq!(error, "timed out waiting for sink hook: refused");
    assert_eq!(outbox.deliver_inline(1, secs(15)).await, Ok(()));
}
