//! MongoDB: what kind of server it is, what time it has, and what it allows.

use mongodb::Database;

use super::{Findings, Level, Observed};
use crate::store::{
    access::{self, Write},
    change_stream::{Collections, Feed},
    registry::Sink,
    server::Skew,
};

impl Findings {
    /// Whether there is a server to ask more of.
    pub(super) async fn server(&mut self, database: &Database) -> bool {
        let (hello, clock) = match Skew::ask(database).await {
            Ok(answer) => answer,
            Err(error) => {
                self.wrong(
                    "mongodb",
                    error.to_string(),
                    "check the connection string: hosts, replicaSet, user and password, tls options",
                );
                return false;
            }
        };
        match hello.is_transactional() {
            true => self.fine("mongodb", "a replica set or a sharded cluster answers"),
            false => self.wrong(
                "mongodb",
                "this is a standalone server, which has neither transactions nor change streams",
                "run it as a replica set, one member is enough: mongod --replSet rs0, then rs.initiate()",
            ),
        }
        if clock.is_large() {
            let seconds = clock.ahead.abs() as f64 / 1000.0;
            let side = if clock.ahead > 0 {
                "ahead of"
            } else {
                "behind"
            };
            self.warn(
                "clock",
                format!(
                    "the server's is {seconds:.1} s {side} this machine's, give or take {} ms",
                    clock.uncertain
                ),
                "synchronise both, by NTP for example: rows are due by the server's clock",
            );
        } else {
            let millis = clock.ahead.abs().max(1);
            self.fine("clock", format!("within {millis} ms of the server's"));
        }
        true
    }

    /// Runs the privilege checks that a relay runs at startup.
    pub(super) async fn rights(&mut self, of: &Observed<'_>) {
        let database = of.database;
        let mut results = vec![access::check_shared(database).await];
        // Only sidecars watch the whole database.
        let mut has_sidecar = of.collections.is_empty();
        for collection in &of.collections {
            let name = collection.name();
            has_sidecar |= !of
                .census
                .as_ref()
                .is_some_and(|all| all.is_of_service(name));
            results.push(access::check(database, name, Write::Update).await);
            if of.known.of(name).any(Sink::is_ordered) {
                results.push(access::authorized(Feed::of_one(&collection.store).await));
            }
        }
        if has_sidecar && !of.topology.settings.defer {
            let feed = Feed::open(database, &Collections::All, &[]).await;
            results.push(access::authorized(feed));
        }
        if results.iter().all(Result::is_ok) {
            self.fine("privileges", "no operation of the relay was refused");
        }
        for error in results.into_iter().filter_map(Result::err) {
            self.add(Level::Wrong, "privileges", error.to_string(), None);
        }
    }
}
