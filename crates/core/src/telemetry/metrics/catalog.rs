//! The name, type and help text of every metric.
//!
//! A name can only be declared together with its help text. The names are private to the parent
//! module, which has a function or a type to record each metric.

use metrics::{describe_counter, describe_gauge, describe_histogram};

macro_rules! catalog {
    ($($describe:ident $constant:ident = $name:literal, $help:literal;)*) => {
        $(pub(super) const $constant: &str = $name;)*

        /// Registers the help texts with the installed recorder.
        pub fn describe() {
            $($describe!($constant, $help);)*
        }
    };
}

catalog! {
    describe_counter DELIVERED = "toa_outbox_delivered_total",
        "Messages delivered to the sink";
    describe_counter UNROUTABLE = "toa_outbox_unroutable_total",
        "Messages that found no consumer";
    describe_counter FAILED = "toa_outbox_failed_total",
        "Failed delivery attempts, by kind";
    describe_counter DEDUPLICATED = "toa_outbox_duplicates_avoided_total",
        "Rows skipped because they were already in flight";
    describe_counter COMPLETED = "toa_outbox_completed_rows_total",
        "Rows recorded as completed for the sink";
    describe_counter MALFORMED = "toa_outbox_malformed_rows_total",
        "Reads of rows that cannot be decoded";
    describe_counter UNASSIGNED = "toa_outbox_unassigned_polls_total",
        "Polls skipped because this instance owned no lanes";
    describe_counter RETRIED = "toa_outbox_retried_total",
        "Retries after message-specific failures";
    describe_counter DEAD_LETTERED = "toa_outbox_dead_lettered_total",
        "Messages that were dead-lettered";
    describe_counter STREAMED = "toa_outbox_change_stream_rows_total",
        "Rows received from the change stream";
    describe_counter REOPENED = "toa_outbox_change_stream_reconnects_total",
        "Reconnects of the change stream";
    describe_gauge BACKLOG = "toa_outbox_backlog_rows",
        "Pending and retrying rows, counted up to 100000";
    describe_gauge OLDEST = "toa_outbox_backlog_age_seconds",
        "Time since the oldest pending or retrying row became due";
    describe_gauge IN_FLIGHT = "toa_outbox_in_flight_rows",
        "Rows being delivered to the sink";
    describe_gauge LANES = "toa_outbox_owned_lanes",
        "Lanes owned by this instance, out of 128";
    describe_gauge CURSOR_LAG = "toa_outbox_cursor_lag_seconds",
        "Age of an ordered sink's current row, or 0 if caught up";
    describe_gauge SINK_BACKLOG = "toa_outbox_sink_backlog_rows",
        "Pending and retrying rows of the sink";
    describe_gauge SINK_OLDEST = "toa_outbox_sink_backlog_age_seconds",
        "Time since the sink's oldest row became due";
    describe_gauge RETRYING = "toa_outbox_sink_retrying_deliveries",
        "Deliveries that have failed, and will be attempted again";
    describe_gauge DEAD = "toa_outbox_sink_dead_deliveries",
        "Dead letters stored for the sink";
    describe_gauge WAITING = "toa_outbox_sink_waiting_messages",
        "Messages that wait for a consumer, apart from the backlog";
    describe_gauge WAITING_AGE = "toa_outbox_sink_waiting_age_seconds",
        "Time since the oldest message that waits for a consumer became due";
    describe_gauge SINK_STATE = "toa_outbox_sink_state",
        "1 for the current state of the sink, 0 for the other states";
    describe_gauge ISSUES = "toa_outbox_issues",
        "Issues in the health report";
    describe_gauge ORPHANED = "toa_outbox_sink_orphaned",
        "1 if the sink selects events that no instance serves";
    describe_gauge FAILED_OUTBOXES = "toa_outbox_failed_outboxes",
        "Outboxes that the sidecar cannot relay";
    describe_gauge TENANTS = "toa_outbox_tenants",
        "Tenants that this instance serves, by state";
    describe_gauge FAILING_TENANTS = "toa_outbox_failing_tenants",
        "Tenants of this instance that have a blocked key or a failing database request";
    describe_gauge SWEEP_AGE = "toa_outbox_tenant_sweep_age_seconds",
        "Longest time since this instance examined one of its tenants";
    describe_gauge MEMBERS = "toa_outbox_members",
        "Instances that share the sink";
    describe_gauge CONNECTED = "toa_outbox_connected",
        "Open RabbitMQ connections";
    describe_gauge BLOCKED = "toa_outbox_blocked",
        "Connections blocked by RabbitMQ";
    describe_gauge CIRCUIT_OPEN = "toa_outbox_circuit_open",
        "1 while a sink, or a partition of it, is backing off";
    describe_gauge CONCURRENCY_LIMIT = "toa_outbox_concurrency_limit",
        "Current limit of concurrent requests to a sink, or to a partition of it";
    describe_gauge BUILD_INFO = "toa_outbox_build_info",
        "Always 1, labelled with the version of the sidecar";
    describe_histogram POLL_DURATION = "toa_outbox_poll_duration_seconds",
        "Duration of a poll for due rows";
    describe_histogram PUBLISH_LATENCY = "toa_outbox_publish_latency_seconds",
        "Time from publish to RabbitMQ's confirm";
    describe_histogram COMMIT_TO_CONFIRM = "toa_outbox_commit_to_confirm_seconds",
        "Time from row creation to delivery";
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_metric_is_documented_with_its_type() {
        let page = include_str!("../../../../../docs/reference/metrics.md");
        let lines = include_str!("catalog.rs").lines();
        let entries = lines.filter_map(|line| line.strip_prefix("    describe_"));

        let mut count = 0;
        for entry in entries {
            let (kind, _) = entry.split_once(' ').unwrap();
            let name = entry.split('"').nth(1).unwrap();
            assert!(page.contains(&format!("| `{name}` | {kind} |")), "{name}");
            count += 1;
        }

        assert!(count > 30, "{count}");
    }
}
