//! Observes an outbox and its sinks, for operator commands and for the relay's gauges.

use super::ObservedOutbox;
use crate::{
    error::Error,
    health::sink::{OutboxCounts, SinkCounts, SinkStatus},
    lease::group::snapshot::MembershipSnapshot,
    model::route::RouteId,
    registry::{RegistrySnapshot, SinkRecord},
    routing::outbox_name::OutboxName,
    store::StoreRef,
};

/// What is known of an outbox before its rows are counted.
pub(crate) struct OutboxObserver<'a> {
    pub(crate) name: OutboxName,
    pub(crate) sinks: Vec<&'a SinkRecord>,
    /// See [`SinkCounts::unused`].
    pub(crate) unused: &'a [RouteId],
    pub(crate) membership: &'a MembershipSnapshot,
    pub(crate) registry: &'a RegistrySnapshot,
}

/// The state of an outbox and its sinks, as far as it could be read.
pub(crate) struct Observation {
    pub(crate) outbox: ObservedOutbox,
    /// In the order of the observer's sinks.
    pub(crate) sinks: Vec<SinkStatus>,
    /// The error of the first query that failed.
    pub(crate) failure: Option<Error>,
}

impl OutboxObserver<'_> {
    /// Counts up to `max_rows` rows of each class. Every relay calls this periodically, so it must
    /// examine no row of an idle outbox.
    pub(crate) async fn observe(&self, store: &StoreRef, max_rows: u64) -> Observation {
        let counts = OutboxCounts::load(store, self.registry, &self.sinks, max_rows).await;
        let mut observation = self.with_counts(counts);

        // These may explain why counting failed.
        match store.detached_sources().await {
            Ok(sources) => observation.outbox.detached_sources = sources,
            Err(error) => observation.fail(error),
        }
        match store.hazards().await {
            Ok(hazards) => observation.outbox.hazards = hazards,
            Err(error) => observation.fail(error),
        }
        observation
    }

    /// Builds the observation of the outbox and each of its sinks from the row `counts` and the
    /// cached registry and membership. If counting failed, it records the error, and all counts are
    /// zero.
    pub(crate) fn with_counts(&self, counts: Result<OutboxCounts, Error>) -> Observation {
        let table = &self.name.table;
        let mut observation = Observation {
            outbox: ObservedOutbox {
                name: self.name.clone(),
                is_embedded: self
                    .registry
                    .outbox(table)
                    .is_some_and(|record| record.embedded),
                // Set if a newer release has upgraded the outbox, so that this one cannot serve it.
                newer_format: self.registry.newer_format(table),
                ..ObservedOutbox::default()
            },
            sinks: Vec::new(),
            failure: None,
        };

        let sink_counts = match counts {
            Ok(counts) => {
                observation.outbox.unpublished = counts.total.rows;
                observation.outbox.oldest_age = counts.total.age();
                observation.outbox.unregistered_dead = counts.unregistered_dead;
                counts.sinks
            }
            Err(error) => {
                observation.fail(error);
                self.sinks.iter().map(|_| SinkCounts::default()).collect()
            }
        };

        for (sink, mut counts) in self.sinks.iter().zip(sink_counts) {
            // The status hides the routes for a kind of event that the outbox does not appear to
            // have.
            counts.unused = self.unused.to_vec();
            let name = self.name.clone();
            let status = SinkStatus::new(sink, name, self.membership, self.registry, counts);
            observation.sinks.push(status);
        }
        observation
    }
}

impl Observation {
    fn fail(&mut self, error: Error) {
        let first = self.failure.get_or_insert(error);
        self.outbox.error = Some(first.to_string());
    }
}
