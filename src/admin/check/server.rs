//! MongoDB: what kind of server it is, what time it has, and what it allows.

use mongodb::Database;

use super::{CheckContext, Findings, Level};
use crate::store::{
    access::{self, WriteKind},
    change_stream::{Collections, InsertStream},
    registry::SinkRecord,
    server::ClockSkew,
};

impl Findings {
    /// Whether there is a server to ask more of.
    pub(super) async fn check_server(&mut self, database: &Database) -> bool {
        let (hello, skew) = match ClockSkew::measure(database).await {
            Ok(reply) => reply,
            Err(error) => {
                self.error(
                    "mongodb",
                    error.to_string(),
                    "check the connection string: hosts, replicaSet, user and password, tls options",
                );
                return false;
            }
        };
        if hello.supports_transactions() {
            self.ok("mongodb", "a replica set or a sharded cluster answers")
        } else {
            self.error(
                "mongodb",
                "this is a standalone server, which has neither transactions nor change streams",
                "run it as a replica set, one member is enough: mongod --replSet rs0, then rs.initiate()",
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
                    "the server's is {seconds:.1} s {direction} this machine's, give or take {} ms",
                    skew.margin_ms
                ),
                "synchronise both, by NTP for example: rows are due by the server's clock",
            );
        } else {
            let millis = skew.offset_ms.abs().max(1);
            self.ok("clock", format!("within {millis} ms of the server's"));
        }
        true
    }

    /// Runs the privilege checks that a relay runs at startup.
    pub(super) async fn check_privileges(&mut self, ctx: &CheckContext<'_>) {
        let database = ctx.database;
        let mut results = vec![access::check_shared(database).await];
        // Only sidecars watch the whole database.
        let mut has_sidecar = ctx.collections.is_empty();
        for collection in &ctx.collections {
            let name = collection.name();
            has_sidecar |= !ctx
                .membership
                .as_ref()
                .is_some_and(|membership| membership.is_embedded(name));
            results.push(access::check(database, name, WriteKind::Update).await);
            if ctx.registry.sinks_for(name).any(SinkRecord::is_ordered) {
                results.push(access::ensure_authorized(
                    InsertStream::open_outbox(&collection.store).await,
                ));
            }
        }
        if has_sidecar && !ctx.topology.settings.defer {
            let stream = InsertStream::open(database, &Collections::All, &[]).await;
            results.push(access::ensure_authorized(stream));
        }
        if results.iter().all(Result::is_ok) {
            self.ok("privileges", "no operation of the relay was refused");
        }
        for error in results.into_iter().filter_map(Result::err) {
            self.add(Level::Error, "privileges", error.to_string(), None);
        }
    }
}
