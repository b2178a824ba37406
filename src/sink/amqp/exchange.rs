//! Declares exchanges and explains the broker's errors about them.

use lapin::{
    Channel, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{FieldTable, ShortString},
};

use super::ExchangeType;

/// Returns what an operator should do about the broker's `error` for an exchange declaration.
pub(super) fn declare_hint(exchange_type: ExchangeType, error: &str) -> String {
    if error.contains(&format!("exchange type '{exchange_type}'")) {
        return format!("unknown exchange type {exchange_type}: enable its broker plugin");
    }
    // "inequivalent arg 'type' for exchange 'shop' in vhost '/': received 'fanout' but current is 'topic'"
    let actual = error.split_once("arg 'type'").and_then(|(_, rest)| {
        let (_, current) = rest.split_once("current is '")?;
        Some(current.split_once('\'')?.0)
    });
    match actual {
        Some(actual) => format!(
            "expected a durable {exchange_type} exchange, found {actual}: set exchange_type = \
             \"{actual}\", or recreate the exchange and its bindings"
        ),
        None => format!(
            "expected a durable {exchange_type} exchange without arguments that this user may \
             configure and write to: recreate it and its bindings, or use another exchange"
        ),
    }
}

/// Declares a durable exchange without arguments. A `passive` declaration does not create it.
pub(super) async fn declare(
    channel: &Channel,
    name: ShortString,
    exchange_type: ExchangeType,
    passive: bool,
) -> lapin::Result<()> {
    // lapin sends only the name of the kind, so `Custom` covers the built-in types too.
    let kind = ExchangeKind::Custom(exchange_type.to_string());
    let options = ExchangeDeclareOptions {
        durable: true,
        passive,
        ..ExchangeDeclareOptions::default()
    };
    channel
        .exchange_declare(name, kind, options, FieldTable::default())
        .await
}

/// Returns `true` if a channel error applies to the whole exchange. A topic permission error names
/// the exchange too, but applies only to the message.
pub(super) fn is_exchange_error(text: &str) -> bool {
    text.contains("exchange '") && !text.contains("access to topic '")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_mismatch_suggests_the_actual_type() {
        let error = "PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'shop' in vhost '/': received 'fanout' but current is 'topic'";
        let hint = declare_hint(ExchangeType::Fanout, error);
        assert!(hint.contains("set exchange_type = \"topic\""), "{hint}");
        assert!(declare_hint(ExchangeType::Fanout, "ACCESS_REFUSED").contains("this user may"));
    }

    #[test]
    fn topic_permission_error_is_not_an_exchange_error() {
        for (text, expected) in [
            ("NOT_FOUND - no exchange 'shop' in vhost '/'", true),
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
