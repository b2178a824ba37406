//! Reads the issues that `status` reports, and follows their remedies.

use serde_json::Value;

use crate::{Fixture, TIMEOUT, eventually};

/// Returns the issue of this `kind`, if `status` reports one for `sink`.
pub async fn issue(fixture: &Fixture, sink: &str, kind: &str) -> Option<Value> {
    let status = fixture.try_run("status --json").await.json();
    status
        .iter()
        .map(|line| &line["issue"])
        .find(|issue| issue["sink"] == sink && issue["kind"] == kind)
        .cloned()
}

pub async fn wait_issue(fixture: &Fixture, sink: &str, kind: &str) -> Value {
    eventually(TIMEOUT, &format!("{sink} is {kind}"), async || {
        issue(fixture, sink, kind).await
    })
    .await
}

pub async fn wait_no_issue(fixture: &Fixture, sink: &str, kind: &str) {
    eventually(TIMEOUT, &format!("{sink} is not {kind}"), async || {
        let issue = issue(fixture, sink, kind).await;
        issue.map_or(Ok(()), |issue| Err(issue.to_string()))
    })
    .await;
}
