//! Runs the commands in `docs/start/quickstart.md` verbatim.

use std::{path::Path, process::Stdio};

use serde_json::Value;
use test_support::ports;
use tokio::process::Command;

/// Concatenates the page's shell blocks.
fn commands() -> String {
    let blocks = include_str!("../../../docs/start/quickstart.md")
        .split("```sh\n")
        .skip(1);
    blocks
        .map(|block| block.split("```").next().unwrap())
        .collect()
}

/// Builds a script that runs the commands in a scratch directory with symlinks to the project. The
/// binary under test replaces `cargo install`.
fn script() -> String {
    let commands = commands();
    let install = "cargo install --locked --path .\n";
    assert!(commands.contains(install));
    let commands = commands.replace(install, "");
    let binary = Path::new(env!("CARGO_BIN_EXE_toa-outbox"));
    let dir = binary.parent().unwrap().display();
    let project = env!("CARGO_MANIFEST_DIR");
    format!(
        "set -eu\n\
         export PATH={dir}:$PATH\n\
         ln -s {project}/{{Makefile,examples,tests,.servers}} .\n\
         trap 'set +e; kill %1; wait %1; make down' EXIT\n\
         {commands}"
    )
}

#[tokio::test]
async fn quickstart_delivers_first_events() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = ports::allocate(8);
    let output = Command::new("bash")
        .arg("-c")
        .arg(script())
        .current_dir(dir.path())
        .env("UP_FOLDER", dir.path().join("up"))
        .env("UP_MONGODB_PORT", base_port.to_string())
        .env("UP_RABBITMQ_PORT", (base_port + 1).to_string())
        // A nested make would print "Entering directory" to stdout.
        .env_remove("MAKEFLAGS")
        .env_remove("MAKELEVEL")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    for log in ["comq.log", "pika.log", "amqplib.log"] {
        let log = std::fs::read_to_string(dir.path().join(log)).unwrap();
        let messages: Vec<Value> = log
            .lines()
            .skip(1)
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert!(messages.len() >= 2000, "{stderr}");
        let is_expected =
            |message: &Value| message["type"] == "created" && message["body"]["temperature"] == 20;
        assert!(messages.iter().all(is_expected), "{:?}", messages.first());
    }
}
