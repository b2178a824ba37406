//! The broker: whether it can be reached, and whether the exchanges are ours to use.

use super::{Findings, Observed};
use crate::{
    admin::Collection,
    error::Result,
    model::sink::AMQP,
    routing::message::{LABEL, MessageType},
    sink::amqp::{Link, probe, wanted},
};

impl Findings {
    pub(super) async fn broker(&mut self, of: &Observed<'_>) -> Result<()> {
        let settings = &of.topology.settings;
        if settings.amqp.is_empty() {
            match of.is_without_broker() {
                true => self.fine("broker", "none is configured, messages go to sinks alone"),
                false => self.wrong(
                    "broker",
                    "nothing says where messages go",
                    "set TOA_OUTBOX_AMQP, or pass --amqp",
                ),
            }
            return Ok(());
        }
        let (mut usable, mut away) = (None, Vec::new());
        for (address, link) in probe::each(settings).await? {
            match link {
                Err(reason) => away.push((address, reason)),
                Ok(link) => {
                    match link.connection().status().blocked() {
                        true => self.warn(
                            &address,
                            "the broker blocks publications",
                            "free memory or disk there; what waits goes out after that",
                        ),
                        false => self.fine(&address, "connected"),
                    }
                    if let Some((_, spare)) = usable.replace((address, link)) {
                        spare.close().await;
                    }
                }
            }
        }
        for (address, reason) in away {
            let remedy = remedy(&reason);
            match usable.is_some() {
                true => self.warn(&address, reason, remedy),
                false => self.wrong(&address, reason, remedy),
            }
        }
        if let Some((address, link)) = usable {
            self.exchanges(&address, &link, &of.collections).await;
        }
        Ok(())
    }

    async fn exchanges(&mut self, address: &str, link: &Link, collections: &[Collection]) {
        let (mut fit, mut missing) = (0, 0);
        let routes = collections.iter().flat_map(|one| &one.routes.all);
        let to_broker = routes.filter(|route| *route.id.sink == *AMQP);
        // Messages by name have an exchange of their own each, which is not known before.
        let known = to_broker.filter(|route| !route.message_type.exchange.contains(LABEL));
        for route in known {
            let MessageType {
                exchange: name,
                exchange_type,
                ..
            } = &*route.message_type;
            match probe::exchange(link, name, *exchange_type).await {
                Ok(probe::Exchange::Fits) => fit += 1,
                Ok(probe::Exchange::Missing) => missing += 1,
                Ok(probe::Exchange::Refused(reason)) => self.wrong(
                    &format!("exchange {name}"),
                    reason.clone(),
                    wanted(*exchange_type, &reason),
                ),
                Err(reason) => {
                    self.wrong(
                        address,
                        format!("looking at exchange {name}: {reason}"),
                        "try again",
                    );
                    return;
                }
            }
        }
        link.close().await;
        if fit + missing > 0 {
            self.fine(
                "exchanges",
                format!(
                    "of labels, {fit} stand as they should, {missing} are made with their first message"
                ),
            );
        }
    }
}

impl Observed<'_> {
    /// Whether messages of all components go to sinks alone, as far as the file and the registry tell.
    fn is_without_broker(&self) -> bool {
        let has_sinks = !self.topology.sinks.is_empty();
        let without = |one: &Collection| {
            let registered = self.known.of(one.name());
            let mut registered = registered.filter(|sink| !sink.is_leaving()).peekable();
            (has_sinks || registered.peek().is_some()) && registered.all(|sink| sink.sink != AMQP)
        };
        (has_sinks || !self.collections.is_empty()) && self.collections.iter().all(without)
    }
}

/// By what brokers and systems say.
fn remedy(reason: &str) -> &'static str {
    let says = |text: &str| reason.to_lowercase().contains(text);
    if says("access_refused") || says("login was refused") {
        "check user and password in the URI"
    } else if says("vhost") || says("not_allowed") {
        "check the virtual host in the URI, and this user's permissions on it"
    } else {
        "check that the broker runs, its host and port, and whether they speak TLS (amqps)"
    }
}
