//! The metrics as Prometheus reads them.

use metrics::{describe_counter, describe_gauge, describe_histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusRecorder};

use super::{
    BLOCKED, COMMIT_TO_CONFIRM, CONNECTED, DEAD_LETTERED, DEDUPLICATED, FAILED, IN_FLIGHT, LANES,
    MALFORMED, MARKED, MEMBERS, OLDEST, POLL_DURATION, PUBLISH_LATENCY, PUBLISHED, REOPENED,
    RETRIED, STREAMED, UNASSIGNED, UNFOLLOWED, UNPUBLISHED,
};

/// From the fastest confirm to a backlog of an hour.
const BUCKETS: [f64; 16] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0,
    3600.0,
];

/// Counts until it is read; whoever installs it sees to its upkeep, which [`serve`](crate::app::health::serve) does.
pub(crate) fn recorder() -> Result<PrometheusRecorder, BuildError> {
    let mut builder = PrometheusBuilder::new();
    for name in [POLL_DURATION, PUBLISH_LATENCY, COMMIT_TO_CONFIRM] {
        builder = builder.set_buckets_for_metric(Matcher::Full(name.into()), &BUCKETS)?;
    }
    Ok(builder.build_recorder())
}

/// Says what each metric is, to the recorder that is installed.
pub(crate) fn describe() {
    describe_gauge!(
        UNPUBLISHED,
        "Rows that wait in the collection, 100000 at most"
    );
    describe_gauge!(
        OLDEST,
        "For how long the oldest unpublished row has been due; alert on this"
    );
    describe_counter!(PUBLISHED, "Messages the broker confirmed");
    describe_counter!(
        FAILED,
        "Messages that were not sent and are tried again, by kind of failure"
    );
    describe_counter!(
        DEDUPLICATED,
        "Rows left alone because this process was at them already"
    );
    describe_counter!(MARKED, "Rows marked published");
    describe_counter!(MALFORMED, "Readings of rows that nobody can publish");
    describe_gauge!(IN_FLIGHT, "Rows on their way to the broker");
    describe_histogram!(POLL_DURATION, "How long a search for rows that wait took");
    describe_histogram!(
        PUBLISH_LATENCY,
        "From handing a message to the broker to its confirm"
    );
    describe_histogram!(
        COMMIT_TO_CONFIRM,
        "From the time in a row's id to the confirm"
    );
    describe_counter!(
        UNASSIGNED,
        "Searches for rows that were left out, because this replica owned no lane"
    );
    describe_counter!(RETRIED, "Attempts at messages that failed for themselves");
    describe_counter!(
        DEAD_LETTERED,
        "Messages that were given up, and are kept as dead deliveries"
    );
    describe_gauge!(LANES, "Lanes this replica owns, of 128");
    describe_gauge!(
        super::CURSOR_LAG,
        "Age of the row that an ordered sink is at"
    );
    describe_gauge!(UNFOLLOWED, "Outbox collections that cannot be followed");
    describe_gauge!(MEMBERS, "Members of the group that shares the lanes");
    describe_counter!(
        STREAMED,
        "Rows that were taken from the change stream as they were committed"
    );
    describe_counter!(REOPENED, "Times the change stream was opened again");
    describe_gauge!(CONNECTED, "Connections to the broker that are up");
    describe_gauge!(BLOCKED, "Connections the broker has blocked");
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::telemetry::metrics::{
        BacklogMetrics, ConnectionMetrics, FailureKind, KINDS, SinkMetrics, members, record_reopen,
        set_unfollowed, streamed_counter,
    };

    /// All of them, each used once.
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
            sink.record_published(1, Some(40));
            sink.record_published(0, Some(-7));
            sink.record_failed(1, FailureKind::Refused);
            sink.deduplicated.increment(1);
            sink.record_marked(2);
            sink.malformed.increment(1);
            let _guard = sink.track_in_flight();
            drop((sink.track_in_flight(), sink.time_poll()));
            sink.unassigned.increment(1);
            sink.set_lanes(128);
            sink.retried.increment(1);
            sink.dead_lettered.increment(1);
            streamed_counter("tea.pots").increment(1);
            record_reopen();
            members("tea", 2);
            set_unfollowed(1);
            let connection = ConnectionMetrics::new();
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
            "toa_outbox_unpublished_rows{component=\"tea.pots\"} 3",
            "toa_outbox_oldest_unpublished_seconds{component=\"tea.pots\"} 1.5",
            "toa_outbox_published_total{component=\"tea.pots\",sink=\"amqp\",label=\"boiled\"} 1",
            "toa_outbox_failed_total{component=\"tea.pots\",sink=\"amqp\",label=\"boiled\",kind=\"refused\"} 1",
            "toa_outbox_failed_total{component=\"tea.pots\",sink=\"amqp\",label=\"boiled\",kind=\"unrendered\"} 0",
            "toa_outbox_marked_total{component=\"tea.pots\",sink=\"amqp\"} 2",
            "toa_outbox_in_flight_rows{component=\"tea.pots\",sink=\"amqp\"} 1",
            "toa_outbox_commit_to_confirm_seconds_bucket{component=\"tea.pots\",sink=\"amqp\",le=\"0.05\"} 2",
            "toa_outbox_commit_to_confirm_seconds_sum{component=\"tea.pots\",sink=\"amqp\"} 0.04",
            "toa_outbox_cycle_duration_seconds_count{component=\"tea.pots\",sink=\"amqp\"} 1",
            "toa_outbox_owned_lanes{component=\"tea.pots\",sink=\"amqp\"} 128",
            "toa_outbox_tail_rows_total{component=\"tea.pots\"} 1",
            "toa_outbox_tail_reopenings_total 1",
            "toa_outbox_members{group=\"tea\"} 2",
            "toa_outbox_unfollowed_collections 1",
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

    /// A failure is the index of its own counter.
    #[test]
    fn kinds_match_discriminant_order() {
        for (index, (failure, _)) in KINDS.into_iter().enumerate() {
            assert_eq!(failure as usize, index);
        }
    }

    #[test]
    fn every_metric_is_described_and_documented() {
        let text = render_all();
        let page = include_str!("../../../docs/operating.md");
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let mut count = 0;
        for (name, kind) in types.filter_map(|line| line.split_once(' ')) {
            assert!(text.contains(&format!("# HELP {name} ")), "{name}");
            let mut table = page.lines().filter(|line| line.starts_with('|'));
            let row = table.find(|line| line.contains(&format!("`{name}`")));
            assert!(
                row.is_some_and(|row| row.contains(kind)),
                "{name} in docs/operating.md"
            );
            count += 1;
        }
        assert_eq!(count, 21);
    }
}
