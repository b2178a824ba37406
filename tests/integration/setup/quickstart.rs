//! Follows `docs/start/quickstart.md` verbatim, except for the installation and the servers, and
//! the README's Rust example.

use std::{fs, path::Path, process::Stdio};

use serde_json::Value;
use test_support::{CliOutput, Fixture, features::seeded::scheduled, shared_rabbit, store_test};
use toa_outbox::{Event, Settings};
use tokio::process::Command;

use crate::common::Library;

const PAGE: &str = include_str!("../../../docs/start/quickstart.md");

/// Returns the page's code blocks in `language`.
fn blocks(language: &str) -> Vec<&'static str> {
    let fenced = PAGE.split("```").skip(1).step_by(2);
    let code = |block: &'static str| block.strip_prefix(language)?.strip_prefix('\n');
    fenced.filter_map(code).collect()
}

/// Builds a script of the steps that follow the installation and the start of the servers.
fn script() -> String {
    let blocks = blocks("sh");
    let [install, start_servers, steps @ ..] = blocks.as_slice() else {
        panic!("the page has too few shell blocks");
    };
    assert!(install.starts_with("cargo install"), "{install}");
    for variable in ["TOA_OUTBOX_STORE", "TOA_OUTBOX_AMQP"] {
        assert!(start_servers.contains(&format!("export {variable}=")));
    }
    let binary = Path::new(env!("CARGO_BIN_EXE_toa-outbox"));
    let dir = binary.parent().unwrap().display();
    let steps = steps.concat();
    // The consumer would wait forever for an event that does not arrive.
    format!(
        "set -eu\n\
         export PATH={dir}:$PATH\n\
         python3() {{ timeout 100 python3 \"$@\"; }}\n\
         trap 'kill %1; wait; cat relay.log >&2' EXIT\n\
         {steps}\
         for _ in $(seq 50); do toa-outbox status | grep -q '^No issues' && break; sleep 0.2; done\n\
         toa-outbox status >&2\n\
         toa-outbox check >&2"
    )
}

#[store_test(mongodb)]
async fn quickstart_delivers_an_event_to_the_consumer() {
    let fixture = Fixture::empty().await;
    for (name, code) in ["service.py", "consumer.py"].iter().zip(blocks("python")) {
        fs::write(fixture.dir().join(name), code).unwrap();
    }
    let project = env!("CARGO_MANIFEST_DIR");
    let packages = format!("{project}/packages/python/python:{project}/.servers/python");
    let mut bash = Command::new("bash");
    bash.arg("-c")
        .arg(script())
        .current_dir(fixture.dir())
        .env("PYTHONPATH", packages)
        .env("TOA_OUTBOX_STORE", &fixture.url)
        .env(
            "TOA_OUTBOX_AMQP",
            shared_rabbit().await.create_vhost().await,
        )
        .stdin(Stdio::null());
    let output = CliOutput::of(bash).await;
    assert_eq!(output.code, Some(0), "{output:#?}");
    assert!(output.stderr.contains("No issues found."), "{output:#?}");
    assert!(output.stderr.contains("The check passed."), "{output:#?}");

    let order = |output: &str| {
        let body = output.lines().last().unwrap().strip_prefix("placed ");
        let mut order: Value = serde_json::from_str(body.expect(output)).unwrap();
        assert!(order["_id"].take().is_string(), "{output}");
        order
    };
    assert_eq!(order(&output.stdout), order(blocks("text")[0]));
}

/// The README's service publishes one event, for which no queue is bound, and exits.
#[store_test(mongodb, sql)]
async fn stopped_service_is_no_issue_without_a_backlog() {
    let mut library = Library::new().await;
    library.settings = Settings::default();
    let library = library.with_broker().await;
    let _queue = library.consumer("placed").await;
    let service = library.open().await;
    service
        .commit(vec![Event::named("placed", 1)])
        .await
        .unwrap();
    // Only MongoDB sends on commit, so that the shutdown waits for the event.
    if !library.store.is_mongo() {
        library.wait_published().await;
    }

    // Only a relay's configuration, such as one with a listener, needs the broker's URL.
    let mut operator = Fixture::clone(&library);
    operator.settings.remove("AMQP");
    operator.try_run("check").await.assert_code(1);
    operator.settings.remove("LISTEN");
    operator.run("check").await.line("The check passed.");
    service.shutdown().await;

    library.run("status").await.line("No issues found.");
    library.run("check").await.line("The check passed.");

    library.insert(scheduled("later", 3600)).await;
    library.run("status").await.line("no relay is running");
    library.run("discard later --state scheduled").await;
    library.write(1).await;
    library.run("status").await.line("no relay is running");
}
