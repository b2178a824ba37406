//! The [`Streak`] of each sink. All instances share it, and it outlives them.

use toa_outbox_core::{error::Result, model::failure::Streak};

use super::{Registry, RegistrySnapshot, records::StreakRecord};

impl RegistrySnapshot {
    pub(crate) fn streak(&self, sink: &str) -> Streak {
        self.streaks.get(sink).copied().unwrap_or_default()
    }
}

impl Registry {
    /// Appends the `recent` results of one instance, and returns the stored streak.
    pub(crate) async fn extend_streak(&self, sink: &str, recent: Streak) -> Result<Streak> {
        let operation = "recording delivery results";
        let id = StreakRecord::id(sink);
        self.upsert(operation, &id, |record: &mut StreakRecord, _| {
            let streak = record.get().unwrap_or_default().then(recent);
            record.set(streak);
            streak
        })
        .await
    }
}
