//! Checks the server's topology, clock and privileges.

use super::{CheckContext, Findings, Level};
use crate::store::{DatabaseRef, check::Usage, registry::SinkRecord};

impl Findings {
    /// Returns `false` if the server is unreachable.
    pub(super) async fn check_server(&mut self, database: &DatabaseRef) -> bool {
        let (findings, skew) = match database.check_server().await {
            Ok(report) => report,
            Err(error) => {
                let remedy = database.wording().check_connection;
                self.error(database.kind(), error.to_string(), remedy);
                return false;
            }
        };
        self.0.extend(findings);
        if skew.is_large() {
            let seconds = skew.offset_ms.abs() as f64 / 1000.0;
            let direction = if skew.offset_ms > 0 {
                "ahead of"
            } else {
                "behind"
            };
            self.warn(
                "clock",
                format!(
                    "the server clock is {seconds:.1}s {direction} the local clock (±{}ms)",
                    skew.margin_ms
                ),
                "synchronize both clocks, for example with NTP; the server clock decides when rows are due",
            );
        } else {
            let millis = skew.offset_ms.abs().max(1);
            self.ok("clock", format!("within {millis}ms of the server clock"));
        }
        true
    }

    /// Runs the privilege checks that a relay runs at startup.
    pub(super) async fn check_privileges(&mut self, ctx: &CheckContext<'_>) {
        // Only sidecars watch the whole database.
        let is_embedded = |name| ctx.registry.outbox(name).is_some_and(|it| it.embedded);
        let names = ctx.collections.iter().map(|outbox| outbox.name());
        let has_sidecar = ctx.collections.is_empty() || !names.clone().all(is_embedded);
        let is_ordered = |name| ctx.registry.sinks_for(name).any(SinkRecord::is_ordered);
        let usage = Usage {
            outboxes: names.map(|name| (name, is_ordered(name))).collect(),
            is_watched: has_sidecar && !ctx.topology.settings.defer,
        };
        let errors = ctx.database.check_privileges(&usage).await;
        // Without an outbox, as after a failed discovery, most privileges were not checked.
        if errors.is_empty() && !ctx.collections.is_empty() {
            self.ok("privileges", "no required privilege is missing");
        }
        for error in errors {
            self.add(Level::Error, "privileges", error.to_string(), None);
        }
    }
}
