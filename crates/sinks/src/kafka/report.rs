//! Classifies librdkafka's delivery reports.

use rdkafka::error::RDKafkaErrorCode as Code;

use super::record::Record;

pub(super) const CREATE_TOPIC: &str = "create it, or change the sink's `topic`";
pub(super) const GRANT_WRITE: &str = "grant the Write permission on it";

/// The result of producing one record.
pub(super) type Report = Result<(), Code>;

/// Returns `true` if the record, or another in its request, is at fault.
pub(super) fn is_refusal(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        InvalidRecord
            | InvalidDifferentRecord
            | InvalidMessage
            | MessageSizeTooLarge
            | MessageBatchTooLarge
            | InvalidTopic
    )
}

/// Returns `true` if the producer gave the record up, whether or not it was in flight.
pub(super) fn is_purged(code: Code) -> bool {
    matches!(code, Code::PurgeQueue | Code::PurgeInflight)
}

pub(super) fn is_missing_topic(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        UnknownTopic | UnknownTopicOrPartition | UnknownPartition
    )
}

/// Explains why `record` was refused when it was sent alone.
pub(super) fn rejection(record: &Record<'_>, code: Code) -> String {
    let topic = record.message.destination();
    let size = record.size;
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => format!(
            "a message of {size} bytes is too large for topic {topic}; raise `max.message.bytes` \
             of the topic and `message.max.bytes` in the sink's `properties`"
        ),
        Code::InvalidTopic => format!("topic {topic} is internal or its name is illegal"),
        _ if record.message.routing_key().is_none() => format!(
            "topic {topic} refused a message without a key, as compacted topics do; set \
             `message_key`"
        ),
        _ => format!("topic {topic} refused the message: {code}"),
    }
}
