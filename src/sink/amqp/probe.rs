//! Read-only checks of brokers and exchanges.

use std::time::Duration;

use futures::future::join_all;
use lapin::{
    ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::ShortString,
};

use super::{BrokerConnection, Node, connection::ConnectFailure, exchange::declare};
use crate::{error::Result, model::settings::Settings, routing::label::address::ExchangeType};

const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExchangeStatus {
    Compatible,
    /// The exchange will be declared on the first publish.
    Missing,
    /// The exchange has a different type or properties, or the user lacks permission.
    Refused(String),
}

#[derive(Clone, Debug)]
pub(crate) enum NodeState {
    Up,
    /// The node is blocking publishers.
    Blocked,
    Unreachable(ConnectFailure),
}

impl NodeState {
    pub(crate) fn is_reachable(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }
}

/// Connects once to each node and returns its address and state. Fails on invalid settings.
pub(crate) async fn check_nodes(settings: &Settings) -> Result<Vec<(String, NodeState)>> {
    let check = async |node: &Node| {
        let broker = match BrokerConnection::open(node).await {
            Ok(broker) => broker,
            Err(failure) => return NodeState::Unreachable(failure),
        };
        let is_blocked = broker.connection().status().blocked();
        broker.close().await;
        if is_blocked {
            NodeState::Blocked
        } else {
            NodeState::Up
        }
    };
    let nodes = Node::from_settings(settings)?;
    let states = join_all(nodes.iter().map(check)).await;
    Ok(nodes.iter().map(Node::address).zip(states).collect())
}

/// Checks `exchanges` on the node with the index `node`, up to the first connection error. Fails on
/// invalid settings.
pub(crate) async fn check_exchanges(
    settings: &Settings,
    node: usize,
    exchanges: Vec<(String, ExchangeType)>,
) -> Result<Vec<(String, ExchangeType, Result<ExchangeStatus, String>)>> {
    let broker = BrokerConnection::open(&Node::from_settings(settings)?[node]).await;
    let mut results = Vec::new();
    for (name, exchange_type) in exchanges {
        let status = match &broker {
            Ok(broker) => check_exchange(broker, &name, exchange_type).await,
            Err(failure) => Err(failure.to_string()),
        };
        let has_failed = status.is_err();
        results.push((name, exchange_type, status));
        if has_failed {
            break;
        }
    }
    if let Ok(broker) = broker {
        broker.close().await;
    }
    Ok(results)
}

/// Checks an exchange without creating it. Fails on a connection error or timeout.
async fn check_exchange(
    broker: &BrokerConnection,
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
        let channel = broker.connection().create_channel().await?;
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
