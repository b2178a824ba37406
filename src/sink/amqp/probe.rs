//! Read-only checks of brokers, exchanges and queues.

use std::time::Duration;

use futures::future::join_all;
use lapin::{
    Channel, ErrorKind,
    options::QueueDeclareOptions,
    protocol::{
        AMQPErrorKind,
        AMQPSoftError::{NOTFOUND, RESOURCELOCKED},
    },
    types::{FieldTable, ShortString},
};

use super::{
    addressing::{Addressing, QUEUE_PREFIX},
    connection::Node,
    exchange::{creation_type, find, restoration_hint},
    session::Session,
};
use crate::{
    error::Result,
    model::{
        issue::{Issue, IssueKind, Severity},
        sink::is_part_of,
    },
    settings::Settings,
    sink::{
        common::connect::ConnectFailure,
        config::Check,
        findings::{Finding, NodeState, NodeStatus},
    },
    util::{clock::format_duration, text::counted},
};

const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);

enum Presence {
    Exists,
    Missing,
    /// The name is invalid, or the user may not ask.
    Refused(String),
}

/// Connects once to each node and returns its address and state. Fails on invalid settings.
pub(super) async fn check_nodes(settings: &Settings) -> Result<Vec<NodeStatus>> {
    let check = async |node: &Node| {
        let session = match Session::open(node).await {
            Ok(session) => session,
            Err(ConnectFailure { cause, remedy }) => {
                return NodeState::Unreachable { cause, remedy };
            }
        };
        let is_blocked = session.connection.status().blocked();
        session.close().await;
        if is_blocked {
            NodeState::Blocked
        } else {
            NodeState::Up
        }
    };
    let nodes = Node::from_settings(settings)?;
    let states = join_all(nodes.iter().map(check)).await;
    let nodes = nodes.iter().map(Node::address).zip(states);
    Ok(nodes
        .map(|(address, state)| NodeStatus { address, state })
        .collect())
}

/// Looks for the exchanges, or the queues of the default exchange, on the first reachable node, up
/// to the first connection error. Fails on invalid settings.
pub(super) async fn check_destinations(
    settings: &Settings,
    addressing: &Addressing,
    check: &Check<'_>,
) -> Result<Vec<Finding>> {
    let Some(node) = check.nodes.iter().position(NodeStatus::is_reachable) else {
        return Ok(Vec::new());
    };
    let mut session = Session::open(&Node::from_settings(settings)?[node]).await;
    let mut findings = Vec::new();
    let mut found = 0;
    let mut missing = 0;
    let sink = check.sink;
    let is_queue = addressing.is_default_exchange();
    let (noun, prefix) = if is_queue {
        ("queue", QUEUE_PREFIX)
    } else {
        ("exchange", "")
    };
    for destination in &check.destinations {
        let name = destination.strip_prefix(prefix).unwrap_or(destination);
        let presence = match &mut session {
            Ok(session) => look_up(session, name, is_queue).await,
            Err(failure) => Err(failure.to_string()),
        };
        let subject = format!("{noun} {name}");
        let has_had_consumer = check.consumed.iter().any(|it| is_part_of(it, name));
        let (severity, cause, remedy): (_, _, &str) = match presence {
            Ok(Presence::Exists) => {
                found += 1;
                continue;
            }
            Ok(Presence::Missing) if is_queue => (
                Severity::Warning,
                "it does not exist, so its messages are unroutable".into(),
                "declare it",
            ),
            Ok(Presence::Missing) if has_had_consumer => (
                Severity::Error,
                "it has had a consumer, but no longer exists".into(),
                &restoration_hint(sink, name),
            ),
            Ok(Presence::Missing) => {
                let Err(remedy) = creation_type(addressing, name) else {
                    missing += 1;
                    continue;
                };
                (Severity::Error, "it does not exist".into(), remedy)
            }
            // Publishing to a queue needs no permission on it.
            Ok(Presence::Refused(_)) if is_queue => continue,
            Ok(Presence::Refused(reason)) => (
                Severity::Error,
                reason,
                "check its name, and this user's permissions on it",
            ),
            Err(reason) => {
                let cause = format!("failed to inspect it: {reason} (sink {sink})");
                let kind = IssueKind::Unobservable;
                let remedy = "run the check again";
                findings.push(Finding::error(kind, subject, cause, remedy));
                break;
            }
        };
        let cause = format!("{cause} (sink {sink})");
        let issue = Issue::new(IssueKind::Destination, severity, subject, cause, remedy);
        findings.push(Finding::Issue(issue));
    }
    if let Ok(session) = session {
        session.close().await;
    }
    let existing = counted(found, "exists", "exist");
    findings.extend((found + missing > 0).then(|| Finding::Passed {
        subject: format!("{noun}s"),
        message: if is_queue {
            format!("{existing} (sink {sink})")
        } else {
            format!("{existing}, {missing} will be declared on first publish (sink {sink})")
        },
    }));
    Ok(findings)
}

/// Looks for an exchange or a queue without creating it. Fails on a connection error or timeout.
async fn look_up(session: &mut Session, name: &str, is_queue: bool) -> Result<Presence, String> {
    let Ok(name) = ShortString::try_new(name) else {
        let reason = "the name exceeds the AMQP limit of 255 bytes";
        return Ok(Presence::Refused(reason.into()));
    };
    let answer = async {
        let channel = open_channel(session).await?;
        let result = if is_queue {
            let options = QueueDeclareOptions::default().passive();
            let queue = channel.queue_declare(name, options, FieldTable::default());
            queue.await.map(drop)
        } else {
            find(&channel, name).await
        };
        let Err(error) = result else {
            session.put_channel(channel);
            return Ok(Presence::Exists);
        };
        let ErrorKind::ProtocolError(reply) = error.kind() else {
            return Err(error.to_string());
        };
        match reply.kind() {
            AMQPErrorKind::Soft(NOTFOUND) => Ok(Presence::Missing),
            // The queue is exclusive to another connection.
            AMQPErrorKind::Soft(RESOURCELOCKED) => Ok(Presence::Exists),
            AMQPErrorKind::Soft(_) => Ok(Presence::Refused(reply.get_message().to_string())),
            AMQPErrorKind::Hard(_) => Err(error.to_string()),
        }
    };
    let answer = tokio::time::timeout(DECLARE_TIMEOUT, answer).await;
    answer.map_err(|_| format!("timed out after {}", format_duration(DECLARE_TIMEOUT)))?
}

/// Reconnects if no channel id is left, since each refusal uses one up.
async fn open_channel(session: &mut Session) -> Result<Channel, String> {
    if let Ok(channel) = session.take_channel().await {
        return Ok(channel);
    }

    session.close().await;
    let reopened = Session::open(&session.node).await;
    *session = reopened.map_err(|failure| failure.to_string())?;
    let channel = session.take_channel().await;
    channel.map_err(|error| error.to_string())
}
