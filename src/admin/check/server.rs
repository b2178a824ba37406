//! Checks MongoDB's topology, clock and privileges.

use mongodb::Database;

use super::{CheckContext, Findings, Level};
use crate::store::{
    access::{self, WriteKind},
    change_stream::{Collections, InsertStream},
    registry::SinkRecord,
    server::{ClockSkew, Hello},
    sharding,
};

impl Findings {
    /// Returns `None` if the server is unreachable.
    pub(super) async fn check_server(&mut self, database: &Database) -> Option<Hello> {
        let (hello, skew) = match ClockSkew::measure(database).await {
            Ok(reply) => reply,
            Err(error) => {
                self.error(
                    "mongodb",
                    error.to_string(),
                    "check the connection string: hosts, replicaSet, user and password, tls options",
                );
                return None;
            }
        };
        if hello.is_mongos() {
            self.ok("mongodb", "connected to a sharded cluster")
        } else if hello.supports_transactions() {
            self.ok("mongodb", "connected to a replica set")
        } else {
            self.error(
                "mongodb",
                "a standalone server supports neither transactions nor change streams",
                "run it as a replica set (one member is enough): mongod --replSet rs0, then rs.initiate()",
            )
        }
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
        Some(hello)
    }

    /// Runs the privilege checks that a relay runs at startup.
    pub(super) async fn check_privileges(&mut self, ctx: &CheckContext<'_>) {
        let database = ctx.database;
        let mut results = vec![access::check_shared(database).await];
        if ctx.is_mongos {
            results.push(sharding::check_access(database).await);
        }
        for collection in &ctx.collections {
            let name = collection.name();
            results.push(access::check(database, name, WriteKind::Update).await);
            if ctx.registry.sinks_for(name).any(SinkRecord::is_ordered) {
                results.push(access::ensure_authorized(
                    InsertStream::open_outbox(&collection.store).await,
                ));
            }
        }
        // Only sidecars watch the whole database, and not behind `mongos`.
        let is_embedded = |name| ctx.registry.outbox(name).is_some_and(|it| it.embedded);
        let mut names = ctx.collections.iter().map(|outbox| outbox.name());
        let has_sidecar = ctx.collections.is_empty() || !names.all(is_embedded);
        if has_sidecar && !ctx.is_mongos && !ctx.topology.settings.defer {
            let stream = InsertStream::open(database, &Collections::All, &[]).await;
            results.push(access::ensure_authorized(stream));
        }
        if results.iter().all(Result::is_ok) {
            self.ok("privileges", "no required privilege is missing");
        }
        for error in results.into_iter().filter_map(Result::err) {
            self.add(Level::Error, "privileges", error.to_string(), None);
        }
    }
}
