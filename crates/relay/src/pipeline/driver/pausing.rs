//! Pauses and resumes a sink, as an operator, the sink or its outage policy asks.

use toa_outbox_core::{
    model::pause::{Pause, PauseState},
    sink::Outcome,
    telemetry::metrics,
    util::lock::lock,
};

use super::Driver;

impl Driver {
    /// Returns a pause that was requested locally but is not yet stored in the registry.
    pub(crate) fn requested_pause(&self) -> Option<Pause> {
        match &*self.pause_state.borrow() {
            PauseState::Requested(pause) => Some(pause.clone()),
            PauseState::Running | PauseState::Paused => None,
        }
    }

    /// Waits until a pause is requested. Cancel safe.
    pub(crate) async fn pause_requested(&self) {
        let is_requested = |state: &PauseState| matches!(state, PauseState::Requested(_));
        // Cannot fail, because `self` owns the sender.
        let _ = self.pause_state.subscribe().wait_for(is_requested).await;
    }

    /// Applies the registry's pause state. A locally requested pause lasts until it is stored.
    ///
    /// Resuming closes all breakers, so that one approval covers every instance.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        let mut state = lock(&self.state);
        if is_paused {
            self.pause_state.send_replace(PauseState::Paused);
        } else if *self.pause_state.borrow() == PauseState::Paused {
            for partition in state.partitions.by_name.values_mut() {
                partition.reset();
                if partition.has_metrics {
                    metrics::set_circuit_open(&self.name, &partition.label, false);
                }
            }
            self.pause_state.send_replace(PauseState::Running);
        }

        drop(state);
        self.notify();
    }

    /// Requests the first pause that `outcomes` ask for. The caller must hold the state lock.
    pub(super) fn pause_if_requested(&self, outcomes: &[Outcome]) {
        for outcome in outcomes {
            if let Outcome::Pause {
                reason,
                circuit,
                retry_after,
                ..
            } = outcome
            {
                self.pause(Pause::new(
                    circuit.clone(),
                    reason.to_string(),
                    *retry_after,
                ));
            }
        }
    }

    /// Requests a pause, unless the sink is paused already. The caller must hold the state lock.
    pub(super) fn pause(&self, pause: Pause) {
        if *self.pause_state.borrow() != PauseState::Running {
            return;
        }

        let sink = self.name();
        let circuit = &pause.circuit;
        tracing::error!(
            sink,
            circuit,
            reason = pause.reason,
            retry_after_seconds = pause.retry_after_seconds,
            "sink paused, messages stay in the outbox; resume it with: {}",
            pause.resume_command(sink),
        );
        self.pause_state.send_replace(PauseState::Requested(pause));
    }
}
