//! The packages for Node and Python, beside real servers, with the program between their services and their consumers.
//!
//! Each package has tests in its own language. Here they find the servers, the program, and the clients that `clients.sh` brings.

#[path = "../support/mod.rs"]
mod support;

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use bson::doc;
use support::{Mongo, Rabbit, ReplicaSet};
use tokio::{process::Command, sync::OnceCell};

struct Servers {
    mongo: ReplicaSet,
    /// Asks who one is.
    auth_mongo: ReplicaSet,
    standalone: Mongo,
    rabbit: Rabbit,
}

async fn servers() -> &'static Servers {
    static SERVERS: OnceCell<Servers> = OnceCell::const_new();

    // A consumer that is killed leaves a transaction, and the next consumer waits until MongoDB ends it.
    let args = ["--setParameter", "transactionLifetimeLimitSeconds=3"];
    SERVERS
        .get_or_init(|| async {
            let (mongo, auth_mongo, standalone, rabbit) = tokio::join!(
                ReplicaSet::start_with(1, &args),
                start_auth_mongo(),
                Mongo::standalone(),
                Rabbit::start()
            );
            Servers {
                mongo,
                auth_mongo,
                standalone,
                rabbit,
            }
        })
        .await
}

async fn start_auth_mongo() -> ReplicaSet {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "of this test alone").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let args = ["--auth", "--keyFile", key.path().to_str().unwrap()];
    let mongo = ReplicaSet::start_with(1, &args).await;
    // The first user may be made by anyone on this machine.
    let admin = doc! { "createUser": "admin", "pwd": "hunter2", "roles": ["root"] };
    let client = mongo.client().await;
    client.database("admin").run_command(admin).await.unwrap();
    mongo
}

/// Runs a command in a folder of `packages/`.
async fn assert_succeeds(dir: &str, command: &[&str]) {
    let servers = servers().await;
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let binary = Path::new(env!("CARGO_BIN_EXE_toa-outbox"));
    let port = servers.auth_mongo.port(0);
    let auth_uri = format!("mongodb://admin:hunter2@127.0.0.1:{port}/?replicaSet=rs0");
    let (bin_dir, path) = (binary.parent().unwrap(), std::env::var("PATH").unwrap());
    let output = Command::new(command[0])
        .args(&command[1..])
        .current_dir(project.join("packages").join(dir))
        .env("PATH", format!("{}:{path}", bin_dir.display()))
        .env("NODE_PATH", project.join(".servers/node/node_modules"))
        .env("PYTHONPATH", project.join(".servers/python"))
        .env("TOA_OUTBOX_MONGODB", servers.mongo.uri())
        .env("TOA_OUTBOX_AMQP", servers.rabbit.uri())
        .env("STANDALONE_MONGODB", servers.standalone.uri())
        .env("GUARDED_MONGODB", auth_uri)
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}:\n{stdout}\n{stderr}");
    println!("{stdout}");
}

#[tokio::test]
async fn node_package_tests_pass() {
    assert_succeeds("js", &["npm", "test"]).await;
}

#[tokio::test]
async fn python_package_tests_pass() {
    assert_succeeds(
        "python",
        &["python3", "-m", "unittest", "discover", "tests"],
    )
    .await;
}

#[tokio::test]
async fn orders_are_billed_once_despite_crashes() {
    let orders = match std::env::var_os("SOAK") {
        Some(_) => "5000",
        None => "200",
    };
    assert_succeeds("contract", &["python3", "fire.py", orders]).await;
}

#[test]
fn package_versions_match_crate() {
    let version = env!("CARGO_PKG_VERSION");
    let npm = include_str!("../../packages/js/package.json");
    assert!(npm.contains(&format!("\"version\": \"{version}\"")));
    let pypi = include_str!("../../packages/python/pyproject.toml");
    assert!(pypi.contains(&format!("\nversion = \"{version}\"")));
}
