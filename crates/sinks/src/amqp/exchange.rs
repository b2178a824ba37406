//! Declares exchanges and explains the broker's errors about them.

use lapin::{
    Channel, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{FieldTable, ShortString},
};
use toa_outbox_core::telemetry::command::CliCommand;

use super::{ExchangeType, addressing::Addressing};

/// What the last lookup of an exchange found. This only saves lookups.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Presence {
    Exists,
    /// No channel was left to create it. Looking again would use up the next connection's too.
    Missing,
}

/// Returns the type with which to create the missing exchange `name`, or what an operator should do
/// instead.
pub(super) fn creation_type(
    addressing: &Addressing,
    name: &str,
) -> Result<ExchangeType, &'static str> {
    if name.starts_with("amq.") {
        return Err(
            "correct `exchange`: the prefix `amq.` is reserved for the broker's own exchanges, and \
             the default exchange is \"\"",
        );
    }

    let remedy = "declare it, or set `exchange_type` for the relay to create it";
    addressing.assumed_type().ok_or(remedy)
}

/// Returns what an operator should do about the broker's `error` for the creation of an exchange.
pub(super) fn creation_hint(exchange_type: ExchangeType, error: &str) -> String {
    if error.contains(&format!("exchange type '{exchange_type}'")) {
        format!("unknown exchange type {exchange_type}: enable its broker plugin")
    } else {
        "cannot create the exchange: declare it, or grant the configure permission on it".into()
    }
}

/// Returns what an operator should do about a missing `exchange` that has had a consumer.
pub(super) fn restoration_hint(sink: &str, exchange: &str) -> String {
    let forget = CliCommand::new("sinks forget").arg(sink).arg(exchange);
    format!("declare it and bind its queues, or run `{forget}` if its consumers are gone for good")
}

/// Succeeds if the exchange exists, whatever its type and arguments. Otherwise the broker closes
/// the channel.
pub(super) async fn find(channel: &Channel, name: ShortString) -> lapin::Result<()> {
    let options = ExchangeDeclareOptions {
        passive: true,
        ..ExchangeDeclareOptions::default()
    };
    channel
        .exchange_declare(name, ExchangeKind::Fanout, options, FieldTable::default())
        .await
}

/// Declares a durable exchange without arguments.
pub(super) async fn create(
    channel: &Channel,
    name: ShortString,
    exchange_type: ExchangeType,
) -> lapin::Result<()> {
    // lapin sends only the name of the kind, so `Custom` covers the built-in types too.
    let kind = ExchangeKind::Custom(exchange_type.to_string());
    let options = ExchangeDeclareOptions {
        durable: true,
        ..ExchangeDeclareOptions::default()
    };
    channel
        .exchange_declare(name.clone(), kind, options, FieldTable::default())
        .await?;

    // RabbitMQ confirms but ignores a declaration while the exchange is being deleted.
    find(channel, name).await
}

/// Returns `true` if a channel error applies to the whole exchange. A topic permission error names
/// the exchange too, but applies only to the message.
pub(super) fn is_exchange_error(text: &str) -> bool {
    // LavinMQ starts a sentence with the word.
    let text = text.to_lowercase();
    text.contains("exchange '") && !text.contains("access to topic '")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_permission_error_is_not_an_exchange_error() {
        for (text, expected) in [
            ("NOT_FOUND - no exchange 'shop' in vhost '/'", true),
            ("NOT_FOUND - Exchange 'shop' doesn't exists", true),
            (
                "ACCESS_REFUSED - access to exchange 'shop' in vhost '/' refused for user 'me'",
                true,
            ),
            (
                "ACCESS_REFUSED - access to topic 'orders.de' in exchange 'shop' in vhost '/' refused for user 'me'",
                false,
            ),
            (
                "PRECONDITION_FAILED - message size 9 is larger than configured max size 8",
                false,
            ),
        ] {
            assert_eq!(is_exchange_error(text), expected, "{text}");
        }
    }
}
