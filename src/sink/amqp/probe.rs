//! Looks at a broker once, and changes nothing on it.

use std::time::Duration;

use futures::future::join_all;
use lapin::{
    ErrorKind,
    protocol::{AMQPErrorKind, AMQPSoftError},
    types::ShortString,
};

use super::{Link, Node, exchange::declare};
use crate::{error::Result, model::settings::Settings, routing::label::address::ExchangeType};

/// How long the broker may take over an exchange.
const PATIENCE: Duration = Duration::from_secs(20);

/// What stands under the name of an exchange.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Exchange {
    /// As it is declared before use.
    Fits,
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
pub(crate) async fn each(settings: &Settings) -> Result<Vec<(String, Result<Link, String>)>> {
    let nodes = Node::list(settings)?;
    let links = join_all(nodes.iter().map(Link::open)).await;
    Ok(nodes.iter().map(Node::address).zip(links).collect())
}

/// Looks at one exchange. Fails where the connection does.
pub(crate) async fn exchange(
    link: &Link,
    name: &str,
    exchange_type: ExchangeType,
) -> Result<Exchange, String> {
    let Ok(name) = ShortString::try_new(name) else {
        return Ok(Exchange::Refused(
            "AMQP carries names of at most 255 bytes".into(),
        ));
    };
    let declared = async {
        // A refusal closes the channel, so each exchange has one of its own.
        let channel = link.connection().create_channel().await?;
        // One that is there already is not made by declaring it, only compared.
        declare(&channel, name.clone(), exchange_type, true).await?;
        declare(&channel, name, exchange_type, false).await
    };
    match tokio::time::timeout(PATIENCE, declared).await {
        Ok(Ok(())) => Ok(Exchange::Fits),
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ProtocolError(said) => match said.kind() {
                AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND) => Ok(Exchange::Missing),
                AMQPErrorKind::Soft(_) => Ok(Exchange::Refused(said.get_message().to_string())),
                AMQPErrorKind::Hard(_) => Err(error.to_string()),
            },
            _ => Err(error.to_string()),
        },
        Err(_) => Err(format!("no answer within {} s", PATIENCE.as_secs())),
    }
}
