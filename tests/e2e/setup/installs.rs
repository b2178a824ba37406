//! What users build outside the checkout delivers from MongoDB to RabbitMQ.
//!
//! The tests that use Git build the last commit, without the changes in the working tree.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use test_support::{EVENT, Fixture, PROJECT, TIMEOUT, TestConsumer, shared_rabbit, store_test};
use tokio::process::Command;

const README: &str = include_str!("../../../README.md");
const VERSION: &str = env!("CARGO_PKG_VERSION");
const INTERNAL_CRATES: [&str; 5] = ["core", "mongodb", "relay", "sinks", "sql"];

/// The builds share this directory, so they compile their dependencies once.
const TARGET: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/installs");

fn cargo(dir: &Path, args: &str) -> Command {
    let mut command = Command::new("cargo");
    command
        .args(args.split(' '))
        .current_dir(dir)
        .env("CARGO_TARGET_DIR", TARGET)
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_PROFILE_DEV_DEBUG", "false");
    command
}

async fn assert_succeeds(command: &mut Command) {
    let output = command.kill_on_drop(true).output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}:\n{stderr}");
}

fn repository_url() -> String {
    let project = Path::new(PROJECT).canonicalize().unwrap();
    format!("file://{}", project.display())
}

/// Runs the binary that `cargo install --root` has put into `root`.
async fn assert_delivers(root: &Path) {
    let fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let _sidecar = Command::new(root.join("bin/toa-outbox"))
        .arg("run")
        .current_dir(root)
        .env_clear()
        .env("TOA_OUTBOX_STORE", &fixture.url)
        .env("TOA_OUTBOX_DATABASE", &fixture.name)
        .env("TOA_OUTBOX_AMQP", fixture.amqp())
        .env("TOA_OUTBOX_LISTEN", "127.0.0.1:0")
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    fixture.write(3).await;
    consumer.wait_for(3, TIMEOUT).await;
    fixture.wait_published().await;
}

/// Unpacks the packaged crate `name` in `dir`, and returns its folder.
async fn unpack(name: &str, dir: &Path) -> PathBuf {
    let archive = format!("{TARGET}/package/{name}-{VERSION}.crate");
    assert_succeeds(Command::new("tar").args(["xzf", &archive]).current_dir(dir)).await;
    dir.join(format!("{name}-{VERSION}"))
}

#[store_test(mongodb, third_party, serial)]
async fn binary_from_the_packaged_crates_delivers() {
    let dir = TempDir::new().unwrap();
    let names = INTERNAL_CRATES.map(|name| format!("toa-outbox-{name}"));

    let args = "package --no-verify --allow-dirty --registry crates-io --package toa-outbox";
    let packages = names.iter().flat_map(|name| ["--package", name]);
    assert_succeeds(cargo(Path::new(PROJECT), args).args(packages)).await;

    // The patches stand in for crates.io.
    let mut install = cargo(dir.path(), "install --debug --root .");
    for name in &names {
        let path = unpack(name, dir.path()).await;
        install.args(["--config", &format!("patch.crates-io.{name}.path={path:?}")]);
    }
    let root = unpack("toa-outbox", dir.path()).await;
    assert_succeeds(install.arg("--path").arg(root)).await;

    assert_delivers(dir.path()).await;
}

#[store_test(mongodb, third_party, serial)]
async fn binary_from_git_delivers() {
    let dir = TempDir::new().unwrap();
    let mut install = cargo(dir.path(), "install --debug --locked --root . --git");
    assert_succeeds(install.arg(repository_url())).await;

    assert_delivers(dir.path()).await;
}

#[store_test(mongodb, third_party, serial)]
async fn readme_example_with_a_git_dependency_delivers() {
    let fixture = Fixture::empty().await;
    let dir = TempDir::new().unwrap();

    let manifest = format!(
        r#"
        [package]
        name = "readme"
        edition = "2024"

        [dependencies]
        toa-outbox = {{ git = {:?}, default-features = false, features = ["mongodb", "amqp"] }}
        tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}
        "#,
        repository_url()
    );
    fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();

    let (_, example) = README.split_once("```rust,no_run\n").unwrap();
    let (example, _) = example.split_once("```").unwrap();
    let (before, after) = example
        .split_once("mongodb://localhost/?replicaSet=rs0")
        .unwrap();
    let example = [before, &fixture.url, after].concat();
    let example = example.replace(
        r#"database("tea")"#,
        &format!("database({:?})", fixture.name),
    );
    fs::create_dir(dir.path().join("src")).unwrap();
    fs::write(dir.path().join("src/main.rs"), example).unwrap();

    let broker = shared_rabbit().await.create_vhost().await;
    let consumer = TestConsumer::bind(&broker, "tea.orders.placed").await;
    assert_succeeds(cargo(dir.path(), "run").env("TOA_OUTBOX_AMQP", &broker)).await;
    consumer.wait_for(1, TIMEOUT).await;
}
