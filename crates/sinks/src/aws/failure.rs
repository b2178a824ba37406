//! Classifies the errors of requests and of their entries. Performs no I/O.

use std::{error::Error, iter::successors};

use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use toa_outbox_core::{
    model::failure::Reason,
    sink::{BatchError, Outcome},
    util::text::abbreviate,
};

use super::service::Service;

const MAX_DETAIL_CHARS: usize = 800;

/// Parts of error codes, in lowercase. The first match applies. The services and their protocols
/// spell one error differently: `KmsThrottled`, `KMSThrottling`, `KMS.ThrottlingException`.
const CODES: [(FailureKind, &[&str]); 6] = [
    (FailureKind::Throttled, &["throttl", "limitexceeded"]),
    (FailureKind::EncryptionKey, &["kms"]),
    (FailureKind::Denied, &["accessdenied", "authorization"]),
    (
        FailureKind::Credentials,
        &[
            "token",
            "signature",
            "expired",
            "security",
            "unrecognizedclient",
            "accesskey",
        ],
    ),
    (
        FailureKind::Missing,
        &["nonexistent", "doesnotexist", "notfound", "invalidaddress"],
    ),
    (
        FailureKind::Message,
        &[
            "invalidparameter",
            "parametervalueinvalid",
            "invalidattribute",
            "invalidmessage",
            "toolong",
        ],
    ),
];

/// What an error of a whole request mentions if it is about a message, in lowercase.
const MESSAGE_WORDS: [&str; 3] = ["message", "attribute", "toolong"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// A message is too large or invalid. Only this kind is permanent.
    Message,
    Throttled,
    EncryptionKey,
    Denied,
    Credentials,
    Region,
    /// The queue or topic does not exist.
    Missing,
    /// The connection has failed or was closed.
    Unreachable,
    TimedOut,
    /// An internal error of the service, or an unknown one.
    Other,
}

impl FailureKind {
    /// Returns `true` if the request is worth repeating at once, before it counts as an outage.
    pub(super) fn is_transient(self) -> bool {
        matches!(self, Self::Unreachable | Self::Other)
    }

    /// Returns the outcome of an entry that has failed.
    pub(super) fn outcome(self, reason: Reason) -> Outcome {
        match self {
            Self::Message => Outcome::Reject(reason),
            Self::Other => Outcome::Retry(reason),
            _ => Outcome::throttled(reason, None),
        }
    }

    /// Returns the error of a request that has failed as a whole.
    pub(super) fn batch_error(self, reason: Reason) -> BatchError {
        match self {
            Self::Message => BatchError::Failed(reason),
            Self::Throttled => BatchError::throttled(reason, None),
            _ => BatchError::Unavailable(reason),
        }
    }

    pub(super) fn remedy(self, service: Service) -> &'static str {
        match (self, service) {
            (Self::Message, _) => "shorten or correct the message, or raise `MaximumMessageSize`",
            (Self::Throttled, _) => {
                "if this lasts, raise the quota or enable high-throughput FIFO, or set `rate_limit`"
            }
            (Self::EncryptionKey, _) => {
                "check that its KMS key is enabled, and allow kms:GenerateDataKey and kms:Decrypt"
            }
            (Self::Denied, Service::Sqs) => "allow sqs:SendMessage in the IAM policy",
            (Self::Denied, Service::Sns) => "allow sns:Publish in the IAM policy",
            (Self::Credentials, _) => {
                "provide valid credentials with a role, AWS_PROFILE or AWS_ACCESS_KEY_ID, and check \
                 the clock"
            }
            (Self::Region, _) => "set AWS_REGION",
            (Self::Missing, Service::Sqs) => {
                "create the queue, or correct `queue_url` or AWS_REGION"
            }
            (Self::Missing, Service::Sns) => "create the topic, or correct `topic_arn`",
            (Self::Unreachable | Self::TimedOut, _) => {
                "check the network; requests go to AWS_ENDPOINT_URL or else to AWS, whatever the \
                 address"
            }
            (Self::Other, _) => "if this lasts, check the service's status and AWS_ENDPOINT_URL",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    /// An error code, or a few words.
    summary: String,
    /// The text of the service or the SDK, on one line. May be empty.
    detail: String,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, summary: impl Into<String>, detail: &str) -> Self {
        let words: Vec<_> = detail.split_whitespace().collect();
        Self {
            kind,
            summary: summary.into(),
            detail: abbreviate(&words.join(" "), MAX_DETAIL_CHARS).into(),
        }
    }

    /// Classifies an error that the service has returned.
    pub(super) fn from_code(code: &str, text: Option<&str>) -> Self {
        let known = CODES.iter().find(|(_, parts)| has_any(code, parts));
        let kind = known.map_or(FailureKind::Other, |&(kind, _)| kind);

        // The text of a signature error quotes the request, with its session token.
        let text = text.filter(|_| kind != FailureKind::Credentials);
        Self::new(kind, code, text.unwrap_or_default())
    }

    pub(super) fn cause(&self) -> String {
        self.with_detail(&self.summary)
    }

    /// Puts the remedy before the detail, because a stored reason is truncated.
    pub(super) fn reason(&self, service: Service, destination: &str) -> Reason {
        let remedy = self.kind.remedy(service);
        self.with_detail(&format!(
            "{}: {remedy}; cannot send to {destination}",
            self.summary
        ))
        .into()
    }

    fn with_detail(&self, text: &str) -> String {
        if self.detail.is_empty() {
            text.into()
        } else {
            format!("{text} ({})", self.detail)
        }
    }
}

impl<E: ProvideErrorMetadata + Error + 'static> From<SdkError<E>> for Failure {
    fn from(error: SdkError<E>) -> Self {
        if let Some(code) = error.code() {
            let mut failure = Self::from_code(code, error.message());
            // The invalid parameter may be the address, and no message must be rejected for that.
            let cause = failure.cause();
            let blames_message = has_any(&cause, &MESSAGE_WORDS) && !has_any(&cause, &["topicarn"]);
            if failure.kind == FailureKind::Message && !blames_message {
                failure.kind = FailureKind::Missing;
            }
            return failure;
        }

        // Something else has answered, such as a proxy.
        if let Some(response) = error.raw_response() {
            let status = response.status().as_u16();
            let kind = match status {
                413 => FailureKind::Message,
                429 => FailureKind::Throttled,
                _ => FailureKind::Other,
            };
            return Self::new(
                kind,
                format!("unexpected response with status {status}"),
                "",
            );
        }

        let chain = successors(Some(&error as &dyn Error), |&error| error.source());
        let detail = chain.last().unwrap_or(&error).to_string();
        // The SDK reports missing credentials and a missing region as `other` dispatch failures. So
        // it does a closed connection, but with a kind.
        let is_unsent = matches!(&error, SdkError::DispatchFailure(failure)
            if failure.is_other() && failure.as_other().is_none());
        if !is_unsent {
            Self::new(FailureKind::Unreachable, "the request failed", &detail)
        } else if has_any(&detail, &["missing region", "missing signing region"]) {
            Self::new(FailureKind::Region, "no region", "")
        } else {
            Self::new(FailureKind::Credentials, "no credentials", &detail)
        }
    }
}

/// Returns `true` if `text` contains one of the lowercase `parts`, in any case.
fn has_any(text: &str, parts: &[&str]) -> bool {
    let text = text.to_lowercase();
    parts.iter().any(|part| text.contains(part))
}
