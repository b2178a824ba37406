//! The backlog gauges of tenants: for each outbox name, the sum over those of this instance.
//!
//! They are as old as the [sweep](super::sweep).

use std::{collections::HashMap, time::Duration};

use toa_outbox_core::{
    store::backlog::BacklogStats,
    telemetry::metrics::{BacklogMetrics, SinkBacklogMetrics},
};

use super::Tenants;

#[derive(Default)]
pub(super) struct Gauges {
    /// By component.
    outboxes: HashMap<String, OutboxGauges>,
}

struct OutboxGauges {
    metrics: BacklogMetrics,
    total: Total,
    sinks: HashMap<String, (SinkBacklogMetrics, Total)>,
}

#[derive(Default)]
struct Total {
    rows: u64,
    retrying: u64,
    dead: u64,
    oldest: Duration,
}

impl Total {
    fn add(&mut self, backlog: &BacklogStats) {
        self.rows += backlog.rows;
        self.retrying += backlog.failed;
        self.oldest = self.oldest.max(backlog.age());
    }
}

impl Gauges {
    pub(super) fn update(&mut self, tenants: &Tenants) {
        tenants
            .roster
            .for_each(&tenants.home.lanes.list(), |_, entry| {
                for outbox in entry.survey.iter().flat_map(|survey| &survey.outboxes) {
                    let component = &outbox.component;
                    let gauges = self.outboxes.entry(component.clone());
                    let gauges = gauges.or_insert_with(|| OutboxGauges {
                        metrics: BacklogMetrics::new(component),
                        total: Total::default(),
                        sinks: HashMap::new(),
                    });
                    gauges.total.add(&outbox.backlog);

                    for sink in &outbox.sinks {
                        let (_, total) =
                            gauges.sinks.entry(sink.name.clone()).or_insert_with(|| {
                                let metrics = SinkBacklogMetrics::new(component, &sink.name, &[]);
                                (metrics, Total::default())
                            });
                        total.add(&sink.backlog);
                        total.dead += sink.dead;
                    }
                }
            });

        // Taking the totals also returns the gauges of an outbox that is gone to zero.
        for outbox in self.outboxes.values_mut() {
            let total = std::mem::take(&mut outbox.total);
            outbox.metrics.unpublished.set(total.rows as f64);
            outbox.metrics.oldest.set(total.oldest);

            for (sink, (metrics, total)) in &mut outbox.sinks {
                let total = std::mem::take(total);
                metrics.outstanding.set(total.rows as f64);
                metrics.retrying.set(total.retrying as f64);
                metrics.dead.set(total.dead as f64);
                metrics.oldest.set(total.oldest);
                tenants.home.stats.record_lag(sink, total.oldest);
            }
        }
    }
}
