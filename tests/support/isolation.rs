//! Runs a test of the current binary in a child process.

use std::{env, process::Command, thread};

/// Returns a command that runs the test with the full name `test`, even if it is ignored.
///
/// The harness writes a blank line and `running 1 test` to stdout first.
pub fn child_test(test: &str) -> Command {
    let mut command = Command::new(env::current_exe().expect("the test binary"));
    command.args([test, "--exact", "--include-ignored", "--nocapture", "-q"]);
    command
}

/// Runs the current test again in a child process, which isolates its memory usage and global
/// state. Returns `true` in the child. In the parent, waits for the child to pass and returns
/// `false`.
pub fn run_isolated() -> bool {
    const ISOLATED_ENV: &str = "TEST_IS_ISOLATED";
    if env::var_os(ISOLATED_ENV).is_some() {
        return true;
    }
    // The harness names each thread after its test.
    let mut command = child_test(thread::current().name().expect("a test thread"));
    let output = command.env(ISOLATED_ENV, "1").output();
    let output = output.expect("the test binary");
    let stdout = String::from_utf8_lossy(&output.stdout);
    print!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && stdout.contains("ok. 1 passed"));
    false
}
