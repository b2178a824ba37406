//! Reads the issues that `status` reports, and follows their remedies.

use serde_json::Value;
use test_support::{Fixture, TIMEOUT, eventually};

/// Returns the issue of this `kind`, if `status` reports one for `sink`.
pub(super) async fn issue(fixture: &Fixture, sink: &str, kind: &str) -> Option<Value> {
    let status = fixture.try_run("status --json").await.json();
    status
        .iter()
        .map(|line| &line["issue"])
        .find(|issue| issue["sink"] == sink && issue["kind"] == kind)
        .cloned()
}

pub(super) async fn wait_issue(fixture: &Fixture, sink: &str, kind: &str) -> Value {
    eventually(TIMEOUT, &format!("{sink} is {kind}"), async || {
        issue(fixture, sink, kind).await
    })
    .await
}

pub(super) async fn wait_no_issue(fixture: &Fixture, sink: &str, kind: &str) {
    eventually(TIMEOUT, &format!("{sink} is not {kind}"), async || {
        let issue = issue(fixture, sink, kind).await;
        issue.map_or(Ok(()), |issue| Err(issue.to_string()))
    })
    .await;
}

/// Runs the first command in `remedy`, as a shell would.
pub(super) async fn run_remedy(fixture: &Fixture, remedy: &str) {
    let command = remedy.split('`').nth(1).expect(remedy);
    let mut args = Vec::new();
    for (index, part) in command.split('\'').enumerate() {
        if index % 2 == 0 {
            args.extend(part.split_whitespace());
        } else {
            args.push(part);
        }
    }
    fixture.run(&args[1..]).await;
}
