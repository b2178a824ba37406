//! Throughput, failures and lag of each sink during the last hour, summed over all instances.

use std::collections::BTreeMap;

use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    model::{
        row::now_millis,
        stats::{Counts, MINUTE_MS, SinkMinute, WINDOW_MINUTES, minute_of},
    },
    store::{DatabaseRef, documents::Query},
};

use super::Date;

#[derive(Debug, Serialize)]
pub struct LastHour {
    /// The start of the first minute.
    pub(crate) since: Date,
    /// How much of the current minute has passed, in milliseconds.
    #[serde(skip)]
    elapsed: i64,
    /// By name. Omits sinks that were idle throughout.
    pub sinks: BTreeMap<String, SinkStats>,
}

#[derive(Debug, Serialize)]
pub struct SinkStats {
    pub total: Counts,
    /// One entry per minute, oldest first. The last minute is still in progress.
    pub minutes: Vec<Counts>,
}

impl LastHour {
    pub async fn load(database: &DatabaseRef) -> Result<Self> {
        let now = now_millis();
        let stored = read_minutes(database, window_start(now)).await?;
        Ok(Self::new(now, stored))
    }

    /// Returns the deliveries of `sink` per minute, averaged over this minute and the previous one.
    pub fn rate(&self, sink: &str) -> u64 {
        let minutes = self.sinks.get(sink).map_or(&[][..], |stats| &stats.minutes);
        let delivered: i64 = minutes
            .iter()
            .rev()
            .take(2)
            .map(|minute| minute.delivered)
            .sum();
        let scaled = delivered.saturating_mul(MINUTE_MS).unsigned_abs();
        scaled.div_ceil((MINUTE_MS + self.elapsed).unsigned_abs())
    }

    /// Returns the number of minutes from the first one with any data up to the current one.
    pub fn active_minutes(&self) -> usize {
        let is_idle = |minute: &&Counts| **minute == Counts::default();
        self.sinks
            .values()
            .map(|stats| stats.minutes.iter().skip_while(is_idle).count())
            .max()
            .unwrap_or(0)
    }

    fn new(now: i64, stored: Vec<SinkMinute>) -> Self {
        let since = window_start(now);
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
            elapsed: now - minute_of(now),
            sinks,
        }
    }
}

/// Returns at least the minutes that start at `since` or later.
pub async fn read_minutes(database: &DatabaseRef, since: i64) -> Result<Vec<SinkMinute>> {
    let (documents, _) = database
        .list_documents("reading delivery statistics", Query::Stats(since))
        .await?;
    Ok(documents
        .into_iter()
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
    fn hour(entries: impl IntoIterator<Item = (i64, i64)>) -> LastHour {
        let stored = entries.into_iter().map(|(age, delivered)| SinkMinute {
            sink: "shop".into(),
            minute: minute_of(NOW) - age * MINUTE_MS,
            counts: Counts {
                delivered,
                failed: 1,
                lag_millis: age,
            },
        });
        LastHour::new(NOW, stored.collect())
    }

    fn stats(entries: impl IntoIterator<Item = (i64, i64)>) -> SinkStats {
        hour(entries).sinks.remove("shop").unwrap()
    }

    #[test]
    fn rate_is_recent_and_period_starts_with_the_data() {
        let mut hour = hour([(8, 1000), (1, 60), (0, 30)]);
        hour.elapsed = MINUTE_MS / 2;
        assert_eq!((hour.rate("shop"), hour.rate("idle")), (60, 0));
        assert_eq!(hour.active_minutes(), 9);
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
