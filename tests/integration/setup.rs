//! Setting up: `init`, `check`, privileges, and the errors of a wrong setup.

mod check;
mod diagnostics;
mod indexes;
mod init;
mod mongodb_privileges;
mod quickstart;
mod sql_errors;
mod sql_privileges;
mod startup;
mod tables;
mod toa;

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use bson::doc;
use tempfile::TempDir;
use test_support::{CliOutput, ReplicaSet, shared};

/// The password of every MongoDB user. No output may contain it.
const PASSWORD: &str = "hunter2";

/// Starts a replica set that requires authentication, with the user `admin`. A restart needs the
/// key file in `dir`.
async fn start_auth_mongo(dir: &Path) -> ReplicaSet {
    let key = dir.join("keyfile");
    fs::write(&key, "replica set test key").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let mongo = ReplicaSet::start_with(1, &["--auth", "--keyFile", key.to_str().unwrap()]).await;
    // MongoDB's localhost exception allows creating the first user without credentials.
    let create = doc! { "createUser": "admin", "pwd": PASSWORD, "roles": ["root"] };
    let admin = mongo.client().await.database("admin");
    admin.run_command(create).await.unwrap();
    mongo
}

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
