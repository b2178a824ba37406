//! Looks at a broker once, and changes nothing on it.

use std::time::Duration;

use futures::future::join_all;
use lapin::{
    ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::ShortString,
};

use super::{BrokerConnection, Node, exchange::declare};
use crate::{error::Result, model::settings::Settings, routing::label::address::ExchangeType};

/// How long the broker may take over an exchange.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);

/// What stands under the name of an exchange.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExchangeStatus {
    /// As it is declared before use.
    Compatible,
    /// Nothing; it is made with the first message.
    Missing,
    /// One of another type or with other properties, or one that this user has no right to.
    Refused(String),
}

/// Tries each node of the settings once: its address, and the connection or why there is none.
///
/// # Errors
///
/// [`Error::Setting`](crate::Error::Setting) if there is no URI or one of them is none.
pub(crate) async fn connect_all(
    settings: &Settings,
) -> Result<Vec<(String, Result<BrokerConnection, String>)>> {
    let nodes = Node::from_settings(settings)?;
    let brokers = join_all(nodes.iter().map(BrokerConnection::open)).await;
    Ok(nodes.iter().map(Node::address).zip(brokers).collect())
}

/// Looks at one exchange. Fails where the connection does.
pub(crate) async fn check_exchange(
    broker: &BrokerConnection,
    name: &str,
    exchange_type: ExchangeType,
) -> Result<ExchangeStatus, String> {
    let Ok(name) = ShortString::try_new(name) else {
        return Ok(ExchangeStatus::Refused(
            "AMQP carries names of at most 255 bytes".into(),
        ));
    };
    let declared = async {
        // A refusal closes the channel, so each exchange has one of its own.
        let channel = broker.connection().create_channel().await?;
        // One that is there already is not made by declaring it, only compared.
        declare(&channel, name.clone(), exchange_type, true).await?;
        declare(&channel, name, exchange_type, false).await
    };
    match tokio::time::timeout(DECLARE_TIMEOUT, declared).await {
        Ok(Ok(())) => Ok(ExchangeStatus::Compatible),
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ProtocolError(reply) => match reply.kind() {
                AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => Ok(ExchangeStatus::Missing),
                AMQPErrorKind::Soft(_) => {
                    Ok(ExchangeStatus::Refused(reply.get_message().to_string()))
                }
                AMQPErrorKind::Hard(_) => Err(error.to_string()),
            },
            _ => Err(error.to_string()),
        },
        Err(_) => Err(format!("no answer within {} s", DECLARE_TIMEOUT.as_secs())),
    }
}
