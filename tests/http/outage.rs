//! What is given up and what is not, and what comes first when a destination is there again.

use std::time::Duration;

use toa_outbox::{Policy, Safety, SinkOptions};

use crate::{
    PATH, PATIENCE,
    conformance::entities,
    flat,
    log::Log,
    mongodb, patient,
    support::{Asked, Dead, Hook, Pots, Reply, eventually, unique},
    unlimited,
};

/// The pot that no destination can bear.
const POISON: usize = 37;

fn is_poisoned(asked: &Asked) -> bool {
    entities(asked).contains(&POISON)
}

/// All that it has accepted.
fn taken(hook: &Hook) -> Vec<usize> {
    let accepted = hook.answered(204);
    let mut pots: Vec<usize> = accepted.iter().flat_map(entities).collect();
    pots.sort_unstable();
    pots
}

fn all_but_the_poison() -> Vec<usize> {
    (0..100).filter(|&pot| pot != POISON).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_bad_in_a_hundred_is_dead_and_the_others_arrive() {
    let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
    pots.settings.defer = true;
    // A busy machine takes seconds to write them all, and each look at them makes a request, of which thirty go in a minute.
    pots.settings.interval = Duration::from_secs(1);
    pots.settings.sink_timeout = PATIENCE;
    hook.answers(|asked| Reply::status(if is_poisoned(asked) { 400 } else { 204 }));
    let sink = patient(hook.url(PATH)).build().unwrap();
    // With the limits of a backlog, since all of it is one.
    let builder = pots.builder().sink("hook", [pots.labels()], sink);
    let outbox = builder.open().await.unwrap();
    pots.make(&outbox, 0..100).await;
    pots.owed("nothing is owed", |owed| owed == 0).await;
    assert_eq!(taken(&hook), all_but_the_poison());
    assert_eq!(pots.dead().await, [Dead::of("hook", POISON, 1)]);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_fails_for_ever_is_dead_after_its_attempts_and_an_outage_gives_nothing_up() {
    let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
    pots.settings.sink_timeout = PATIENCE;
    hook.answers(|asked| Reply::status(if is_poisoned(asked) { 500 } else { 204 }));
    let (log, name) = (Log::read(), unique("hook"));
    let policy = Policy::schedule([Duration::from_millis(500); 3]);
    let sink = patient(hook.url(PATH)).build().unwrap();
    let options = unlimited().policy(policy);
    let builder = pots
        .builder()
        .sink_with(&name, [pots.labels()], sink, options);
    let outbox = builder.open().await.unwrap();
    pots.make(&outbox, 0..50).await;
    eventually(PATIENCE, "it fails", async || {
        !hook.answered(500).is_empty()
    })
    .await;
    hook.leave().await;
    pots.make(&outbox, 50..100).await;
    eventually(PATIENCE, "nobody is there", async || {
        let lines = log.ours(&name);
        lines.iter().any(|line| line.contains("connecting to"))
    })
    .await;
    hook.come_back().await;
    pots.owed("nothing is owed", |owed| owed == 0).await;
    assert_eq!(pots.dead().await, [Dead::of(&name, POISON, 4)]);
    assert_eq!(taken(&hook), all_but_the_poison());
    outbox.shutdown().await;
}

/// Alone in each request, as they are where not much is written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_destination_that_says_it_is_out_of_order_has_nothing_given_up() {
    let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
    pots.settings.sink_timeout = PATIENCE;
    for status in [503, 401, 404] {
        hook.answers(move |_| Reply::status(status));
        let policy = Policy::schedule([Duration::from_millis(50); 3]);
        let sink = patient(hook.url(PATH)).build().unwrap();
        let options = unlimited().policy(policy);
        let builder = pots
            .builder()
            .sink_with("hook", [pots.labels()], sink, options);
        let outbox = builder.open().await.unwrap();
        let pot = usize::from(status);
        pots.make(&outbox, pot..pot + 1).await;
        eventually(PATIENCE, "it is out of order for long", async || {
            hook.answered(status).len() > 6
        })
        .await;
        hook.answers(|_| Reply::status(204));
        pots.owed("nothing is owed", |owed| owed == 0).await;
        assert_eq!(pots.dead().await, [], "{status}");
        assert!(taken(&hook).contains(&pot), "{status}");
        outbox.shutdown().await;
    }
}

/// A firewall refuses what is in the message, or the receiver does not know its pot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_is_forbidden_or_not_found_holds_up_no_other_and_is_not_given_up() {
    for status in [403, 404] {
        let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
        pots.settings.sink_timeout = PATIENCE;
        // Nothing is new, so that all of them come together, again and again.
        pots.settings.defer = true;
        hook.answers(move |asked| Reply::status(if is_poisoned(asked) { status } else { 204 }));
        let sink = patient(hook.url(PATH)).build().unwrap();
        let builder = pots
            .builder()
            .sink_with("hook", [pots.labels()], sink, unlimited());
        let outbox = builder.open().await.unwrap();
        pots.make(&outbox, 0..100).await;
        eventually(PATIENCE, "all others are taken", async || {
            taken(&hook) == all_but_the_poison()
        })
        .await;
        pots.owed("it is owed", |owed| owed == 1).await;
        assert_eq!(pots.dead().await, []);
        hook.answers(|_| Reply::status(204));
        pots.owed("in the end nothing is", |owed| owed == 0).await;
        outbox.shutdown().await;
    }
}

/// As a server does that closes what is idle, just when the next request leaves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_ends_as_a_request_leaves_costs_no_attempt() {
    for end in [Reply::HangUp, Reply::Reset] {
        let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
        pots.settings.sink_timeout = PATIENCE;
        hook.answers(move |asked| match asked.earlier {
            0 => Reply::status(204),
            _ => end.clone(),
        });
        let sink = patient(hook.url(PATH)).build().unwrap();
        let options = unlimited().policy(Policy::backoff().attempts(1));
        let builder = pots
            .builder()
            .sink_with("hook", [pots.labels()], sink, options);
        let outbox = builder.open().await.unwrap();
        for pot in 0..10 {
            pots.make(&outbox, [pot]).await;
            // Each alone, so that each finds the connection of the one before.
            pots.owed("it is taken or dead", |owed| owed == 0).await;
        }
        assert_eq!(pots.dead().await, []);
        assert_eq!(taken(&hook), Vec::from_iter(0..10));
        assert!(hook.asked().iter().any(|asked| asked.earlier > 0));
        outbox.shutdown().await;
    }
}

/// Pots that nobody was there for, and the destination that is there again; how many were in each of its requests then.
async fn after_an_outage(
    pots: &Pots,
    hook: &Hook,
    options: SinkOptions,
    enough: usize,
) -> Vec<usize> {
    let (log, name) = (Log::read(), unique("hook"));
    let shown = format!("{options:?}");
    let is_ordered = shown.contains("Ordered");
    let sink = patient(hook.url(PATH)).build().unwrap();
    let builder = pots
        .builder()
        .sink_with(&name, [pots.labels()], sink, options);
    hook.leave().await;
    let outbox = builder.open().await.unwrap();
    if is_ordered {
        pots.streams(&name).await;
    }
    pots.make(&outbox, 0..20).await;
    eventually(PATIENCE, "nobody is there", async || {
        // An ordered sink logs its takeover before the first attempt.
        let is_takeover = |line: &String| line.contains("is given its rows by this replica");
        !log.ours(&name).iter().all(is_takeover)
    })
    .await;
    hook.come_back().await;
    eventually(PATIENCE, "it is given something", async || {
        taken(hook).len() >= enough
    })
    .await;
    if enough < 20 {
        let pause = pots.paused(&name).await;
        assert!(pause.reason.contains("operator"), "{pause:?}");
        assert_eq!(taken(hook).len(), enough);
        pots.resume(&name).await;
    }
    pots.owed("in the end nothing is owed", |owed| owed == 0)
        .await;
    outbox.shutdown().await;
    assert_eq!(taken(hook), (0..20).collect::<Vec<_>>(), "{shown}");
    hook.asked()
        .iter()
        .map(|asked| entities(asked).len())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_outage_one_goes_first_and_where_an_operator_decides_the_others_wait() {
    let mongodb = mongodb().await;
    let none = Safety::new(1024, 30, 2048, 0).unwrap();
    for (options, enough, canary) in [
        (SinkOptions::new(), 20, true),
        (
            SinkOptions::new().safety(Safety::default().confirmed()),
            1,
            true,
        ),
        (SinkOptions::new().safety(none), 0, false),
        (SinkOptions::ordered(), 20, true),
        (
            SinkOptions::ordered().safety(Safety::default().confirmed()),
            1,
            true,
        ),
        (SinkOptions::ordered().safety(none), 0, false),
    ] {
        let (mut pots, hook) = (Pots::new(&mongodb).await, Hook::start().await);
        pots.settings.defer = true;
        pots.settings.sink_timeout = PATIENCE;
        let counts = after_an_outage(&pots, &hook, options, enough).await;
        assert!(!canary || counts[0] == 1, "{counts:?}");
        assert!(counts.len() < 20, "several went together: {counts:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_is_gone_is_asked_for_nothing_until_it_is_resumed() {
    let paused = r#"{"disposition":"paused","circuit":"db-1"}"#;
    for (says, circuit) in [
        (Reply::status(410), None),
        (Reply::body(200, paused), Some("db-1")),
    ] {
        let (mut pots, hook) = (Pots::new(&mongodb().await).await, Hook::start().await);
        pots.settings.sink_timeout = PATIENCE;
        let name = unique("hook");
        hook.answers(move |_| says.clone());
        let sink = patient(hook.url(PATH)).build().unwrap();
        let builder = pots
            .builder()
            .sink_with(&name, [pots.labels()], sink, flat());
        let outbox = builder.open().await.unwrap();
        pots.make(&outbox, 0..1).await;
        let by = pots.paused(&name).await.circuit;
        assert!(circuit.is_none_or(|circuit| circuit == by), "{by}");
        hook.answers(|_| Reply::status(204));
        pots.make(&outbox, 1..10).await;
        for _ in 0..3 {
            outbox.run_once().await.unwrap();
        }
        assert_eq!(hook.asked().len(), 1, "nothing is sent while it is paused");
        pots.resume(&name).await;
        pots.owed("it is given all", |owed| owed == 0).await;
        outbox.shutdown().await;
        assert_eq!(taken(&hook), (0..10).collect::<Vec<_>>());
    }
}
