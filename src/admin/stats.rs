//! Throughput, failures and lag of each sink during the last hour, summed over all instances.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Date;
use crate::{
    error::Result,
    model::{
        row::now_millis,
        stats::{Counts, MINUTE_MS, SinkMinute, WINDOW_MINUTES, minute_of},
    },
    store::{DatabaseRef, documents::Query},
};

#[derive(Debug, Serialize)]
pub(crate) struct LastHour {
    /// The start of the first minute.
    pub(crate) since: Date,
    /// By name. Omits sinks that were idle throughout.
    pub(crate) sinks: BTreeMap<String, SinkStats>,
}

#[derive(Debug, Serialize)]
pub(crate) struct SinkStats {
    pub(crate) total: Counts,
    /// One entry per minute, oldest first. The last minute is still in progress.
    pub(crate) minutes: Vec<Counts>,
}

impl LastHour {
    pub(crate) async fn load(database: &DatabaseRef) -> Result<Self> {
        let since = window_start(now_millis());
        let stored = read_minutes(database, since).await?;
        Ok(Self::new(since, stored))
    }

    fn new(since: i64, stored: Vec<SinkMinute>) -> Self {
        let mut sinks = BTreeMap::new();
        for entry in stored.into_iter().filter(|entry| entry.minute >= since) {
            let stats = sinks.entry(entry.sink).or_insert_with(|| SinkStats {
                total: Counts::default(),
                minutes: vec![Counts::default(); WINDOW_MINUTES as usize],
            });
            // An instance whose clock is ahead counts towards the current minute.
            let index = ((entry.minute - since) / MINUTE_MS).min(WINDOW_MINUTES - 1);
            stats.minutes[index as usize].merge(entry.counts);
            stats.total.merge(entry.counts);
        }
        Self {
            since: Date(since),
            sinks,
        }
    }
}

/// Returns at least the minutes that start at `since` or later.
pub(crate) async fn read_minutes(database: &DatabaseRef, since: i64) -> Result<Vec<SinkMinute>> {
    let read = database.list_documents("reading delivery statistics", Query::Stats(since));
    let documents = read.await?.0.into_iter();
    Ok(documents
        .flat_map(bson::deserialize_from_document)
        .collect())
}

fn window_start(now: i64) -> i64 {
    minute_of(now) - (WINDOW_MINUTES - 1) * MINUTE_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1000 * MINUTE_MS + 5;

    /// Takes the age in minutes and the number of deliveries of each stored entry.
    fn stats(entries: impl IntoIterator<Item = (i64, i64)>) -> SinkStats {
        let stored = entries.into_iter().map(|(age, delivered)| SinkMinute {
            sink: "shop".into(),
            minute: minute_of(NOW) - age * MINUTE_MS,
            counts: Counts {
                delivered,
                failed: 1,
                lag_millis: age,
            },
        });
        let mut hour = LastHour::new(window_start(NOW), stored.collect());
        hour.sinks.remove("shop").unwrap()
    }

    #[test]
    fn burst_is_counted_once_in_its_minute() {
        let stats = stats([(8, 1000)]);
        assert_eq!(stats.total.delivered, 1000);
        assert_eq!(stats.minutes[51].delivered, 1000);
        let active = stats.minutes.iter().filter(|it| it.delivered > 0);
        assert_eq!(active.count(), 1);
    }

    #[test]
    fn steady_traffic_fills_the_hour() {
        let stats = stats((0..90).map(|age| (age, 10)));
        assert_eq!(stats.minutes.len(), 60);
        assert!(stats.minutes.iter().all(|it| it.delivered == 10));
        let total = stats.total;
        assert_eq!((total.delivered, total.failed), (600, 60));
        assert_eq!(total.lag_millis, 59);
    }

    #[test]
    fn future_minutes_count_as_current() {
        assert_eq!(stats([(0, 1), (-3, 2)]).minutes[59].delivered, 3);
    }
}
