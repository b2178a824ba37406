//! Read-only checks of servers and streams.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use serde_json::{Value, json};
use toa_outbox_core::{
    model::issue::{Issue, IssueKind, Severity},
    sink::findings::{Finding, NodeState, NodeStatus},
};
use tokio::time::timeout;

use super::{
    connection::{CONNECT_TIMEOUT, Connection, diagnose},
    encoder::{overlap, subject_error},
    servers::Server,
};
use crate::{common::connect::ConnectFailure, config::Check};

const API_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a subject may not be usable.
struct Problem {
    severity: Severity,
    cause: String,
    remedy: &'static str,
}

impl Problem {
    fn new(severity: Severity, cause: impl Into<String>, remedy: &'static str) -> Self {
        let cause = cause.into();
        Self {
            severity,
            cause,
            remedy,
        }
    }
}

async fn open(server: Server) -> Result<Connection, ConnectFailure> {
    let opened = timeout(CONNECT_TIMEOUT * 2, Connection::open(server, API_TIMEOUT));
    opened.await.map_err(|_| diagnose("timed out"))?
}

pub(super) async fn nodes(servers: Vec<Server>) -> Vec<NodeStatus> {
    let check = |server: Server| async {
        let address = server.address.clone();
        let state = match open(server).await {
            Ok(_) => NodeState::Up,
            Err(ConnectFailure { cause, remedy }) => NodeState::Unreachable { cause, remedy },
        };
        NodeStatus { address, state }
    };
    join_all(servers.into_iter().map(check)).await
}

/// Checks on the first reachable server that streams store the sink's subjects. A subject that
/// depends on the event is checked as a wildcard, such as `orders.>`.
pub(super) async fn subjects(servers: Vec<Server>, input: &Check<'_>) -> Vec<Finding> {
    let mut servers = servers.into_iter().zip(input.nodes);
    let Some((server, _)) = servers.find(|(_, node)| node.is_reachable()) else {
        return Vec::new();
    };
    let connection = &open(server).await;

    // A prefix is the fixed start of such a subject. A wildcard stands only for whole tokens, so
    // cut the prefix back to its last dot: `orders.eu-` becomes `orders.>`.
    let pattern = |prefix: &String| format!("{}>", prefix.trim_end_matches(|c| c != '.'));
    let patterns: BTreeSet<_> = input.prefixes.iter().map(pattern).collect();
    let known = input
        .destinations
        .iter()
        .map(|subject| (subject, subject_error(subject)));

    let mut checks = Vec::new();
    for (subject, syntax_error) in known.chain(patterns.iter().map(|subject| (subject, None))) {
        checks.push(async move {
            let result = match (syntax_error, connection) {
                (Some(problem), _) => {
                    Err(Problem::new(Severity::Error, problem, "change `subject`"))
                }
                (_, Err(failure)) => Err(Problem::new(
                    Severity::Error,
                    &failure.cause,
                    failure.remedy,
                )),
                (_, Ok(connection)) => check_subject(connection, subject).await,
            };

            let subject = format!("sink {}, subject {subject}", input.sink);
            match result {
                Ok(message) => Finding::Passed { subject, message },
                Err(Problem {
                    severity,
                    cause,
                    remedy,
                }) => {
                    let kind = IssueKind::Destination;
                    Finding::Issue(Issue::new(kind, severity, subject, cause, remedy))
                }
            }
        });
    }
    join_all(checks).await
}

/// Returns which streams store `subject`, or why its messages would be refused or discarded.
async fn check_subject(connection: &Connection, subject: &str) -> Result<String, Problem> {
    let list = call(connection, "STREAM.LIST", json!({ "subject": subject })).await?;
    let streams = elements(&list["streams"]);
    if streams.is_empty() {
        let cause = "no stream covers it";
        // If there is no stream at all, a subject mapping cannot help either.
        if call(connection, "STREAM.LIST", json!({})).await?["total"] == 0 {
            return Err(Problem::new(
                Severity::Error,
                cause,
                "create one with `nats stream add`",
            ));
        }
        // Only a warning: the server may map the subject to one that a stream covers, and a client
        // cannot read those mappings.
        let remedy = "create one with `nats stream add`, or change `subject`; if the server maps \
                      it into a stream, set that stream's `max_msg_size`, because the relay \
                      cannot read its limits";
        return Err(Problem::new(Severity::Warning, cause, remedy));
    }

    // A subject without a fixed start is checked as `>`, which matches every stream.
    if subject == ">" {
        let cause = "not checked, because it depends on the event";
        return Err(Problem::new(
            Severity::Note,
            cause,
            "make sure that streams cover it",
        ));
    }

    // Of several streams that match a pattern, some may never get an event.
    let severity = if subject.ends_with('>') {
        Severity::Warning
    } else {
        Severity::Error
    };

    let mut names = Vec::new();
    for config in streams.iter().map(|stream| &stream["config"]) {
        let name = config["name"].as_str().unwrap_or_default();
        if config["no_ack"] == true || config["sealed"] == true {
            let cause = format!("stream {name} sets `no_ack` or is sealed, so it confirms nothing");
            return Err(Problem::new(
                severity,
                cause,
                "turn off `no_ack`, or use another stream",
            ));
        }
        if config["retention"] == "interest" && !has_consumer(connection, name, subject).await? {
            let cause = format!(
                "stream {name} has interest retention and no consumer for it, so it acknowledges \
                 messages and discards them"
            );
            return Err(Problem::new(
                Severity::Warning,
                cause,
                "create a durable consumer first",
            ));
        }
        names.push(name);
    }
    Ok(format!("stored by stream {}", names.join(", ")))
}

async fn has_consumer(
    connection: &Connection,
    stream: &str,
    subject: &str,
) -> Result<bool, Problem> {
    let list = call(connection, &format!("CONSUMER.LIST.{stream}"), json!({})).await?;
    let consumers = elements(&list["consumers"]);

    let is_interested = |consumer: &Value| {
        let config = &consumer["config"];
        let overlaps = |filter: &Value| overlap(filter.as_str().unwrap_or(">"), subject);
        match config["filter_subjects"].as_array() {
            Some(filters) => filters.iter().any(overlaps),
            None => overlaps(&config["filter_subject"]),
        }
    };

    let has_more_pages = list["total"].as_u64().unwrap_or(0) > consumers.len() as u64;
    Ok(has_more_pages || consumers.iter().any(is_interested))
}

/// Returns no elements unless `value` is an array.
fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Calls the JetStream API. A failure is only a warning, since publishing does not need it.
async fn call(connection: &Connection, endpoint: &str, request: Value) -> Result<Value, Problem> {
    let cause = match connection.call(endpoint, request).await {
        Ok(reply) if reply["error"].is_null() => return Ok(reply),
        Ok(reply) => reply["error"]["description"].to_string(),
        Err(error) => error.to_string(),
    };

    let remedy = "check that JetStream is enabled, and that the user may publish to that subject; \
                  without $JS.API.STREAM.LIST, the relay cannot reject a message that is larger \
                  than its stream";
    let cause = format!("not checked, because $JS.API.{endpoint} failed: {cause}");
    Err(Problem::new(Severity::Warning, cause, remedy))
}
