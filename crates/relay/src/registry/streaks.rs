//! The [`Streak`] of each sink. All instances share it, and it outlives them.

use bson::{Document, doc};
use toa_outbox_core::{error::Result, model::failure::Streak};

use super::{Registry, RegistrySnapshot, get_date};

impl RegistrySnapshot {
    pub(crate) fn streak(&self, sink: &str) -> Streak {
        self.streaks.get(sink).copied().unwrap_or_default()
    }
}

impl Registry {
    /// Appends the `recent` results of one instance, and returns the stored streak.
    pub(crate) async fn extend_streak(&self, sink: &str, recent: Streak) -> Result<Streak> {
        let id = doc! { "streak": sink };
        self.upsert("recording delivery results", &id, |stored, _| {
            let streak = parse(stored).unwrap_or_default().then(recent);
            let mut fields = doc! {
                "hasDelivered": streak.has_delivered,
                "failures": i64::from(streak.failures),
            };
            if let Some(since) = streak.since {
                fields.insert("since", since);
            }
            stored.insert("streak", fields);
            Ok(streak)
        })
        .await
    }
}

pub(super) fn parse(document: &Document) -> Option<Streak> {
    let fields = document.get_document("streak").ok()?;
    Some(Streak {
        has_delivered: fields.get_bool("hasDelivered").ok()?,
        failures: fields.get_i64("failures").ok()?.try_into().ok()?,
        since: get_date(fields, "since"),
    })
}
