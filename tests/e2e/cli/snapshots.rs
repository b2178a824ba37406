//! Snapshots of what `config` prints for valid and invalid files.
//!
//! Each file in `configs/` has paragraphs of TOML. The first is a case of its own, and the start of
//! every other. After an intended change, run this test with `INSTA_UPDATE=always`.

use tempfile::TempDir;

use super::settings::{Input, run_config};

/// Runs the cases of `configs/<name>.txt`. Only the default sink changes the top-level settings,
/// so the other snapshots omit them.
fn assert_cases(name: &str) {
    let path = format!("{}/tests/e2e/cli/configs/{name}.txt", test_support::PROJECT);
    let text = std::fs::read_to_string(path).unwrap();
    let (base, cases) = text.trim_end().split_once("\n\n").unwrap();
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("secret"), "hunter2\n").unwrap();
    let run = |case: &str| {
        let input = Input {
            file: format!("{base}\n{case}"),
            ..Input::default()
        };
        let output = run_config(dir.path(), &input);
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stdout = match stdout.split_once("\n\n") {
            Some((_, sinks)) if name != "default_sink" => sinks,
            _ => &stdout,
        };
        let stderr = String::from_utf8(output.stderr).unwrap();
        let code = output.status.code().unwrap();
        format!("{case}\n=> exit {code}\n{stdout}{stderr}")
    };
    let outputs = Vec::from_iter([""].into_iter().chain(cases.split("\n\n")).map(run));
    insta::with_settings!({ prepend_module_to_snapshot => false }, {
        insta::assert_snapshot!(name, outputs.join("\n").trim());
    });
}

#[test]
fn default_sink() {
    assert_cases("default_sink");
}

#[test]
fn built_in_kinds() {
    for kind in ["amqp", "http", "file", "stdout"] {
        assert_cases(kind);
    }
}

#[cfg(feature = "kafka")]
#[test]
fn kafka() {
    assert_cases("kafka");
}

#[cfg(feature = "nats")]
#[test]
fn nats() {
    assert_cases("nats");
}

#[cfg(feature = "aws")]
#[test]
fn aws() {
    assert_cases("aws");
}
