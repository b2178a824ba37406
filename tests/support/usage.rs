//! Reads a process's resource usage from `/proc`. See proc(5).

use std::{fs, time::Duration};

/// Returns the user and system CPU time.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a running process");
    let (_, fields) = stat
        .rsplit_once(") ")
        .expect("a command name in parentheses");
    let fields: Vec<&str> = fields.split(' ').collect();
    // utime and stime, in ticks of 10 ms.
    let ticks = fields[11..13]
        .iter()
        .map(|ticks| ticks.parse::<u64>().expect("a number"));
    Duration::from_millis(ticks.sum::<u64>() * 10)
}

/// Returns the resident set size in KiB.
pub fn memory(pid: u32) -> u64 {
    status_kib(pid, "VmRSS:")
}

/// Returns the peak resident set size in KiB.
pub fn peak_memory(pid: u32) -> u64 {
    status_kib(pid, "VmHWM:")
}

fn status_kib(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a running process");
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let size = line.expect("the field in /proc/PID/status").trim();
    size.trim_end_matches(" kB").parse().expect("a number")
}
