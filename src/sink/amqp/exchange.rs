//! Declares exchanges, tracks their states and explains the broker's errors about them.

use std::collections::{HashMap, HashSet};

use lapin::{
    Channel, ExchangeKind,
    options::ExchangeDeclareOptions,
    types::{FieldTable, ShortString},
};

use super::{ExchangeType, addressing::Addressing};
use crate::model::sink::ConsumerState;

/// What the sink has seen of each exchange, on any connection.
#[derive(Default)]
pub(super) struct Exchanges {
    states: HashMap<String, State>,
    /// Those that were found missing when no channel was left to create them. Looking again would
    /// use up the next connection's channels too.
    postponed: HashSet<String>,
}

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
        matches!(
            self.states.get(name),
            Some(State::Declared | State::Restored)
        )
    }

    /// Returns `true` if the sink must not create the exchange, because it would lack its bindings.
    pub(super) fn must_exist(&self, name: &str, consumers: ConsumerState) -> bool {
        match consumers {
            ConsumerState::Known => true,
            // It may have had queues that no message has reached yet.
            ConsumerState::Unknown => self
                .states
                .get(name)
                .is_some_and(|it| *it != State::Ignored),
            ConsumerState::Forgotten => false,
        }
    }

    /// Returns `true` if the exchange was missing, and its consumers may not have bound it again.
    pub(super) fn awaits_bindings(&self, name: &str, consumers: ConsumerState) -> bool {
        consumers == ConsumerState::Known && self.states.get(name) != Some(&State::Declared)
    }

    pub(super) fn record_declared(&mut self, name: &str) {
        let state = self
            .states
            .entry(name.to_owned())
            .or_insert(State::Declared);
        if *state != State::Declared {
            *state = State::Restored;
        }
    }

    pub(super) fn record_ignored(&mut self, name: &str) {
        let state = self.states.entry(name.to_owned()).or_insert(State::Ignored);
        if *state != State::Ignored {
            *state = State::Lost;
        }
    }

    pub(super) fn postpone_creation(&mut self, name: &str) {
        self.postponed.insert(name.to_owned());
    }

    pub(super) fn take_postponed(&mut self, name: &str) -> bool {
        self.postponed.remove(name)
    }

    pub(super) fn record_lost(&mut self, name: &str) {
        self.states.insert(name.to_owned(), State::Lost);
    }

    /// A lost exchange stays lost, because the confirm may be from before its deletion.
    pub(super) fn record_delivery(&mut self, name: &str) {
        if let Some(state @ State::Restored) = self.states.get_mut(name) {
            *state = State::Declared;
        }
    }
}

/// Returns the type with which to create the missing exchange `name`, or what an operator should do
/// instead.
pub(super) fn creation_type(
    addressing: &Addressing,
    name: &str,
) -> Result<ExchangeType, &'static str> {
    if name.starts_with("amq.") {
        return Err(
            "correct `exchange`: the prefix `amq.` is reserved for the broker's own \
                    exchanges, and the default exchange is \"\"",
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
