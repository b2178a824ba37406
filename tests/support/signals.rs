//! Inspects the signal handlers of a child process.

use std::{fs, time::Duration};

use rustix::process::Signal;

use super::eventually;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a process handles SIGTERM. Until then, the signal would kill it.
pub async fn wait_sigterm_handler(pid: u32) {
    let bit = 1_u64 << (Signal::TERM.as_raw() - 1);
    eventually(START_TIMEOUT, "the process handles SIGTERM", async || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
        let caught = u64::from_str_radix(caught.expect("a signal mask").trim(), 16);
        caught.expect("a hexadecimal mask") & bit != 0
    })
    .await;
}
