//! The standard `process_*` metrics, which are read on every scrape.
//!
//! They bypass the recorder, whose counters cannot hold fractions of a second. The
//! `metrics-process` crate is not used, because it needs libclang to build on macOS.
//!
//! See <https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics>.

use std::{
    fs,
    time::{SystemTime, UNIX_EPOCH},
};

use rustix::time::{ClockId, clock_gettime};

/// Returns the metrics in the Prometheus text format. Some are omitted without `/proc`.
pub(crate) fn render(started_at: SystemTime) -> String {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let since_epoch = started_at.duration_since(UNIX_EPOCH).ok();

    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let bytes = |field| parse_field(&status, field).map(|kib| kib * 1024.0);
    // The listing includes its own descriptor.
    let open_fds = fs::read_dir("/dev/fd").map(|fds| fds.count().saturating_sub(1) as f64);

    // The name, type, help text and value of each.
    let metrics = [
        (
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time",
            Some(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9),
        ),
        (
            "process_start_time_seconds",
            "gauge",
            "Start time of the process, in Unix seconds",
            since_epoch.map(|start| start.as_secs_f64()),
        ),
        (
            "process_open_fds",
            "gauge",
            "Open file descriptors",
            open_fds.ok(),
        ),
        (
            "process_max_fds",
            "gauge",
            "Limit on open file descriptors",
            parse_field(&limits, "Max open files"),
        ),
        (
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory size",
            bytes("VmRSS:"),
        ),
        (
            "process_virtual_memory_bytes",
            "gauge",
            "Virtual memory size",
            bytes("VmSize:"),
        ),
        (
            "process_threads",
            "gauge",
            "Operating system threads",
            parse_field(&status, "Threads:"),
        ),
    ];

    metrics
        .into_iter()
        .filter_map(|(name, kind, help, value)| {
            let value = value?;
            Some(format!(
                "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n\n"
            ))
        })
        .collect()
}

/// Returns the first number on the line that starts with `field`.
fn parse_field(text: &str, field: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(field))?;
    rest.split_whitespace().next()?.parse().ok()
}
