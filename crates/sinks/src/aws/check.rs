//! Read-only checks of queues and topics.

use aws_sdk_sqs::types::QueueAttributeName;
use futures::future::join_all;
use toa_outbox_core::{
    model::issue::{Issue, IssueKind, Severity},
    sink::findings::Finding,
};

use super::{
    AwsBuilder,
    client::{Client, Sdk},
    failure::{Failure, FailureKind},
    service::Service,
};
use crate::config::Check;

/// Checks that the sink's destinations exist, and that its topics have subscribers.
pub(super) async fn destinations(sink: &AwsBuilder, input: &Check<'_>) -> Vec<Finding> {
    let client = sink.client();
    let subject = |destination: &str| format!("sink {}, {destination}", input.sink);
    let issue = |destination: &str, severity, cause: String, remedy: &str| {
        let kind = IssueKind::Destination;
        Finding::Issue(Issue::new(
            kind,
            severity,
            subject(destination),
            cause,
            remedy,
        ))
    };

    let checks = input.destinations.iter().map(async |destination| {
        match keeps_messages(&client, destination).await {
            Ok(true) => Finding::Passed {
                subject: subject(destination),
                message: "exists".into(),
            },
            Ok(false) => {
                let cause = "it has no confirmed subscription, so SNS acknowledges messages and \
                             discards them";
                let remedy = "subscribe to the topic before events are sent";
                issue(destination, Severity::Warning, cause.into(), remedy)
            }
            // Sending needs another permission than this check.
            Err(failure) if failure.kind == FailureKind::Denied => {
                let cause = format!("not checked: {}", failure.cause());
                let remedy = match sink.service {
                    Service::Sqs => "allow sqs:GetQueueAttributes in the IAM policy",
                    Service::Sns => "allow sns:ListSubscriptionsByTopic in the IAM policy",
                };
                issue(destination, Severity::Warning, cause, remedy)
            }
            Err(failure) => {
                let remedy = failure.kind.remedy(sink.service);
                issue(destination, Severity::Error, failure.cause(), remedy)
            }
        }
    });
    let mut findings = join_all(checks).await;

    for prefix in &input.prefixes {
        let cause = "not checked, because the name depends on the event";
        let remedy = "make sure that each one exists, and that each topic has a subscription";
        findings.push(issue(
            &format!("{prefix}*"),
            Severity::Note,
            cause.into(),
            remedy,
        ));
    }
    findings
}

/// Returns `false` for a topic without subscribers. Fails if `destination` does not exist.
async fn keeps_messages(client: &Client, destination: &str) -> Result<bool, Failure> {
    let request = async |sdk: &Sdk| match sdk {
        Sdk::Sqs(client) => {
            client
                .get_queue_attributes()
                .queue_url(destination)
                .attribute_names(QueueAttributeName::QueueArn)
                .send()
                .await?;
            Ok(true)
        }
        Sdk::Sns(client) => {
            let request = client.list_subscriptions_by_topic().topic_arn(destination);
            let page = request.send().await?;

            // An unconfirmed subscription has `PendingConfirmation` for an ARN.
            let is_confirmed = page
                .subscriptions()
                .iter()
                .filter_map(|subscription| subscription.subscription_arn())
                .any(|arn| arn.starts_with("arn:"));
            Ok(is_confirmed || page.next_token.is_some())
        }
    };
    client.call(destination, request).await
}
