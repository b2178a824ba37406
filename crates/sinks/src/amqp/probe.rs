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
use toa_outbox_core::{
    error::Result,
    model::{
        issue::{Issue, IssueKind, Severity},
        sink::is_part_of,
    },
    settings::Settings,
    sink::findings::{Finding, NodeState, NodeStatus},
    util::{clock::format_duration, text::counted},
};

use super::{
    addressing::{Addressing, QUEUE_PREFIX},
    connection::Node,
    exchange::{creation_type, find, restoration_hint},
    session::Session,
};
use crate::{common::connect::ConnectFailure, config::Check};

const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);

enum Presence {
    Exists,
    Missing,
    /// The name is invalid, or the user may not ask.
    Refused(String),
}

/// Connects once to each node and returns its address and state. Fails on invalid settings.
pub(super) async fn check_nodes(settings: &Settings) -> Result<Vec<NodeStatus>> {
    let nodes = Node::from_settings(settings)?;
    let check = async |node: &Node| NodeStatus {
        address: node.address(),
        state: check_node(node).await,
    };
    Ok(join_all(nodes.iter().map(check)).await)
}

async fn check_node(node: &Node) -> NodeState {
    let session = match Session::open(node).await {
        Ok(session) => session,
        Err(ConnectFailure { cause, remedy }) => return NodeState::Unreachable { cause, remedy },
    };

    session.close().await;
    NodeState::Up
}

/// Checks on the first reachable node that the sink's exchanges exist, or its queues if it uses the
/// default exchange. Stops at the first connection error. Fails on invalid settings.
pub(super) async fn check_destinations(
    settings: &Settings,
    addressing: &Addressing,
    check: &Check<'_>,
) -> Result<Vec<Finding>> {
    // Unreachable nodes are reported by the check that has filled `check.nodes`.
    let Some(node) = check.nodes.iter().position(NodeStatus::is_reachable) else {
        return Ok(Vec::new());
    };
    let mut session = Session::open(&Node::from_settings(settings)?[node]).await;

    // On the default exchange, a destination is a queue name behind `QUEUE_PREFIX`.
    let is_queue = addressing.is_default_exchange();
    let prefix = if is_queue { QUEUE_PREFIX } else { "" };
    let mut survey = Survey {
        addressing,
        check,
        noun: if is_queue { "queue" } else { "exchange" },
        findings: Vec::new(),
        existing: 0,
        creatable: 0,
    };

    for destination in &check.destinations {
        let name = destination.strip_prefix(prefix).unwrap_or(destination);
        let presence = match &mut session {
            Ok(session) => look_up(session, name, is_queue).await,
            Err(failure) => Err(failure.to_string()),
        };
        match presence {
            Ok(presence) if is_queue => survey.add_queue(name, presence),
            Ok(presence) => survey.add_exchange(name, presence),
            Err(reason) => {
                survey.add_failure(name, &reason);
                break;
            }
        }
    }

    if let Ok(session) = session {
        session.close().await;
    }
    Ok(survey.finish())
}

/// Turns the results of the lookups into findings.
struct Survey<'a> {
    addressing: &'a Addressing,
    check: &'a Check<'a>,
    /// What the destinations are.
    noun: &'static str,
    findings: Vec<Finding>,
    existing: usize,
    /// The number of missing exchanges that the sink will create.
    creatable: usize,
}

impl Survey<'_> {
    fn add_queue(&mut self, name: &str, presence: Presence) {
        match presence {
            Presence::Exists => self.existing += 1,
            Presence::Missing => {
                let cause = "it does not exist, so its messages are unroutable";
                self.add_issue(Severity::Warning, name, cause, "declare it");
            }
            // Publishing to a queue needs no permission on it.
            Presence::Refused(_) => {}
        }
    }

    /// Counts an exchange that exists or that the relay can create, and reports any other as an
    /// error.
    fn add_exchange(&mut self, name: &str, presence: Presence) {
        // `consumed` lists the partitions of the sink that have ever delivered to a queue.
        let has_had_consumer = self
            .check
            .consumed
            .iter()
            .any(|partition| is_part_of(partition, name));

        match presence {
            Presence::Exists => self.existing += 1,
            // The relay does not create such an exchange again, because the bindings of its queues
            // would still be missing.
            Presence::Missing if has_had_consumer => {
                let cause = "it has had a consumer, but no longer exists";
                self.add_issue(
                    Severity::Error,
                    name,
                    cause,
                    &restoration_hint(self.check.sink, name),
                );
            }
            // The relay creates an exchange on first use, provided that its type is known and its
            // name is not reserved. Otherwise `creation_type` says what the operator should do.
            Presence::Missing => match creation_type(self.addressing, name) {
                Ok(_) => self.creatable += 1,
                Err(remedy) => self.add_issue(Severity::Error, name, "it does not exist", remedy),
            },
            // The broker has refused the lookup, so it is unknown whether the exchange exists.
            Presence::Refused(reason) => {
                self.add_issue(
                    Severity::Error,
                    name,
                    &reason,
                    "check its name, and this user's permissions on it",
                );
            }
        }
    }

    fn add_failure(&mut self, name: &str, reason: &str) {
        let subject = format!("{} {name}", self.noun);
        let cause = format!("failed to inspect it: {reason} (sink {})", self.check.sink);
        let finding = Finding::error(
            IssueKind::Unobservable,
            subject,
            cause,
            "run the check again",
        );
        self.findings.push(finding);
    }

    fn add_issue(&mut self, severity: Severity, name: &str, cause: &str, remedy: &str) {
        let subject = format!("{} {name}", self.noun);
        let cause = format!("{cause} (sink {})", self.check.sink);
        let issue = Issue {
            probed_sink: Some(self.check.sink.to_owned()),
            partition: Some(name.to_owned()),
            ..Issue::new(IssueKind::Destination, severity, subject, cause, remedy)
        };
        self.findings.push(Finding::Issue(issue));
    }

    /// Returns the issues, followed by a summary of the destinations that have none.
    fn finish(mut self) -> Vec<Finding> {
        if self.existing + self.creatable > 0 {
            let mut summary = counted(self.existing, "exists", "exist");
            if !self.addressing.is_default_exchange() {
                summary += &format!(", {} will be declared on first publish", self.creatable);
            }
            self.findings.push(Finding::Passed {
                subject: format!("{}s", self.noun),
                message: format!("{summary} (sink {})", self.check.sink),
            });
        }
        self.findings
    }
}

/// Looks for an exchange or a queue without creating it. Fails on a connection error or timeout.
async fn look_up(session: &mut Session, name: &str, is_queue: bool) -> Result<Presence, String> {
    let Ok(name) = ShortString::try_new(name) else {
        let reason = "the name exceeds the AMQP limit of 255 bytes";
        return Ok(Presence::Refused(reason.into()));
    };

    tokio::time::timeout(DECLARE_TIMEOUT, declare_passively(session, name, is_queue))
        .await
        .map_err(|_| format!("timed out after {}", format_duration(DECLARE_TIMEOUT)))?
}

/// Asks the broker whether a queue or an exchange exists, with a passive declaration, which creates
/// nothing. Fails on a connection error.
async fn declare_passively(
    session: &mut Session,
    name: ShortString,
    is_queue: bool,
) -> Result<Presence, String> {
    let channel = open_channel(session).await?;
    let result = if is_queue {
        let options = QueueDeclareOptions::default().passive();
        channel
            .queue_declare(name, options, FieldTable::default())
            .await
            .map(drop)
    } else {
        find(&channel, name).await
    };
    let Err(error) = result else {
        session.put_channel(channel);
        return Ok(Presence::Exists);
    };

    // In AMQP, a soft error closes only the channel, and a hard error closes the connection.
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
}

/// Reconnects if no channel id is left, since each refusal uses one up.
async fn open_channel(session: &mut Session) -> Result<Channel, String> {
    if let Ok(channel) = session.take_channel().await {
        return Ok(channel);
    }

    session.close().await;
    *session = Session::open(&session.node)
        .await
        .map_err(|failure| failure.to_string())?;
    session
        .take_channel()
        .await
        .map_err(|error| error.to_string())
}
