//! How many messages in a row a sink has failed to deliver.

use bson::{DateTime, Document, doc};
use serde::{Deserialize, Serialize};
use toa_outbox_core::model::{failure::Streak, row::Date};

use super::{
    Record,
    fields::{lenient, lenient_int64},
};

/// The document `{ _id: { streak } }`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct StreakRecord {
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    streak: Option<StoredStreak>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct StoredStreak {
    has_delivered: bool,
    #[serde(default, deserialize_with = "lenient_int64")]
    failures: Option<i64>,
    #[serde(default, deserialize_with = "lenient")]
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<DateTime>,
}

impl Record for StreakRecord {}

impl StreakRecord {
    pub(crate) fn id(sink: &str) -> Document {
        doc! { "streak": sink }
    }

    /// Returns `None` if the streak is missing or unreadable.
    pub(crate) fn get(&self) -> Option<Streak> {
        let stored = self.streak.as_ref()?;
        Some(Streak {
            has_delivered: stored.has_delivered,
            failures: stored.failures?.try_into().ok()?,
            since: stored.since.map(Date::from),
        })
    }

    pub(crate) fn set(&mut self, streak: Streak) {
        self.streak = Some(StoredStreak {
            has_delivered: streak.has_delivered,
            failures: Some(streak.failures.into()),
            since: streak.since.map(|since| DateTime::from_millis(since.0)),
        });
    }
}
