//! MongoDB: what kind of server it is, what time it has, and what it allows.

use mongodb::Database;

use super::{Findings, Observed};
use crate::{
    Retention,
    operate::Collection,
    store::{
        registry::Sink,
        rights::{NAMELESS, Right, Rights},
        server::Skew,
    },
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

    /// What a replica cannot do without, and what it can, with less.
    pub(super) async fn rights(&mut self, of: &Observed<'_>) {
        let rights = match Rights::ask(of.database).await {
            Ok(Some(rights)) => rights,
            Ok(None) => {
                return match Rights::is_open(of.database).await {
                    Ok(true) => self.fine("privileges", "nobody is asked to authenticate"),
                    Ok(false) => self.wrong("privileges", NAMELESS[0], NAMELESS[1]),
                    Err(error) => self.warn("privileges", error.to_string(), "check them by hand"),
                };
            }
            Err(error) => return self.warn("privileges", error.to_string(), "check them by hand"),
        };
        let before = self.0.len();
        for lack in rights.missing(of.needed()) {
            self.wrong("privileges", lack.to_string(), lack.remedy());
        }
        for lack in rights.missing(of.useful()) {
            let without = "an administrator runs `toa-outbox init` instead, and TOA_OUTBOX_AUTO_MIGRATE=0 is set";
            self.warn("privileges", format!("{lack}: {without}"), lack.remedy());
        }
        if self.0.len() == before {
            self.fine("privileges", "all that is needed");
        }
    }
}

impl Observed<'_> {
    fn needed(&self) -> Vec<Right> {
        let mut needed = Vec::new();
        // Services with the library read no change stream of the database.
        let is_library = |one: &Collection| {
            let census = self.census.as_ref();
            census.is_some_and(|census| census.is_of_service(one.name()))
        };
        let are_theirs = !self.collections.is_empty() && self.collections.iter().all(is_library);
        if !self.configuration.settings.defer && !are_theirs {
            needed.extend(Right::to_follow(""));
        }
        if self.configuration.components.is_empty() {
            needed.extend(Right::to_discover());
        }
        for collection in &self.collections {
            needed.extend(Right::to_publish(collection.name()));
            if self.known.of(collection.name()).any(Sink::is_ordered) {
                needed.extend(Right::to_follow(collection.name()));
            }
        }
        needed.extend(Right::to_agree());
        needed
    }

    fn useful(&self) -> Vec<Right> {
        let settings = &self.configuration.settings;
        let mut actions = vec!["listIndexes", "createCollection", "createIndex", "collMod"];
        if settings.retention == Some(Retention::Forever) {
            actions.push("dropIndex");
        }
        let of = |one| Right::all(Collection::name(one), &actions).collect::<Vec<_>>();
        match settings.auto_migrate {
            true => self.collections.iter().flat_map(of).collect(),
            false => Vec::new(),
        }
    }
}
