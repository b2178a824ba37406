//! The end of a run, in which every expected message gets its chance to arrive.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{POLL_INTERVAL, REACTION_TIMEOUT, Run, holds_within};
use crate::lifecycle::{
    config::{Config, Route},
    instance::{Instance, TIMEOUT},
    oracle::{self, Missing},
    schedule::Step,
};

/// How often healing replays dead letters and clears backoffs.
const REPLAY_INTERVAL: Duration = Duration::from_secs(3);

impl Run {
    /// Serves every active route again, replays dead letters, and waits for all expected messages.
    pub(super) async fn heal(&mut self) {
        self.note("healing");
        self.receiver.recover();
        self.pause_writers().await;
        self.perform(Step::Audit).await;
        let mut healers = Vec::from_iter(self.running.values().map(|it| it.config.clone()));
        while let Some(config) = self.config_for_orphan(&healers) {
            if self.database.has_single_relay() {
                self.drain().await;
                for name in Vec::from_iter(self.running.keys().copied()) {
                    self.perform(Step::Stop(name)).await;
                }
            }
            healers.push(config.clone());
            let name = format!("healer{}", self.logs.len()).leak();
            self.perform(Step::Deploy(name, config)).await;
        }
        self.drain().await;
        let rows = self.cli.rows("--state all").await;
        for Missing {
            event,
            key,
            details,
        } in self.oracle.missing(&self.receiver, |_| true)
        {
            let row = rows.iter().find(|row| row["id"] == event.id);
            let row = row.map_or("no row".into(), ToString::to_string);
            let details = format!("{details}; `list` shows {row}");
            self.oracle
                .report(oracle::STUCK, oracle::subject(&key), &details);
        }
        let deadline = Instant::now() + REACTION_TIMEOUT;
        while self.oracle.count("rows expired") == 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            self.audit().await;
        }
        self.running.values_mut().for_each(Instance::assert_running);
    }

    /// Replays dead letters and waits for the expected messages. Relays that take turns can only
    /// deliver those of their own routes.
    async fn drain(&mut self) {
        self.oracle.check_progress(&self.cli, &self.receiver).await;
        let deadline = Instant::now() + TIMEOUT;
        let mut is_done = false;
        while !is_done && Instant::now() < deadline {
            self.replay().await;
            let is_awaited = |route: &Route| {
                let mut running = self.running.values();
                !self.database.has_single_relay()
                    || running.any(|it| self.oracle.registry.is_served_by(route, &it.config))
            };
            let is_drained = async || self.oracle.missing(&self.receiver, is_awaited).is_empty();
            is_done = holds_within(REPLAY_INTERVAL, is_drained).await;
            // Finds the messages that are lost, for which waiting is futile.
            self.audit().await;
        }
    }

    /// Returns a configuration that serves an active route that none of `healers` serves: the
    /// latest one, or else a discovering one that is turned into a declaration.
    fn config_for_orphan(&self, healers: &[Config]) -> Option<Config> {
        let registry = &self.oracle.registry;
        let orphans = registry.active().keys().filter(|route| {
            let mut healers = healers.iter();
            !healers.any(|config| registry.is_served_by(route, config))
        });
        let orphans: Vec<_> = orphans.collect();
        let is_useful = |config: &Config| {
            let mut orphans = orphans.iter();
            orphans.any(|route| registry.is_served_by(route, config))
        };

        let deployed = self.oracle.lifetimes.iter().rev().map(|it| &it.config);
        // No configuration may ever have declared a route that was inherited from discovery.
        let declarations = deployed
            .clone()
            .filter(|config| config.is_discovering())
            .flat_map(|config| {
                orphans.iter().filter_map(|route| {
                    let patterns = config.sinks.get(route.sink)?;
                    Some(Config::declaring(route.component).sink(route.sink, patterns))
                })
            });
        deployed.cloned().chain(declarations).find(is_useful)
    }
}
