//! A failure delays only what shares its cause, and waiting is cheap. In virtual time.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use proptest::{prelude::*, test_runner::RngSeed};
use toa_outbox_core::{
    model::{retry::RetryPolicy, sink::IssueScope},
    sink::{BatchError, Outcome},
    util::lock::lock,
};
use tokio::time::sleep;

use super::{
    LATENCY, accept, batched, fail, halves, hang, is_odd, max_latency, ms, poisoned, respond,
    retry, secs,
    simulation::{Call, Response, Setup, Simulation},
    single, slow_down, throttle, unavailable, until,
};

const NAMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

/// The number of events in a mix. The first is always delivered.
const EVENTS: usize = 4;

/// How the destination treats the messages of one event.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Traffic {
    Good,
    Failing,
    Overloaded,
    Refused,
    /// Each message is asked to wait for 30 s.
    Delayed,
    Hanging,
    /// The last two concern a partition.
    Unavailable,
    Full,
}

impl Traffic {
    fn respond(self, call: &Call) -> Response {
        match self {
            Self::Good => accept(call),
            Self::Failing => fail(call),
            Self::Overloaded => (LATENCY, Err(BatchError::Overloaded("503".into()))),
            Self::Refused => throttle(call, None),
            Self::Delayed => throttle(call, Some(secs(30))),
            Self::Hanging => hang(call),
            Self::Unavailable => unavailable(call),
            Self::Full => slow_down(None),
        }
    }

    /// Answers a batch of several events. One that fails a request fails all its messages.
    fn respond_to_mix(mix: [Self; EVENTS], call: &Call) -> Response {
        let alone = |row: usize| {
            let rows = vec![row];
            mix[row % EVENTS].respond(&Call { rows, at: call.at })
        };

        let responses: Vec<_> = call.rows.iter().map(|&row| alone(row)).collect();
        let latency = responses.iter().map(|(latency, _)| *latency).max().unwrap();
        let outcomes: Result<Vec<_>, _> = responses.into_iter().map(|(_, it)| it).collect();
        (latency, outcomes.map(|outcomes| outcomes.concat()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    Webhook,
    BatchedWebhook,
    /// Has a partition per event.
    Broker,
}

fn mixes() -> impl Strategy<Value = (Shape, [Traffic; EVENTS])> {
    use Traffic::*;
    const ALL: &[Traffic] = &[
        Good,
        Failing,
        Overloaded,
        Refused,
        Delayed,
        Hanging,
        Unavailable,
        Full,
    ];

    let shapes = prop::sample::select(&[Shape::Webhook, Shape::BatchedWebhook, Shape::Broker][..]);
    shapes.prop_flat_map(|shape| {
        let kinds = if shape == Shape::Broker {
            ALL
        } else {
            &ALL[..6]
        };
        let others = prop::array::uniform3(prop::sample::select(kinds));
        others.prop_map(move |[b, c, d]| (shape, [Good, b, c, d]))
    })
}

/// Returns how often each row was sent at or after `start`.
fn sends_since(outbox: &Simulation, start: Duration) -> Vec<u32> {
    let mut sends = vec![0; outbox.rows().len()];
    for call in outbox.calls().iter().filter(|call| call.at >= start) {
        call.rows.iter().for_each(|&row| sends[row] += 1);
    }
    sends
}

async fn check_mix(shape: Shape, mix: [Traffic; EVENTS], backlog: usize) {
    const OBSERVED: Duration = secs(60);
    const PERIOD: Duration = secs(1);

    let name = |row: usize| NAMES[row % EVENTS];
    // Finding an event that hangs takes a timeout, and one more for each step of a bisection.
    let (setup, settling) = match shape {
        Shape::Webhook => (single(), secs(120)),
        Shape::BatchedWebhook => (Setup::new(8, 32), secs(400)),
        Shape::Broker => (Setup::new(50, 8).partition(name), secs(200)),
    };
    let setup = setup.event(name).options(retry(RetryPolicy::forever()));
    let outbox = setup.start(move |call| Traffic::respond_to_mix(mix, call));

    let commits = |duration: Duration| duration.div_duration_f64(PERIOD) as usize;
    outbox.seed(backlog);
    outbox.commit(commits(settling), PERIOD).await;
    let settled = outbox.rows().len();
    outbox.commit(commits(OBSERVED), PERIOD).await;
    sleep(secs(1)).await;

    let is_good = |row: usize| mix[row % EVENTS] == Traffic::Good;
    let latency = max_latency(&outbox, |row| is_good(row) && row >= settled);
    assert!(latency < secs(1), "good traffic took {latency:?}");
    assert!(max_latency(&outbox, is_good) < settling);

    let sends = sends_since(&outbox, Duration::ZERO);
    for (row, sends) in outbox.rows().iter().zip(sends) {
        assert!(row.updates <= 1 + sends, "{row:?} was sent {sends} times");
    }

    let recent = sends_since(&outbox, settling);
    for (event, traffic) in mix.iter().enumerate() {
        let of_event = recent.iter().skip(event).step_by(EVENTS);
        match traffic {
            Traffic::Good => assert!(of_event.max() <= Some(&1)),
            Traffic::Delayed => assert!(of_event.max() <= Some(&3)),
            // One probe every five seconds.
            _ => assert!(
                of_event.sum::<u32>() <= 13,
                "too many probes of {traffic:?}"
            ),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 6,
        max_shrink_iters: 0,
        failure_persistence: None,
        rng_seed: std::env::var("SEED").map_or(RngSeed::Random, |seed| {
            RngSeed::Fixed(seed.parse().unwrap())
        }),
        ..ProptestConfig::default()
    })]

    #[test]
    fn good_traffic_flows_and_failures_are_cheap(
        (shape, mix) in mixes(),
        backlog in 0..200_usize,
    ) {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(check_mix(shape, mix, backlog));
    }
}

#[tokio::test(start_paused = true)]
async fn failing_event_delays_no_rare_one_and_is_reported() {
    fn is_busy(row: usize) -> bool {
        row % 120 != 119
    }

    let setup = single().event(|row| if is_busy(row) { "busy" } else { "rare" });
    let outbox = setup.start(until(secs(61), |call| poisoned(is_busy, fail)(call)));
    outbox.commit(1200, ms(50)).await;
    sleep(LATENCY).await;

    assert!(max_latency(&outbox, |row| !is_busy(row)) < secs(1));
    assert!(outbox.attempts() < 40, "{}", outbox.attempts());
    let issues = outbox.driver().health_issues();
    let scopes: Vec<_> = issues.into_iter().map(|issue| issue.scope).collect();
    assert_eq!(scopes, [IssueScope::Partition("tea.pots.busy".into())]);

    outbox.wait_delivered(1200, secs(20)).await;
    assert_eq!(outbox.driver().health_issues(), []);
}

#[tokio::test(start_paused = true)]
async fn outage_of_many_events_costs_as_much_as_that_of_one() {
    let setup = single().event(|row| NAMES[row % NAMES.len()]);
    let outbox = setup.start(until(secs(120), fail));
    outbox.commit(1200, ms(100)).await;

    // A failure or two per event, and then one probe every five seconds.
    let calls = outbox.calls().len();
    assert!(calls <= 2 * NAMES.len() + 50, "{calls}");
    let issues = outbox.driver().health_issues();
    assert!(issues.iter().map(|it| &it.scope).eq([&IssueScope::Sink]));
    outbox.wait_delivered(1200, secs(25)).await;
}

#[tokio::test(start_paused = true)]
async fn delay_for_a_message_sent_alone_delays_no_other() {
    let delay = |call: &Call| throttle(call, Some(secs(30)));
    let outbox = single().start(poisoned(|row| row < 10, delay));
    outbox.commit(500, ms(100)).await;
    sleep(LATENCY).await;
    assert!(max_latency(&outbox, |row| row >= 10) < secs(1));
}

/// A webhook with a URL template moves failing URLs to partitions of their own.
#[tokio::test(start_paused = true)]
async fn isolated_partitions_share_the_concurrency_of_the_sink() {
    let partition = |row: usize| if is_odd(row) { NAMES[row % 12] } else { "" };
    let outbox = Setup::new(1, 4).partition(partition).start(accept);
    outbox.seed(200);
    outbox.wait_delivered(200, secs(20)).await;
    let calls = outbox.calls();
    assert!(calls.windows(5).all(|it| it[4].at >= it[0].at + LATENCY));

    let setup = Setup::new(1, 4).partition(partition);
    let outbox = setup.start(poisoned(is_odd, hang));
    outbox.commit(200, ms(200)).await;
    assert!(max_latency(&outbox, |row| !is_odd(row)) < secs(1));
}

#[tokio::test(start_paused = true)]
async fn full_queue_keeps_its_consumer_busy_with_few_updates() {
    const CAPACITY: usize = 50;
    const PER_SECOND: usize = 50;
    let accepted = AtomicUsize::new(0);
    let setup = Setup::new(50, 8).partition(|_| "exchange");
    let outbox = setup.timeout(Duration::MAX).start(move |call| {
        let consumed = call.at.as_millis() as usize * PER_SECOND / 1000;
        let stored = accepted.fetch_max(consumed, Relaxed).max(consumed);
        let room = (consumed + CAPACITY - stored).min(call.rows.len());
        if room == 0 {
            return (ms(2), slow_down(None).1);
        }

        accepted.fetch_add(room, Relaxed);
        let mut outcomes = vec![Outcome::Delivered; room];
        outcomes.resize(call.rows.len(), Outcome::throttled("nack", None));
        (ms(2), Ok(outcomes))
    });
    outbox.seed(1500);

    // The consumer needs 27 s for these. The last rows wait longer, because they were refused.
    outbox.wait_delivered(1400, secs(29)).await;
    outbox.wait_delivered(1500, secs(10)).await;
    let postponements: u32 = outbox.rows().iter().map(|row| row.updates).sum();
    assert!(postponements < 2 * 1500, "{postponements}");
}

#[tokio::test(start_paused = true)]
async fn unroutable_messages_leave_the_backlog_after_one_attempt() {
    let outbox = halves(batched()).start(|call| {
        let is_bound = !(secs(1)..secs(60)).contains(&call.at);
        respond(call, |row| {
            if is_bound && !is_odd(row) {
                Outcome::Delivered
            } else {
                Outcome::Unroutable
            }
        })
    });

    outbox.seed(2);
    sleep(secs(2)).await;
    outbox.seed(200);
    sleep(secs(57)).await;

    // The simulation counts a skipped row as delivered.
    assert_eq!((outbox.delivered(), outbox.attempts()), (202, 0));
    let sent: usize = outbox.calls().iter().map(|call| call.rows.len()).sum();
    assert_eq!(sent, 202);
    assert!(outbox.driver().health_issues().is_empty());
}

#[tokio::test(start_paused = true)]
async fn event_whose_first_attempts_all_fail_is_delivered() {
    let seen = Mutex::new(HashSet::new());
    let outbox = single().start(move |call| {
        if lock(&seen).insert(call.rows[0]) {
            fail(call)
        } else {
            accept(call)
        }
    });
    outbox.seed(100);
    outbox.wait_delivered(100, secs(120)).await;
}

/// Returns a webhook whose event "rare" has one row in ten, and always succeeds.
fn with_rare_event(script: impl Fn(&Call) -> Response + Send + Sync + 'static) -> Arc<Simulation> {
    let setup = single().event(|row| if is_rare(row) { "rare" } else { "busy" });
    setup.start(move |call| {
        if is_rare(call.rows[0]) {
            accept(call)
        } else {
            script(call)
        }
    })
}

fn is_rare(row: usize) -> bool {
    row % 10 == 9
}

#[tokio::test(start_paused = true)]
async fn event_that_begins_to_hang_delays_no_other() {
    // Without a healthy period, the concurrency limit is still low.
    for healthy in [Duration::ZERO, secs(10)] {
        let outbox = with_rare_event(move |call| {
            if call.at < healthy {
                accept(call)
            } else {
                hang(call)
            }
        });
        outbox.commit(2000, ms(50)).await;
        sleep(secs(1)).await;

        let latency = max_latency(&outbox, is_rare);
        assert!(latency < secs(2), "{latency:?} after {healthy:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_slow_event_delays_no_other() {
    let outbox = with_rare_event(|call| (secs(5), accept(call).1));
    outbox.commit(1000, ms(50)).await;
    sleep(secs(5)).await;

    let latency = max_latency(&outbox, is_rare);
    assert!(latency < secs(6), "{latency:?}");
    // The slow event still gets nearly all of the concurrency.
    outbox.wait_delivered(1000, secs(115)).await;
}

const EXPORTS: usize = 6000;

/// Starts a sink whose first rows are of the event "export", and take `latency` at each time.
fn with_exports(setup: Setup, latency: fn(Duration) -> Duration) -> Arc<Simulation> {
    let setup = setup.event(|row| if row < EXPORTS { "export" } else { "placed" });
    let outbox = setup.start(move |call| {
        if call.rows.iter().any(|&row| row < EXPORTS) {
            (latency(call.at), accept(call).1)
        } else {
            accept(call)
        }
    });
    outbox.seed(EXPORTS);
    outbox
}

#[tokio::test(start_paused = true)]
async fn slow_event_leaves_permits_to_polled_rows_of_others() {
    let by_event = |row| if row < EXPORTS { "export" } else { "placed" };
    for (setup, max_wait) in [
        (single(), secs(2)),
        // These have to wait for a call that is in flight.
        (Setup::new(1, 1), secs(3)),
        (Setup::new(10, 2), secs(3)),
        (Setup::new(10, 2).partition(by_event), secs(2)),
    ] {
        let outbox = with_exports(setup, |_| secs(1));
        // The relay passes over the backlog, and the concurrency ramps up.
        sleep(secs(6)).await;
        // A sink that makes one call at a time can take no more beside the exports.
        for _ in 0..20 {
            outbox.seed(1);
            sleep(ms(1300)).await;
        }
        sleep(max_wait).await;

        let latency = max_latency(&outbox, |row| row >= EXPORTS);
        assert!(latency < max_wait, "{latency:?}");
        assert_eq!(outbox.count(|row| row.updates > 1), 0);
        assert_eq!(outbox.attempts(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_event_keeps_its_pace_and_follows_a_recovery() {
    let latency = |at| if at < secs(60) { secs(1) } else { LATENCY };
    let outbox = with_exports(single(), latency);

    sleep(secs(60)).await;
    assert!(outbox.delivered() > 55 * 32, "{}", outbox.delivered());
    // At the concurrency limit, the remainder takes 26 s.
    outbox.wait_delivered(EXPORTS, secs(30)).await;
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_fast_event_is_not_postponed() {
    let outbox = with_exports(single(), |_| ms(20));
    outbox.wait_delivered(EXPORTS, secs(10)).await;
    assert_eq!(outbox.count(|row| row.updates > 0), 0);
}
