//! The Prometheus recorder.

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};
use toa_outbox_core::telemetry::metrics::{HISTOGRAMS, describe, set_build_info};

/// Histogram bounds in seconds, from a fast publisher confirm to an hour-old backlog.
const BUCKETS: [f64; 16] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0,
    3600.0,
];

/// Builds the recorder. The caller must run its periodic upkeep, as the health server does.
pub(crate) fn recorder() -> Result<PrometheusRecorder, BuildError> {
    let mut builder = PrometheusBuilder::new();
    for name in HISTOGRAMS {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), &BUCKETS)?;
    }
    Ok(builder.build_recorder())
}

/// Registers the help texts and the build information with the installed recorder.
pub(crate) fn init() {
    describe();
    set_build_info();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use toa_outbox_core::telemetry::metrics::{
        BacklogMetrics, ConnectionMetrics, FailureKind, KINDS, MAX_EVENT_NAMES, SinkMetrics,
        record_reopen, set_failed_outboxes, set_members, streamed_counter,
    };

    use super::*;

    /// Records sample values and returns the Prometheus exposition text.
    fn render_all() -> String {
        let recorder = recorder().unwrap();
        metrics::with_local_recorder(&recorder, || {
            describe();
            let sink = SinkMetrics::new(
                "tea.pots",
                "amqp",
                ["created", "boiled"].map(Some).into_iter(),
            );

            let backlog = BacklogMetrics::new("tea.pots");
            backlog.unpublished.set(3);
            backlog.oldest.set(Duration::from_millis(1500));

            sink.record_published(1, None, Some(40));
            sink.record_published(0, None, Some(-7));
            sink.record_failed(1, None, FailureKind::Rejected);
            sink.deduplicated.increment(1);
            sink.record_completed(2);
            sink.malformed.increment(1);

            let mut kept = sink.track_in_flight();
            let mut dropped = sink.track_in_flight();
            kept.resize(1);
            dropped.resize(3);
            drop((dropped, sink.time_poll()));

            sink.unassigned.increment(1);
            sink.set_lanes(128);
            sink.retried.increment(1);
            sink.dead_lettered.increment(1);

            streamed_counter("tea.pots").increment(1);
            record_reopen();
            set_members("amqp", 2);
            set_failed_outboxes(1);

            let connection = ConnectionMetrics::register();
            connection.adjust(1, 1);
            connection.adjust(0, -1);
            connection
                .publish_latency
                .record(Duration::from_micros(1500));

            recorder.handle().render()
        })
    }

    #[test]
    fn metrics_have_expected_names_and_labels() {
        let text = render_all();
        for line in [
            "toa_outbox_backlog_rows{component=\"tea.pots\"} 3",
            "toa_outbox_backlog_age_seconds{component=\"tea.pots\"} 1.5",
            "toa_outbox_delivered_total{component=\"tea.pots\",sink=\"amqp\",event=\"boiled\"} 1",
            "toa_outbox_failed_total{component=\"tea.pots\",sink=\"amqp\",event=\"boiled\",kind=\"rejected\"} 1",
            "toa_outbox_failed_total{component=\"tea.pots\",sink=\"amqp\",event=\"boiled\",kind=\"render\"} 0",
            "toa_outbox_completed_rows_total{component=\"tea.pots\",sink=\"amqp\"} 2",
            "toa_outbox_in_flight_rows{component=\"tea.pots\",sink=\"amqp\"} 1",
            "toa_outbox_commit_to_confirm_seconds_bucket{component=\"tea.pots\",sink=\"amqp\",le=\"0.05\"} 2",
            "toa_outbox_commit_to_confirm_seconds_sum{component=\"tea.pots\",sink=\"amqp\"} 0.04",
            "toa_outbox_poll_duration_seconds_count{component=\"tea.pots\",sink=\"amqp\"} 1",
            "toa_outbox_owned_lanes{component=\"tea.pots\",sink=\"amqp\"} 128",
            "toa_outbox_change_stream_rows_total{component=\"tea.pots\"} 1",
            "toa_outbox_change_stream_reconnects_total 1",
            "toa_outbox_members{sink=\"amqp\"} 2",
            "toa_outbox_failed_outboxes 1",
            "toa_outbox_connected 1",
            "toa_outbox_blocked 0",
            "toa_outbox_publish_latency_seconds_bucket{le=\"0.0025\"} 1",
        ] {
            assert!(
                text.lines().any(|actual| actual == line),
                "{line} in {text}"
            );
        }
    }

    #[test]
    fn event_names_beyond_the_limit_share_one_series() {
        let recorder = recorder().unwrap();
        metrics::with_local_recorder(&recorder, || {
            let sink = SinkMetrics::new("tea.pots", "amqp", std::iter::once(None));
            for number in (0..MAX_EVENT_NAMES + 5).chain([0]) {
                sink.record_published(0, Some(&format!("event-{number}")), None);
            }
        });

        let text = recorder.handle().render();
        let series: Vec<_> = text
            .lines()
            .filter(|line| line.starts_with("toa_outbox_delivered_total"))
            .collect();
        assert_eq!(series.len(), MAX_EVENT_NAMES + 1, "{text}");
        for end in ["event=\"event-0\"} 2", "event=\"*other\"} 5"] {
            assert!(series.iter().any(|line| line.ends_with(end)), "{text}");
        }
    }

    /// `record_failed` indexes its counters by discriminant.
    #[test]
    fn kinds_match_discriminant_order() {
        for (index, (failure, _)) in KINDS.into_iter().enumerate() {
            assert_eq!(failure as usize, index);
        }
    }
}
