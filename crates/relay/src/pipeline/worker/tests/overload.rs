//! Tests of slow and overloaded receivers, and of messages that look like them, in virtual time.

use std::{sync::Mutex, time::Duration};

use toa_outbox_core::{
    model::{retry::RetryPolicy, row::Date},
    sink::BatchError,
    util::lock::lock,
};
use tokio::time::sleep;

use super::{
    LATENCY, accept, batched, calls_before, fail, hang, max_latency, ms, poisoned, retry, secs,
    simulation::{Call, DAY, Response, Setup, Simulation},
    single, slow_down, unavailable, until,
};

/// A receiver with a fixed number of workers. It also finishes the requests that have timed out.
struct Receiver {
    /// When each worker is next idle.
    idle_at: Mutex<Vec<Duration>>,
}

impl Receiver {
    fn new(workers: usize) -> Self {
        Self {
            idle_at: Mutex::new(vec![Duration::ZERO; workers]),
        }
    }

    fn is_busy(&self, call: &Call) -> bool {
        lock(&self.idle_at).iter().all(|at| *at > call.at)
    }

    fn serve(&self, call: &Call, per_event: Duration) -> Response {
        let mut workers = lock(&self.idle_at);
        let idle_at = workers.iter_mut().min().unwrap();
        *idle_at = call.at.max(*idle_at) + per_event * call.rows.len() as u32;
        (*idle_at - call.at, accept(call).1)
    }
}

fn refuse_after(latency: Duration) -> Response {
    (latency, Err(BatchError::Overloaded("503".into())))
}

fn refuse(_: &Call) -> Response {
    refuse_after(ms(5))
}

fn refuse_slowly(_: &Call) -> Response {
    refuse_after(secs(15))
}

fn max_attempts(setup: Setup, attempts: u32) -> Setup {
    setup.options(retry(RetryPolicy::backoff().max_attempts(attempts)))
}

fn sent(outbox: &Simulation) -> usize {
    outbox.calls().iter().map(|call| call.rows.len()).sum()
}

#[tokio::test(start_paused = true)]
async fn slow_receiver_gets_each_event_once() {
    for (setup, workers, per_event, events) in [
        (single(), 1, ms(1200), 100),
        (single(), 1, secs(7), 100),
        (single(), 2, secs(3), 200),
        (single(), 4, secs(10), 200),
        (Setup::new(1, 100), 1, ms(500), 500),
        (Setup::new(10, 32), 1, ms(1200), 200),
        (Setup::new(100, 32), 2, ms(100), 5000),
    ] {
        let receiver = Receiver::new(workers);
        let outbox = setup.start(move |call| receiver.serve(call, per_event));

        outbox.seed(events);
        let ideal = per_event * events as u32 / workers as u32;
        outbox.wait_delivered(events, ideal.mul_f64(1.05)).await;
        assert_eq!(sent(&outbox), events, "{workers} workers, {per_event:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeouts_from_overload_cost_no_attempts() {
    // The first receiver is too slow for the initial limit. The others slow down at the ceiling.
    for (fast_rows, per_event, max_duplicates) in
        [(0, secs(20), 25), (100, ms(1200), 10), (100, secs(5), 40)]
    {
        let receiver = Receiver::new(1);
        let outbox = max_attempts(single(), 1).start(move |call| {
            let is_fast = call.rows[0] < fast_rows;
            receiver.serve(call, if is_fast { ms(1) } else { per_event })
        });

        outbox.commit(fast_rows, ms(10)).await;
        outbox.seed(100);
        let limit = per_event * (105 + max_duplicates);
        outbox.wait_delivered(fast_rows + 100, limit).await;

        let duplicates = sent(&outbox) - fast_rows - 100;
        assert!(duplicates <= max_duplicates as usize, "{duplicates}");
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_timeouts_lower_the_limit() {
    let receiver = Receiver::new(1);
    let outbox =
        max_attempts(single(), 1).start(move |call| match receiver.serve(call, ms(1200)) {
            (latency, _) if latency > secs(10) => refuse_after(secs(10)),
            response => response,
        });

    outbox.seed(200);
    outbox.wait_delivered(200, secs(280)).await;
}

#[tokio::test(start_paused = true)]
async fn load_shedding_lowers_the_limit_and_costs_no_attempts() {
    for (workers, per_event) in [(1, ms(1200)), (4, ms(200)), (10, secs(2))] {
        let receiver = Receiver::new(workers);
        let outbox = max_attempts(single(), 1).start(move |call| {
            if receiver.is_busy(call) {
                refuse(call)
            } else {
                receiver.serve(call, per_event)
            }
        });

        outbox.seed(500);
        let ideal = per_event * 500 / workers as u32;
        outbox.wait_delivered(500, ideal.mul_f64(1.2)).await;
        assert!(sent(&outbox) < 560, "{workers}: {}", sent(&outbox));
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limited_receiver_costs_no_attempts() {
    for period in [ms(100), secs(1), secs(7)] {
        let receiver = Receiver::new(1);
        let outbox = max_attempts(single(), 1).start(move |call| {
            if receiver.is_busy(call) {
                refuse(call)
            } else {
                (ms(5), receiver.serve(call, period).1)
            }
        });

        outbox.seed(100);
        outbox.wait_delivered(100, period * 300).await;
    }
}

#[tokio::test(start_paused = true)]
async fn parallel_receiver_reaches_the_ceiling() {
    for (latency, max_rounds) in [(LATENCY, 4), (secs(5), 4), (secs(20), 16)] {
        let outbox = single().start(move |call| (latency, accept(call).1));
        outbox.seed(700);
        outbox.wait_delivered(700, latency * 40).await;

        let calls = outbox.calls();
        let mut rounds = calls.chunk_by(|a, b| a.at == b.at).map(<[_]>::len);
        assert_eq!(rounds.next(), Some(4));
        let full = rounds.position(|calls| calls == 32).unwrap();
        assert!(full < max_rounds, "{latency:?}: {full}");
    }
}

#[tokio::test(start_paused = true)]
async fn poison_message_uses_attempts_and_delays_no_others() {
    let fail_slowly = |call: &Call| (secs(15), fail(call).1);
    let faults: [fn(&Call) -> Response; 4] = [refuse_slowly, refuse, fail_slowly, hang];
    for fault in faults {
        for period in [ms(100), secs(1), secs(20)] {
            let outbox = max_attempts(single(), 3).start(poisoned(|row| row == 0, fault));
            outbox.commit(60, period).await;
            sleep(secs(120)).await;

            let poison = outbox.rows()[0];
            assert!(poison.is_dead, "{period:?}: {poison:?}");
            assert_eq!(outbox.attempts(), 3);
            // Until another message has been delivered, it cannot be told from an outage.
            let latency = max_latency(&outbox, |row| row > 1);
            assert!(latency < secs(1), "{period:?}: {latency:?}");
            assert!(max_latency(&outbox, |row| row == 1) < secs(6));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn poison_messages_in_a_backlog_are_dead_lettered() {
    let faults: [fn(&Call) -> Response; 3] = [refuse_slowly, refuse, hang];
    for fault in faults {
        for setup in [single(), Setup::new(10, 32)] {
            let outbox = max_attempts(setup, 2).start(poisoned(|row| row % 40 == 7, fault));
            outbox.seed(100);
            outbox.commit(30, secs(10)).await;
            outbox.wait_delivered(126, secs(1)).await;
            sleep(secs(120)).await;

            assert_eq!(outbox.count(|row| row.is_dead), 4);
            assert_eq!(outbox.attempts(), 8);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_message_uses_no_attempts_and_is_not_the_only_probe() {
    let outbox = single().start(poisoned(
        |row| row == 0,
        |call| (secs(15), unavailable(call).1),
    ));

    outbox.commit(60, ms(970)).await;
    assert!(max_latency(&outbox, |row| row > 0) < secs(1));
    assert_eq!(outbox.attempts(), 0);
}

#[tokio::test(start_paused = true)]
async fn outage_costs_no_attempts() {
    let faults: [fn(&Call) -> Response; 2] = [refuse, refuse_slowly];
    for fault in faults {
        for (setup, events) in [
            (single(), 1),
            (single(), 3),
            (single(), 200),
            (batched(), 200),
        ] {
            let outbox = max_attempts(setup, 1).start(move |call| {
                let is_down = (secs(10)..secs(600)).contains(&call.at);
                if is_down { fault(call) } else { accept(call) }
            });

            outbox.commit(100, ms(100)).await;
            outbox.commit(events, ms(100)).await;
            sleep(secs(599) - outbox.now()).await;
            assert_eq!(outbox.driver().health_issues().len(), 1);

            // Each row is postponed once, and again if it has served as a probe.
            let updates: u32 = outbox.rows().iter().map(|row| row.updates).sum();
            let probes = outbox.calls().len() - calls_before(&outbox, secs(10));
            assert!(updates as usize <= events + probes, "{updates}");
            outbox.wait_delivered(100 + events, secs(30)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_request_ends_the_backoff_once() {
    let outbox = single().start(until(secs(100), |_| slow_down(Some(DAY))));
    outbox.seed(1);

    for _ in 0..2 {
        sleep(secs(60)).await;
        outbox.driver().set_retry_request(Date(1));
    }
    sleep(secs(60)).await;
    assert_eq!(outbox.calls().len(), 2);

    outbox.driver().set_retry_request(Date(2));
    outbox.wait_delivered(1, secs(1)).await;
}
