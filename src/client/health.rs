//! The health of an outbox's relay, as the application sees it.

use std::sync::Arc;

use toa_outbox_core::{
    model::issue::{Issue, Severity},
    operations::Operations,
};
use toa_outbox_relay::{
    health::{Observations, assess, instance::Instance},
    pipeline::worker::Worker,
    relay::observe_instance,
};

/// The issues of this instance's relay, by the rules of the sidecar's `/readyz`.
///
/// It does not cover other instances, the backlog or dead letters; `toa-outbox status` does.
#[derive(Clone, Debug, Default)]
pub struct HealthReport {
    issues: Vec<Issue>,
}

impl HealthReport {
    pub(super) fn new(instance: Instance) -> Self {
        let report = assess(Observations {
            instance: Some(instance),
            ..Observations::default()
        });
        Self {
            issues: report.issues,
        }
    }

    /// Reports on an outbox that has no relay, and so needs no leases. `workers` publish inline.
    /// `lacks_sink` is set if it would have a relay, had a sink been configured.
    pub(super) fn without_relay(
        workers: &[Arc<Worker>],
        operations: &Operations,
        lacks_sink: bool,
    ) -> Self {
        let lifecycle = Instance {
            lacks_sink,
            is_active: true,
            has_leased: true,
            has_crashed: workers.iter().any(|worker| worker.has_stopped()),
            ..Instance::default()
        };
        Self::new(observe_instance(lifecycle, workers, operations))
    }

    /// Returns `true` if no issue is an [error](Severity::Error).
    ///
    /// It is `false` if no sink is configured, until the relay has its leases, while a sink is
    /// disconnected, while the relay cannot poll or record results, and once it has shut down or
    /// one of its tasks has died. A failing destination is only a warning, because the other sinks
    /// are still served.
    pub fn is_ready(&self) -> bool {
        self.issues
            .iter()
            .all(|issue| issue.severity != Severity::Error)
    }

    /// Returns the issues, most severe first.
    pub fn issues(&self) -> &[Issue] {
        &self.issues
    }
}
