//! Read-only checks of brokers and exchanges.

use std::time::Duration;

use futures::future::join_all;
use lapin::{
    ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::ShortString,
};

use super::{
    ExchangeType,
    connection::Node,
    exchange::{declare, declare_hint},
    session::Session,
};
use crate::{
    error::Result,
    model::issue::IssueKind,
    settings::Settings,
    sink::{
        common::connect::ConnectFailure,
        config::Check,
        findings::{Finding, NodeState, NodeStatus},
    },
};

const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);

enum ExchangeStatus {
    Compatible,
    /// The exchange will be declared on the first publish.
    Missing,
    /// The exchange has a different type or properties, or the user lacks permission.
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

/// Checks the exchanges on the first reachable node, up to the first connection error. Fails on
/// invalid settings.
pub(super) async fn check_exchanges(
    settings: &Settings,
    exchange_type: ExchangeType,
    check: &Check<'_>,
) -> Result<Vec<Finding>> {
    let Some(node) = check.nodes.iter().position(NodeStatus::is_reachable) else {
        return Ok(Vec::new());
    };
    let session = Session::open(&Node::from_settings(settings)?[node]).await;
    let (mut findings, mut valid, mut missing, sink) = (Vec::new(), 0, 0, check.sink);
    for name in &check.destinations {
        let status = match &session {
            Ok(session) => check_exchange(session, name, exchange_type).await,
            Err(failure) => Err(failure.to_string()),
        };
        let subject = format!("exchange {name}");
        match status {
            Ok(ExchangeStatus::Compatible) => valid += 1,
            Ok(ExchangeStatus::Missing) => missing += 1,
            Ok(ExchangeStatus::Refused(reason)) => findings.push(Finding::error(
                IssueKind::Destination,
                subject,
                format!("{reason} (sink {sink})"),
                declare_hint(exchange_type, &reason),
            )),
            Err(reason) => {
                let cause = format!("failed to inspect it: {reason} (sink {sink})");
                let (kind, remedy) = (IssueKind::Unobservable, "run the check again");
                findings.push(Finding::error(kind, subject, cause, remedy));
                break;
            }
        }
    }
    if let Ok(session) = session {
        session.close().await;
    }
    findings.extend((valid + missing > 0).then(|| Finding::Passed {
        subject: "exchanges".into(),
        message: format!(
            "{valid} exist and are compatible, {missing} will be declared on first publish (sink {sink})"
        ),
    }));
    Ok(findings)
}

/// Checks an exchange without creating it. Fails on a connection error or timeout.
async fn check_exchange(
    session: &Session,
    name: &str,
    exchange_type: ExchangeType,
) -> Result<ExchangeStatus, String> {
    let Ok(name) = ShortString::try_new(name) else {
        return Ok(ExchangeStatus::Refused(
            "exchange name exceeds the AMQP limit of 255 bytes".into(),
        ));
    };
    let declared = async {
        // A refused declaration closes the channel, so use one channel per exchange.
        let channel = session.connection.create_channel().await?;
        // The passive declaration checks existence. The second one compares the properties.
        declare(&channel, name.clone(), exchange_type, true).await?;
        declare(&channel, name, exchange_type, false).await
    };
    let error = match tokio::time::timeout(DECLARE_TIMEOUT, declared).await {
        Ok(Ok(())) => return Ok(ExchangeStatus::Compatible),
        Ok(Err(error)) => error,
        Err(_) => return Err(format!("timed out after {}s", DECLARE_TIMEOUT.as_secs())),
    };
    let ErrorKind::ProtocolError(reply) = error.kind() else {
        return Err(error.to_string());
    };
    match reply.kind() {
        AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => Ok(ExchangeStatus::Missing),
        AMQPErrorKind::Soft(_) => Ok(ExchangeStatus::Refused(reply.get_message().to_string())),
        AMQPErrorKind::Hard(_) => Err(error.to_string()),
    }
}
