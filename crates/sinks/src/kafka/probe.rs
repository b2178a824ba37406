//! Read-only checks of brokers and topics.

use std::{sync::Arc, time::Duration};

use futures::executor::block_on;
use rdkafka::{
    admin::{AdminClient, AdminOptions, ResourceSpecifier},
    client::DefaultClientContext,
    error::RDKafkaErrorCode as Code,
    producer::Producer as _,
};
use toa_outbox_core::{
    error::Result,
    model::issue::{Issue, IssueKind, Severity},
    sink::findings::{Finding, NodeState},
    util::clock::format_duration,
};

use super::{
    monitor::Monitor,
    producer,
    properties::create,
    report::{CREATE_TOPIC, GRANT_WRITE},
    settings::KafkaConfig,
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait after an error. The host may have another address, or the error may be brief.
const TIMEOUT_WITH_ERROR: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether a producer that bootstraps from `address` connects in time. This also tests the
/// login, and the addresses that the cluster advertises.
pub(super) async fn check_node(settings: &KafkaConfig, address: &str) -> NodeState {
    let mut settings = settings.clone();
    settings.brokers = vec![address.to_owned()];
    // Without a list of brokers to name in its messages, the monitor logs no connection failures.
    let monitor = Arc::new(Monitor::new(&settings, String::new()));
    let _producer = match producer::start(settings, monitor.clone()) {
        Ok(producer) => producer,
        Err(error) => return NodeState::Unchecked(error.to_string()),
    };

    // Poll until a broker accepts messages, or the wait times out.
    loop {
        // Without an OAuth token we cannot log in, which says nothing about the broker.
        if let Some(error) = monitor.token_error() {
            break NodeState::Unchecked(error);
        }

        // `failure` is for how long no broker has accepted messages, and the error if there is one.
        let cause = match monitor.failure() {
            None => break NodeState::Up,
            Some((elapsed, Some(error))) if elapsed > TIMEOUT_WITH_ERROR => error,
            Some((elapsed, None)) if elapsed > TIMEOUT => {
                format!("no response in {}", format_duration(TIMEOUT))
            }
            Some(_) => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };

        let remedy = "check `brokers`, the broker's `advertised.listeners`, the TLS and SASL \
                      settings, and that the user may write to a topic";
        break NodeState::Unreachable { cause, remedy };
    }
}

/// Checks that `topics` exist and are visible, without creating them. Blocks.
pub(super) fn check_topics(
    settings: &KafkaConfig,
    sink: &str,
    topics: &[String],
) -> Result<Vec<Finding>> {
    let mut settings = settings.clone();
    let never_create = ("allow.auto.create.topics".into(), "false".into());
    settings.properties.push(never_create);

    // Without a list of brokers to name in its messages, the monitor logs no connection failures.
    let monitor = Arc::new(Monitor::new(&settings, String::new()));
    let current = producer::start(settings.clone(), monitor)?;
    let producer = current.borrow().clone();

    let mut findings = Vec::new();
    for topic in topics {
        let metadata = producer
            .client
            .client()
            .fetch_metadata(Some(topic), TIMEOUT);
        // `creates_topics` needs a broker id to read the configuration. Take one from the list: the
        // broker that responded may be a bootstrap server, which has no id.
        let response = metadata
            .as_ref()
            .ok()
            .and_then(|metadata| metadata.topics().first().zip(metadata.brokers().first()));

        let subject = format!("topic {topic}");
        let passed = |message: &str| Finding::Passed {
            subject: subject.clone(),
            message: format!("{message} (sink {sink})"),
        };
        let failed = |cause: &str, remedy: &str| {
            let cause = format!("{cause} (sink {sink})");
            Finding::error(IssueKind::Destination, &subject, cause, remedy)
        };

        let Some((found, broker)) = response else {
            // Each of the other topics would wait for the same timeout.
            findings.push(failed("no broker responds", "run the check again"));
            break;
        };
        findings.push(match found.error().map(Code::from) {
            None => passed("exists"),
            Some(Code::UnknownTopicOrPartition) if creates_topics(&settings, broker.id()) => {
                passed("will be created by the broker")
            }
            Some(Code::UnknownTopicOrPartition) => failed("does not exist", CREATE_TOPIC),
            Some(Code::TopicAuthorizationFailed) => failed("not authorized", GRANT_WRITE),
            Some(code) => failed(&code.to_string(), "check the topic and its name"),
        });
    }
    Ok(findings)
}

pub(super) fn unchecked_topics(sink: &str, prefix: &str) -> Finding {
    Finding::Issue(Issue::new(
        IssueKind::Destination,
        Severity::Note,
        format!("topics {prefix}*"),
        format!("not checked, because their names depend on the event (sink {sink})"),
        "make sure that they exist; `status` reports a missing one once it has events",
    ))
}

/// Returns `false` also if the user may not read the broker's configuration, or logs in with OAuth,
/// which rdkafka's admin client cannot do.
fn creates_topics(settings: &KafkaConfig, broker: i32) -> bool {
    let properties = settings.load().ok().filter(|_| !settings.uses_oauth());
    let admin = properties.and_then(|properties| create(&properties, DefaultClientContext).ok());
    let Some::<AdminClient<_>>(admin) = admin else {
        return false;
    };

    let options = AdminOptions::new().request_timeout(Some(TIMEOUT));
    let configs = block_on(admin.describe_configs(&[ResourceSpecifier::Broker(broker)], &options));
    configs.iter().flatten().flatten().any(|config| {
        let entry = config.get("auto.create.topics.enable");
        entry.is_some_and(|entry| entry.value.as_deref() == Some("true"))
    })
}
