use std::{cell::Cell, time::Duration};

use proptest::{prelude::*, test_runner::TestRunner};

use super::{
    simulation::{Event, FaultRates, HEARTBEAT, NO_FAULTS, Sim},
    store::Mutation,
};

fn event() -> impl Strategy<Value = Event> {
    let node = 0..20usize;
    let duration = |max: u64| (1..max).prop_map(Duration::from_millis);
    prop_oneof![
        6 => node.clone().prop_map(Event::Start),
        3 => node.clone().prop_map(Event::Crash),
        2 => node.clone().prop_map(Event::Leave),
        5 => (node.clone(), duration(20_000)).prop_map(|(node, duration)| Event::Pause(node, duration)),
        3 => (node.clone(), duration(12_000)).prop_map(|(node, duration)| Event::Isolate(node, duration)),
        2 => duration(14_000).prop_map(Event::Down),
        1 => Just(Event::Drop),
        1 => Just(Event::Dump),
        1 => Just(Event::Restore),
        2 => (node.clone(), 0..4u8).prop_map(|(node, bits)| Event::SetRoutes(node, bits)),
        1 => node.prop_map(Event::ClockJump),
    ]
}

fn fault_rates() -> impl Strategy<Value = FaultRates> {
    (0..60u64, 0..100u64, 0..100u64, 0..30u64, 0..30u64).prop_map(
        |(lost, duplicated, slow, failed, stale)| FaultRates {
            lost,
            duplicated,
            slow,
            failed,
            stale,
        },
    )
}

fn run_history(
    nodes: usize,
    seed: u64,
    faults: FaultRates,
    events: &[(u64, Event)],
    mutation: Mutation,
) -> Result<(f64, usize), String> {
    let mut sim = Sim::new(nodes, seed, faults, mutation);
    (0..nodes.min(3)).for_each(|i| sim.inject(Event::Start(i)));
    for (delay_ms, event) in events {
        sim.run(sim.now + Duration::from_millis(*delay_ms))?;
        sim.inject(*event);
        sim.check()?;
    }
    let recovery = sim.recover(20)?;
    Ok((recovery, sim.events))
}

type Script = (usize, u64, FaultRates, Vec<(u64, Event)>);

fn script() -> impl Strategy<Value = Script> {
    (
        2..20usize,
        any::<u64>(),
        fault_rates(),
        prop::collection::vec((0..9_000u64, event()), 5..80),
    )
}

fn runner(cases: u32, shrinks: u32) -> TestRunner {
    let config = ProptestConfig {
        cases,
        failure_persistence: None,
        max_shrink_iters: shrinks,
        ..Default::default()
    };
    TestRunner::new(config)
}

/// Set `CASES` to override the number of histories.
#[test]
fn random_histories() {
    let default_cases = if std::env::var_os("SOAK").is_some() {
        5_000
    } else {
        300
    };
    let cases = std::env::var("CASES")
        .ok()
        .and_then(|count| count.parse().ok())
        .unwrap_or(default_cases);

    let worst = Cell::new((0.0f64, 0));
    let result = runner(cases, 2000).run(&script(), |(nodes, seed, faults, events)| {
        let (recovery, steps) = run_history(nodes, seed, faults, &events, Mutation::Correct)
            .map_err(TestCaseError::fail)?;
        let (max, sum) = worst.get();
        worst.set((max.max(recovery), sum + steps));
        Ok(())
    });

    let (max, steps) = worst.get();
    println!("{cases} histories, {steps} events, slowest recovery {max} heartbeats");
    result.unwrap_or_else(|error| panic!("{error}"));
}

/// The document is never dropped or restored, which needs equal intervals.
#[test]
fn random_histories_with_changing_intervals() {
    let change = (0..20usize, 1..4u32)
        .prop_map(|(node, factor)| Event::SetHeartbeat(node, HEARTBEAT * factor));
    let other = event().prop_filter("replaces the document", |event| {
        !matches!(event, Event::Drop | Event::Restore)
    });
    let events = prop::collection::vec((0..9_000u64, prop_oneof![change, other]), 5..80);
    let script = (2..6usize, any::<u64>(), fault_rates(), events);

    let result = runner(300, 2000).run(&script, |(nodes, seed, faults, mut events)| {
        events.extend((0..nodes).map(|node| (0, Event::SetHeartbeat(node, HEARTBEAT))));
        events.push((60_000, Event::Dump));
        run_history(nodes, seed, faults, &events, Mutation::Correct)
            .map_err(TestCaseError::fail)?;
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}

/// Checks that the random histories are harsh enough to catch protocol mutations.
#[test]
fn random_histories_catch_mutations() {
    for mutation in [
        Mutation::NoWaitForAcks,
        Mutation::CreatorAcks,
        Mutation::CreatorSkipsWait,
        Mutation::IgnoreDeadline,
        Mutation::DrainedTooEarly,
        Mutation::ShortLease,
    ] {
        let histories = Cell::new(0);
        let result = runner(2000, 0).run(&script(), |(nodes, seed, faults, events)| {
            histories.set(histories.get() + 1);
            match run_history(nodes, seed, faults, &events, mutation) {
                Err(error) if error.starts_with("two owners") => Err(TestCaseError::fail(error)),
                _ => Ok(()),
            }
        });
        println!(
            "{mutation:?}: {} histories until two owners",
            histories.get()
        );
        assert!(result.is_err(), "{mutation:?} was not caught");
    }
}

#[test]
fn scales_to_140_instances() {
    let mut sim = Sim::new(140, 7, NO_FAULTS, Mutation::Correct);
    let run = |sim: &mut Sim, heartbeats: u32| {
        sim.run(sim.now + HEARTBEAT * heartbeats)
            .expect("one owner")
    };

    let mut from = 0;
    for count in [2, 3, 5, 140] {
        (from..count).for_each(|i| sim.inject(Event::Start(i)));
        from = count;
        run(&mut sim, 15);
        assert!(sim.is_covered(), "{count}");
        let (max, min) = sim.share_range();
        assert!(max - min <= 1, "{count}: {max} {min}");
        println!("{count}: {:?}, events {}", sim.stats(), sim.events);
    }

    let (owners, spares, before) = sim.stats();
    assert_eq!((owners, spares), (128, 12));
    run(&mut sim, 10);
    let writes = sim.stats().2 - before;
    println!("140 instances wrote {writes} times in 10 heartbeats");

    (2..140).for_each(|i| sim.inject(Event::Leave(i)));
    run(&mut sim, 15);
    println!("2: {:?}, events {}", sim.stats(), sim.events);
    assert!(sim.is_covered());
}

/// Returns a stable group whose members drain instantly.
fn stable_group(nodes: usize, members: usize, seed: u64) -> Sim {
    let mut sim = Sim::new(nodes, seed, NO_FAULTS, Mutation::Correct);
    sim.max_drain_ms = 5;
    (0..members).for_each(|i| sim.inject(Event::Start(i)));
    sim.run(HEARTBEAT * 12 + Duration::from_millis(seed * 67 % 2000))
        .expect("one owner");
    assert!(sim.is_covered());
    sim
}

/// Returns the seconds until all lanes are owned again, or zero if there was no gap.
fn unowned_seconds(sim: &mut Sim) -> f64 {
    let from = sim.now;
    let mut last = from;
    for _ in 0..4000 {
        sim.run(sim.now + Duration::from_millis(5))
            .expect("one owner");
        if !sim.is_covered() {
            last = sim.now;
        }
    }
    (last - from).as_secs_f64()
}

fn worst_gap(inject: impl Fn(&mut Sim)) -> f64 {
    (1..=30)
        .map(|seed| {
            let mut sim = stable_group(5, 3, seed);
            inject(&mut sim);
            unowned_seconds(&mut sim)
        })
        .fold(0.0, f64::max)
}

#[test]
fn takeover_time_is_bounded() {
    let heartbeat = HEARTBEAT.as_secs_f64();
    let join = worst_gap(|sim| {
        sim.inject(Event::Start(3));
        while sim.members().len() < 4 {
            assert!(sim.is_covered(), "lanes must stay owned during admission");
            sim.run(sim.now + Duration::from_millis(1))
                .expect("one owner");
        }
    });
    let leave = worst_gap(|sim| sim.inject(Event::Leave(1)));
    let crash = worst_gap(|sim| sim.inject(Event::Crash(1)));
    let dropped = worst_gap(|sim| sim.inject(Event::Drop));

    println!(
        "slowest of 30: join {join:.2} s, leave {leave:.2} s, crash {crash:.2} s, drop {dropped:.2} s"
    );
    assert!(join < 1.0 && leave < 1.0);
    // One lease on the slowest clock, plus one heartbeat and a few round trips.
    assert!(crash < 4.3 * heartbeat);
    assert!(dropped < 6.0 * heartbeat);
}

/// Restarts the third of three nodes every `period` with the routes in `bits`. Returns the longest
/// time, in seconds, for which a lane of the first route had no owner.
fn crash_loop_gap(mutation: Mutation, period: Duration, bits: u8, seed: u64) -> f64 {
    let mut sim = Sim::new(3, seed, NO_FAULTS, mutation);
    sim.max_drain_ms = 5;
    (0..2).for_each(|i| sim.inject(Event::Start(i)));
    sim.run(HEARTBEAT * 6 + Duration::from_millis(seed * 67 % 2000))
        .expect("one owner");

    let mut owned_at = [sim.now; 128];
    let mut gap = Duration::ZERO;
    for _ in 0..12 {
        sim.inject(Event::Crash(2));
        // The last request of the previous process lands before the next one has started.
        sim.run(sim.now + Duration::from_millis(20))
            .expect("one owner");
        sim.inject(Event::Start(2));
        sim.inject(Event::SetRoutes(2, bits));

        let until = sim.now + period;
        while sim.now < until {
            sim.run(sim.now + Duration::from_millis(50))
                .expect("one owner");
            let lanes = (0..3).fold(0, |lanes, i| lanes | sim.lanes(i));
            for (lane, owned_at) in owned_at.iter_mut().enumerate() {
                if lanes >> lane & 1 == 1 {
                    *owned_at = sim.now;
                }
                gap = gap.max(sim.now - *owned_at);
            }
        }
    }
    gap.as_secs_f64()
}

#[test]
fn crash_loop_does_not_stall_group() {
    let lease = 3.0 * HEARTBEAT.as_secs_f64();
    let worst = |bits| {
        let cases = [1, 3, 4, 5, 7, 10].map(Duration::from_secs).into_iter();
        let cases = cases.flat_map(|period| (1..=3).map(move |seed| (period, seed)));
        cases
            .map(|(period, seed)| crash_loop_gap(Mutation::Correct, period, bits, seed))
            .fold(0.0, f64::max)
    };

    let shared = worst(0b11);
    let disjoint = worst(0b10);
    println!("longest gap in a crash loop: same routes {shared:.2} s, others {disjoint:.2} s");
    assert!(shared < 2.0 * lease);
    assert!(disjoint < 1.0);

    let stalled = crash_loop_gap(Mutation::NoAdmission, HEARTBEAT * 2, 0b10, 1);
    assert!(stalled > 4.0 * lease, "NoAdmission was not caught");
}

#[test]
fn healthy_group_admits_within_one_heartbeat() {
    for seed in 1..=30 {
        let mut sim = stable_group(4, 3, seed);
        sim.inject(Event::Start(3));
        sim.run(sim.now + HEARTBEAT * 3 / 2).expect("one owner");
        assert_ne!(sim.lanes(3), 0, "seed {seed}");
    }
}

#[test]
fn election_evicts_no_member() {
    for duration in [1, 3, 5, 8, 12, 30] {
        let mut max = 0.0f64;
        for seed in 1..=10 {
            let mut sim = stable_group(5, 5, seed);
            let before = sim.members();
            sim.inject(Event::Down(Duration::from_secs(duration)));
            sim.run(sim.now + Duration::from_secs(duration))
                .expect("one owner");
            max = max.max(unowned_seconds(&mut sim));
            assert_eq!(sim.members(), before, "evicted after {duration} s");
        }

        println!("an election of {duration} s: recovered within {max:.2} s");
        assert!(max < 2.0 * HEARTBEAT.as_secs_f64());
    }
}
