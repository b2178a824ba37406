//! Reports the messages that wait for a consumer.

use std::time::Duration;

use toa_outbox_core::{
    model::{
        issue::{Issue, IssueKind, Severity},
        sink::Order,
        transition::SkipCause,
    },
    telemetry::command::CliCommand,
    util::{
        clock::format_secs,
        text::{at_least, counted},
    },
};

use super::{
    SinkStatus, select_skipped,
    waiting::{MAX_PARTITIONS, PartitionCount},
    with_approval,
};

/// Messages that have waited for this long are an error.
const ERROR_AGE: Duration = Duration::from_hours(7 * 24);

impl SinkStatus {
    pub(super) fn waiting_issues(&self) -> Vec<Issue> {
        let partitions = self.unroutable.partitions.iter();
        let mut issues: Vec<_> = partitions.map(|it| self.waiting_issue(it)).collect();

        if self.unroutable.has_more {
            let cause = format!("messages wait for a consumer in over {MAX_PARTITIONS} partitions");
            let remedy = "attend to those that are listed, and the next ones appear";
            issues.push(self.issue(IssueKind::Unroutable, cause, remedy));
        }
        issues
    }

    fn waiting_issue(&self, partition: &PartitionCount) -> Issue {
        let name = Some(&partition.name).filter(|name| !name.is_empty());
        let target = name.map_or(String::new(), |name| format!(" to {name}"));
        let messages = counted(
            at_least(partition.rows, partition.is_truncated),
            &format!("message{target} waits"),
            &format!("messages{target} wait"),
        );
        let age = format_secs(partition.age.as_secs());
        let cause = format!("{messages} for a consumer, the oldest for {age}");

        let forget = CliCommand::new("sinks forget")
            .arg(&self.sink)
            .arg(&partition.name);
        let remedy = format!(
            "{}; if nobody wants them, now or in future, run `{forget}`",
            self.delivery_advice(partition)
        );

        let severity = if partition.age >= ERROR_AGE {
            Severity::Error
        } else {
            Severity::Warning
        };
        Issue {
            severity,
            partition: name.cloned(),
            ..self.issue(IssueKind::Unroutable, cause, remedy)
        }
    }

    /// Says what makes the messages of `partition` arrive.
    fn delivery_advice(&self, partition: &PartitionCount) -> String {
        if self.order != Order::None {
            let replay =
                select_skipped(CliCommand::new("replay"), &self.sink, SkipCause::Unroutable)
                    .option("--exchange", &partition.name);
            let replay = with_approval(replay, partition.rows);
            return format!("bind a queue and, to send them out of order, run `{replay}`");
        }

        let mut advice = "bind a queue, and they arrive within seconds".to_owned();
        // An existing exchange need not be the fanout that a sink without a routing key assumes.
        if self.kind == "amqp" && !partition.name.contains('/') {
            advice += " (a topic or direct exchange also needs the sink's `routing_key`, and a \
                       headers exchange its `exchange_type`)";
        }
        advice
    }
}
