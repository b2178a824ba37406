//! Setting up: `init`, `check`, privileges, and the errors of a wrong setup.

mod check;
mod diagnostics;
mod indexes;
mod init;
mod mongodb_privileges;
mod mongodb_servers;
mod mongodb_validators;
mod public_roles;
mod quickstart;
mod service_links;
mod sql_errors;
mod sql_privileges;
mod startup;
mod tables;

use tempfile::TempDir;
use test_support::{CliOutput, ReplicaSet, shared};

use crate::common::{PASSWORD, start_auth_mongo};

async fn shared_auth_mongo() -> &'static ReplicaSet {
    let start = async { start_auth_mongo(TempDir::new().unwrap().path()).await };
    shared("auth-mongodb", start).await
}

fn admin_uri(mongo: &ReplicaSet) -> String {
    mongo.uri().replace("//", &format!("//admin:{PASSWORD}@")) + "&authSource=admin"
}

/// Asserts that exactly one line of `check` has `text`, with this level and hint.
#[track_caller]
fn assert_finding(output: &CliOutput, level: &str, text: &str, hint: &str) {
    let line = output.line(text);
    assert!(line.starts_with(&format!("{level}: ")), "{line}");
    assert!(line.contains(hint), "{line}");
    assert!(!output.stdout.contains(PASSWORD), "{output:?}");
}
