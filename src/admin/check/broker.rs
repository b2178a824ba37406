//! Checks broker connectivity and exchange compatibility.

use super::{CheckContext, Findings};
use crate::{
    admin::OutboxHandle,
    error::Result,
    model::{settings::Settings, sink::AMQP},
    routing::message::LABEL_PLACEHOLDER,
    sink::amqp::{BrokerConnection, declare_hint, probe},
};

impl Findings {
    pub(super) async fn check_brokers(&mut self, ctx: &CheckContext<'_>) -> Result<()> {
        for &(sink, settings) in &ctx.topology.brokers {
            self.check_broker(sink, settings, &ctx.collections).await?;
        }
        if ctx.topology.brokers.is_empty() {
            if ctx.is_broker_unused() {
                self.ok("broker", "not configured; messages go only to other sinks")
            } else {
                self.report_missing_uri()
            }
        }
        Ok(())
    }

    fn report_missing_uri(&mut self) {
        let remedy = "set TOA_OUTBOX_AMQP, or pass --amqp";
        self.error("broker", "no broker is configured", remedy);
    }

    async fn check_broker(
        &mut self,
        sink: &str,
        settings: &Settings,
        collections: &[OutboxHandle],
    ) -> Result<()> {
        if settings.amqp.is_empty() {
            self.report_missing_uri();
            return Ok(());
        }
        let (mut usable, mut unreachable) = (None, Vec::new());
        for (address, connection) in probe::connect_all(settings).await? {
            match connection {
                Err(reason) => unreachable.push((address, reason)),
                Ok(connection) => {
                    if connection.connection().status().blocked() {
                        self.warn(
                            &address,
                            "the broker is blocking publishers",
                            "free memory or disk space on the broker; delivery then resumes automatically",
                        )
                    } else {
                        self.ok(&address, format!("connected (sink {sink})"))
                    }
                    if let Some((_, previous)) = usable.replace((address, connection)) {
                        previous.close().await;
                    }
                }
            }
        }
        for (address, error) in unreachable {
            // Most connection errors end with their remedy.
            let (reason, remedy) = error
                .rsplit_once("; ")
                .unwrap_or((&error, "check the broker URI and the broker's log"));
            let reason = format!("{reason} (sink {sink})");
            if usable.is_some() {
                self.warn(&address, reason, remedy)
            } else {
                self.error(&address, reason, remedy)
            }
        }
        if let Some((address, connection)) = usable {
            self.check_exchanges(sink, &address, &connection, collections)
                .await;
        }
        Ok(())
    }

    async fn check_exchanges(
        &mut self,
        sink: &str,
        address: &str,
        connection: &BrokerConnection,
        collections: &[OutboxHandle],
    ) {
        let (mut valid, mut missing) = (0, 0);
        let routes = collections.iter().flat_map(|outbox| &outbox.routes.list);
        let amqp_routes = routes.filter(|route| *route.id.sink == *sink);
        // Each named event has its own exchange, whose name is not known in advance.
        let static_routes =
            amqp_routes.filter(|route| !route.message_type.exchange.contains(LABEL_PLACEHOLDER));
        for route in static_routes {
            let name = &route.message_type.exchange;
            let exchange_type = route.message_type.exchange_type;
            match probe::check_exchange(connection, name, exchange_type).await {
                Ok(probe::ExchangeStatus::Compatible) => valid += 1,
                Ok(probe::ExchangeStatus::Missing) => missing += 1,
                Ok(probe::ExchangeStatus::Refused(reason)) => self.error(
                    &format!("exchange {name}"),
                    format!("{reason} (sink {sink})"),
                    declare_hint(exchange_type, &reason),
                ),
                Err(reason) => {
                    self.error(
                        address,
                        format!("failed to inspect exchange {name}: {reason}"),
                        "run the check again",
                    );
                    return;
                }
            }
        }
        connection.close().await;
        if valid + missing > 0 {
            self.ok(
                "exchanges",
                format!(
                    "{valid} exist and are compatible, {missing} will be declared on first publish (sink {sink})"
                ),
            );
        }
    }
}

impl CheckContext<'_> {
    /// Returns `true` if every outbox has a configured or registered sink and none uses the
    /// default one.
    fn is_broker_unused(&self) -> bool {
        let has_sinks = !self.topology.sinks.is_empty();
        let is_brokerless = |outbox: &OutboxHandle| {
            let registered = self.registry.sinks_for(outbox.name());
            let mut registered = registered.filter(|sink| !sink.is_removed()).peekable();
            (has_sinks || registered.peek().is_some()) && registered.all(|sink| sink.sink != AMQP)
        };
        (has_sinks || !self.collections.is_empty()) && self.collections.iter().all(is_brokerless)
    }
}
