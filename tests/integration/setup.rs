//! Setting up: `init`, `check`, privileges, and the errors of a wrong setup.

mod check;
mod init;
mod mongodb_privileges;
mod mongodb_servers;
mod mongodb_validators;
mod public_roles;
mod quickstart;
mod service_links;
mod sql_privileges;
mod startup;

use test_support::{CliOutput, features::auth_mongo::PASSWORD};

/// Asserts that exactly one line of `check` has `text`, with this level and hint.
#[track_caller]
fn assert_finding(output: &CliOutput, level: &str, text: &str, hint: &str) {
    let line = output.line(text);
    assert!(line.starts_with(&format!("{level}: ")), "{line}");
    assert!(line.contains(hint), "{line}");
    assert!(!output.stdout.contains(PASSWORD), "{output:?}");
}
