//! Declares exchanges, tracks their states and explains the broker's errors about them.

use std::collections::HashMap;

use lapin::{
    Channel, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{FieldTable, ShortString},
};

use super::ExchangeType;
use crate::model::sink::ConsumerState;

/// What the sink has seen of each exchange, on any connection.
#[derive(Default)]
pub(super) struct Exchanges(HashMap<String, State>);

#[derive(Clone, Copy, PartialEq)]
enum State {
    Declared,
    /// It was being deleted, so the broker ignored its first declaration.
    Ignored,
    /// It is missing, although it was declared or has had a consumer.
    Lost,
    /// It was ignored or lost and now exists, but has delivered no message since.
    Restored,
}

impl Exchanges {
    pub(super) fn is_declared(&self, name: &str) -> bool {
        matches!(self.0.get(name), Some(State::Declared | State::Restored))
    }

    /// Returns `true` if the sink must not create the exchange, because it would lack its bindings.
    pub(super) fn must_exist(&self, name: &str, consumers: ConsumerState) -> bool {
        match consumers {
            ConsumerState::Known => true,
            // It may have had queues that no message has reached yet.
            ConsumerState::Unknown => self.0.get(name).is_some_and(|it| *it != State::Ignored),
            ConsumerState::Forgotten => false,
        }
    }

    /// Returns `true` if the exchange was missing, and its consumers may not have bound it again.
    pub(super) fn awaits_bindings(&self, name: &str, consumers: ConsumerState) -> bool {
        consumers == ConsumerState::Known && self.0.get(name) != Some(&State::Declared)
    }

    pub(super) fn record_declared(&mut self, name: &str) {
        let state = self.0.entry(name.to_owned()).or_insert(State::Declared);
        if *state != State::Declared {
            *state = State::Restored;
        }
    }

    pub(super) fn record_ignored(&mut self, name: &str) {
        let state = self.0.entry(name.to_owned()).or_insert(State::Ignored);
        if *state != State::Ignored {
            *state = State::Lost;
        }
    }

    pub(super) fn record_lost(&mut self, name: &str) {
        self.0.insert(name.to_owned(), State::Lost);
    }

    /// A lost exchange stays lost, because the confirm may be from before its deletion.
    pub(super) fn record_delivery(&mut self, name: &str) {
        if let Some(state @ State::Restored) = self.0.get_mut(name) {
            *state = State::Declared;
        }
    }
}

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
    use super::{ConsumerState::*, *};

    #[test]
    fn lost_exchange_awaits_bindings_until_it_is_restored_and_delivers() {
        for record_missing in [Exchanges::record_lost, Exchanges::record_ignored] {
            let mut exchanges = Exchanges::default();
            exchanges.record_declared("shop");
            assert!(!exchanges.awaits_bindings("shop", Known));

            record_missing(&mut exchanges, "shop");
            exchanges.record_delivery("shop");
            assert!(!exchanges.is_declared("shop"));
            assert!(exchanges.must_exist("shop", Unknown));
            assert!(!exchanges.must_exist("shop", Forgotten));

            exchanges.record_declared("shop");
            assert!(exchanges.is_declared("shop") && exchanges.awaits_bindings("shop", Known));
            exchanges.record_delivery("shop");
            assert!(!exchanges.awaits_bindings("shop", Known));
        }
    }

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
