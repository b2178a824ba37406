//! Microbenchmarks of the in-process steps of delivering a row of the standard workload.
//!
//! Measures wall-clock time or instruction counts. The counts are unaffected by machine load.
//!
//! ```text
//! make micro         time per step, with confidence intervals and the change since the last run
//! make instructions  instructions per step (callgrind), and the change since the last run
//! ```

#[expect(dead_code, reason = "one event is enough here")]
#[path = "../bench/workload.rs"]
mod workload;

use std::{collections::BTreeMap, env, fs, path::Path, process::Command};

use criterion::Criterion;
use toa_outbox::micro::{self, Step};

/// Iterations of the shorter run. Subtracting it from a run twice as long cancels the startup cost.
const ROUNDS: u64 = 5000;

/// Stores the counts of the previous run, which serve as the baseline.
const REPORT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../target/bench/instructions.json"
);

fn main() {
    if let (Ok(name), Ok(rounds)) = (env::var("STEP"), env::var("ROUNDS")) {
        run_step(&name, rounds.parse().expect("ROUNDS"));
    } else if env::var_os("INSTRUCTIONS").is_some() {
        count_instructions();
    } else {
        run_criterion();
    }
}

fn steps() -> Vec<(&'static str, Step)> {
    let event = workload::Event::new(0);
    micro::steps(event.name, &event.key, event.bson())
}

fn run_criterion() {
    let mut criterion = Criterion::default().configure_from_args();
    for (name, mut step) in steps() {
        criterion.bench_function(name, |bencher| bencher.iter(&mut step));
    }
    criterion.final_summary();
}

fn run_step(name: &str, rounds: u64) {
    let (_, mut step) = steps()
        .into_iter()
        .find(|(step_name, _)| *step_name == name)
        .expect(name);
    (0..rounds).for_each(|_| step());
}

fn count_instructions() {
    let baseline: BTreeMap<String, u64> = fs::read(REPORT)
        .ok()
        .and_then(|report| serde_json::from_slice(&report).ok())
        .unwrap_or_default();
    let mut counts = BTreeMap::new();
    for (name, _) in steps() {
        let count = (instructions(name, ROUNDS * 2) - instructions(name, ROUNDS)) / ROUNDS;
        let change = baseline.get(name).map_or_else(String::new, |&baseline| {
            let percent = (count as f64 / baseline as f64 - 1.0) * 100.0;
            format!(", {percent:+.1} %")
        });
        println!("{name:<8} {count:>7} instructions{change}");
        counts.insert(name, count);
    }
    fs::create_dir_all(Path::new(REPORT).parent().expect("a parent directory")).expect(REPORT);
    let report = serde_json::to_vec_pretty(&counts).expect("counts are serializable");
    fs::write(REPORT, report).expect(REPORT);
}

/// Returns the total instruction count of a process that runs the step `rounds` times.
fn instructions(name: &str, rounds: u64) -> u64 {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(env::current_exe().expect("path of the benchmark binary"))
        .env("STEP", name)
        .env("ROUNDS", rounds.to_string())
        .output()
        .expect("valgrind must be installed");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let collected = stderr
        .lines()
        .find_map(|line| line.split_once("Collected : "));
    let (_, collected) = collected.expect(&stderr);
    collected.trim().parse().expect(&stderr)
}
