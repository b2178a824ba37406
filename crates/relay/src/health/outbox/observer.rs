//! Observes an outbox and its sinks, for operator commands and for the relay's gauges.

use toa_outbox_core::{
    error::Error, lease::group::snapshot::MembershipSnapshot, model::route::RouteId,
    routing::outbox_name::OutboxName, sink::DEFAULT_SINK, store::StoreRef,
};

use super::ObservedOutbox;
use crate::{
    health::sink::{OutboxCounts, SinkStatus, ToaRows, Unselected},
    registry::{RegistrySnapshot, SinkRecord},
};

/// What is known of an outbox before its rows are counted.
pub(crate) struct OutboxObserver<'a> {
    pub(crate) name: OutboxName,
    pub(crate) sinks: Vec<&'a SinkRecord>,
    /// The routes for a kind of event that the outbox does not appear to have.
    pub(crate) unused: &'a [RouteId],
    pub(crate) membership: &'a MembershipSnapshot,
    pub(crate) registry: &'a RegistrySnapshot,
    /// Whether every sink's list of events is compared with the rows, or only the default sink's.
    /// The others would cost a sample each time, which only a command can afford.
    pub(crate) samples_all: bool,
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
    /// examine no row of an idle outbox, except for the sample of [`Unselected::find`].
    pub(crate) async fn observe(&self, store: &StoreRef, max_rows: u64) -> Observation {
        let counts = OutboxCounts::load(store, self.registry, &self.sinks, max_rows).await;
        self.observe_counted(store, counts).await
    }

    /// Like [`observe`](Self::observe), if the `counts` are known.
    pub(crate) async fn observe_counted(
        &self,
        store: &StoreRef,
        counts: Result<OutboxCounts, Error>,
    ) -> Observation {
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

        let sinks = self.sinks.iter().enumerate();
        for (index, sink) in sinks.filter(|(_, sink)| self.samples_all || sink.sink == DEFAULT_SINK)
        {
            match Unselected::find(store, self.registry, &self.name, sink).await {
                Ok(unselected) => observation.sinks[index].unselected = unselected,
                Err(error) => observation.fail(error),
            }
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
                    .is_some_and(|record| record.is_embedded()),
                // Set if a newer release has upgraded the outbox, so that this one cannot serve it.
                newer_format: self.registry.newer_format(table),
                moved: self.registry.moved(table),
                ..ObservedOutbox::default()
            },
            sinks: Vec::new(),
            failure: None,
        };

        let counts = counts.unwrap_or_else(|error| {
            observation.fail(error);
            OutboxCounts::default()
        });
        observation.outbox.unpublished = counts.total.rows;
        observation.outbox.oldest_age = counts.total.age();
        observation.outbox.unregistered_dead = counts.unregistered_dead;

        let mut sink_counts = counts.sinks.into_iter();
        for sink in &self.sinks {
            let mut counts = sink_counts.next().unwrap_or_default();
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
    /// Returns `true` if no row was counted and nothing is wrong with the outbox itself.
    pub(crate) fn is_clear(&self) -> bool {
        let outbox = &self.outbox;
        outbox.unpublished == 0
            && outbox.unregistered_dead.is_empty()
            && outbox.detached_sources.is_empty()
            && outbox.hazards.is_empty()
            && outbox.moved.is_none()
            && self.sinks.iter().all(|sink| {
                sink.backlog + sink.dead + sink.abandoned + sink.unconfirmed == 0
                    && sink.unroutable.rows() == 0
                    && sink.unselected.is_none()
                    && matches!(sink.toa, ToaRows::None)
            })
    }

    fn fail(&mut self, error: Error) {
        let first = self.failure.get_or_insert(error);
        self.outbox.error = Some(first.to_string());
    }
}
