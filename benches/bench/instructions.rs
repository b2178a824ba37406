//! The sidecar's instructions and allocations per event, counted by Valgrind's Callgrind.
//!
//! Each case drains two backlogs, and the difference cancels startup and shutdown. The counts cover
//! all threads, but not the kernel. Valgrind slows the relay down, which inflates periodic work
//! such as librdkafka's statistics. The profiles stay in `target/bench`, for `callgrind_annotate`.

use std::fs;

use crate::{
    Scale,
    compare::CASES,
    destination::Destination,
    drain::{self, is_selected},
    report::{Metric, output_path},
    sidecar::Launch,
    store::{Db, Store},
    workload::Keys,
};

/// The entry points of mimalloc, for C and for Rust.
const ALLOCATORS: [&str; 9] = [
    "malloc",
    "calloc",
    "realloc",
    "mi_malloc",
    "mi_calloc",
    "mi_realloc",
    "mi_malloc_aligned",
    "mi_zalloc_aligned",
    "mi_realloc_aligned",
];

/// The totals of one process.
struct Counts {
    instructions: f64,
    allocations: f64,
}

/// Runs the cases that `CASES` names, by default all. Compares them with `BASELINE` if it is set.
pub async fn run<S: Store, D: Destination>(name: &str, size: &Scale) -> Vec<Metric> {
    let store = S::start().await;
    let large = size.rows(10_000, 30_000);
    let small = large / 10;

    let mut metrics = Vec::new();
    for (case, order, keys) in CASES.into_iter().filter(|(case, ..)| is_selected(case)) {
        let name = format!("{}{name}-{case}", S::PREFIX);
        let mut instructions = Vec::new();
        let mut allocations = Vec::new();
        for (mut launch, suffix) in Launch::binaries().into_iter().zip(["", "-baseline"]) {
            launch.sinks = vec![D::sink(order).await];
            let profile = format!("{name}{suffix}");
            let before = count::<S, D>(&store, &launch, small, keys, &profile).await;
            let after = count::<S, D>(&store, &launch, large, keys, &profile).await;

            let events = (large - small) as f64;
            instructions.push(vec![(after.instructions - before.instructions) / events]);
            allocations.push(vec![(after.allocations - before.allocations) / events]);
        }

        let unit = "instructions per event";
        metrics.push(Metric::from_sides(&name, unit, &instructions));
        let unit = "allocations per event";
        metrics.push(Metric::from_sides(name + "-malloc", unit, &allocations));
    }
    metrics
}

/// Drains a backlog under Callgrind, from the start of the process to its exit.
async fn count<S: Store, D: Destination>(
    store: &S,
    launch: &Launch,
    rows: usize,
    keys: Keys,
    profile: &str,
) -> Counts {
    let db = store.create_db_for::<D>(launch).await;
    drain::prepare_backlog(&db, launch, rows, keys).await;

    let path = output_path(&format!("{profile}-{rows}.callgrind"));
    let wrapper = vec![
        // A default lease can expire while Valgrind translates the code.
        "env".into(),
        "TOA_ATOMICITY_INTERVAL=10s".into(),
        "valgrind".into(),
        "--quiet".into(),
        "--tool=callgrind".into(),
        // Valgrind runs one thread at a time. A busy one could starve the heartbeat of the lease.
        "--fair-sched=yes".into(),
        "--compress-strings=no".into(),
        format!("--callgrind-out-file={}", path.display()),
    ];
    let launch = Launch {
        wrapper,
        ..launch.clone()
    };
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_completed(rows).await;
    sidecar.stop().await;

    drain::check(db.destination(), rows, false).await;
    db.delete().await;
    parse_profile(&fs::read_to_string(path).expect("a profile"))
}

/// See "Callgrind Format Specification" in the Valgrind manual.
fn parse_profile(profile: &str) -> Counts {
    let mut instructions = None;
    let mut allocations = 0.0;
    let mut callee = "";
    for line in profile.lines() {
        if let Some(total) = line.strip_prefix("summary: ") {
            instructions = total.parse().ok();
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(call) = line.strip_prefix("calls=")
            && ALLOCATORS.contains(&callee)
        {
            let (calls, _position) = call.split_once(' ').expect(line);
            allocations += calls.parse::<f64>().expect(line);
        }
    }

    Counts {
        instructions: instructions.expect("a summary"),
        allocations,
    }
}
