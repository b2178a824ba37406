//! Configuration of the SQS and SNS sinks.

use std::{fmt, time::Duration};

use aws_config::SdkConfig;
use toa_outbox_core::{
    error::{Error, Result},
    routing::{encoding::Encoding, format::Format, template::Template},
    sink::{Limits, options::OrderSupport},
};

use super::{
    Aws, FIFO_SUFFIX,
    client::Client,
    entry::{MAX_ENTRIES, MAX_REQUEST_BYTES, is_attribute_name},
    service::Service,
};
use crate::common::{broker, limits::Batching};

/// The origin of a setting in errors.
const ORIGIN: &str = "aws sink";

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A builder for [`Aws`], created by [`Aws::sqs`] or [`Aws::sns`].
#[derive(Clone)]
#[must_use]
pub struct AwsBuilder {
    pub(super) service: Service,
    pub(super) destination: Template,
    pub(super) format: Format,
    pub(super) is_fifo: bool,
    pub(super) batching: Batching,
    sdk_config: Option<SdkConfig>,
}

impl AwsBuilder {
    pub(super) fn new(service: Service, destination: Template) -> Self {
        Self {
            service,
            format: Format::default().destination(destination.clone().named(service.key())),
            is_fifo: destination.outline().ends_with(FIFO_SUFFIX),
            destination,
            batching: Batching::default(),
            sdk_config: None,
        }
    }

    /// Takes the credentials, region and endpoint from `config`, instead of the SDK's
    /// [standard chain](aws_config::defaults). Either way, a region in the URL or ARN takes
    /// precedence, and the SDK does not retry.
    pub fn sdk_config(mut self, config: SdkConfig) -> Self {
        self.sdk_config = Some(config);
        self
    }

    /// Declares that a [function](Template::from_fn) yields FIFO queues or topics. Other templates
    /// declare that by ending in `.fifo`.
    pub fn fifo(mut self) -> Self {
        self.is_fifo = true;
        self
    }

    /// Sets the message group. A value other than 1 to 128 visible ASCII characters is hashed.
    ///
    /// In a FIFO queue or topic, it defaults to the event's
    /// [key](toa_outbox_core::routing::message::Message::key). A standard one has none by default,
    /// and uses it to share the queue fairly between tenants.
    pub fn message_group(mut self, template: Template) -> Self {
        self.format.routing_key = Some(template.named("message_group"));
        self
    }

    /// Adds a header, replacing the event's. A null value removes it. `content-type` and `toa-*`
    /// are reserved.
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.format.headers.push((name.into(), template));
        self
    }

    /// Sets the encoding of the body. Defaults to [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.format.encoding = encoding;
        self
    }

    /// Sets the maximum number of concurrent requests per queue or topic. Defaults to 32.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.batching.concurrency = Some(concurrency);
        self
    }

    /// Sets the maximum number of messages per request. Defaults to 10, which is AWS's limit.
    pub fn batch_size(mut self, batch_size: usize) -> Self {
        self.batching.batch_size = Some(batch_size);
        self
    }

    /// Sets the timeout of a request, including the lookup of credentials. Defaults to 10 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.batching.timeout = Some(timeout);
        self
    }

    /// Builds the sink, which looks up its credentials when it first sends.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if a setting is invalid.
    pub fn build(self) -> Result<Aws> {
        self.check_settings()?;
        Ok(Aws {
            client: self.client(),
            builder: self,
        })
    }

    pub(super) fn check_settings(&self) -> Result<()> {
        let invalid = |name: &str, expected: &str| Err(Error::setting(name, ORIGIN, "…", expected));

        if let Some(expected) = self.service.address_error(&self.destination.outline()) {
            return invalid(self.service.key(), expected);
        }
        if self.limits().batch_size > MAX_ENTRIES {
            return invalid("batch_size", "expected at most 10, which is AWS's limit");
        }

        for (name, _) in &self.format.headers {
            let setting = format!("headers.{name}");
            if broker::is_reserved(name) {
                return invalid(&setting, "the sink controls this header; remove it");
            }
            if !is_attribute_name(name) {
                let expected = "expected letters, digits, `_`, `-` and inner dots, without the \
                                prefix `AWS.` or `Amazon.`";
                return invalid(&setting, expected);
            }
        }
        self.batching.validate(ORIGIN)
    }

    pub(super) fn client(&self) -> Client {
        Client::new(
            self.service,
            self.sdk_config.clone(),
            self.request_timeout(),
        )
    }

    pub(super) fn request_timeout(&self) -> Duration {
        self.batching.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    pub(super) fn limits(&self) -> Limits {
        let mut defaults = Limits::default();
        defaults.batch_size = MAX_ENTRIES;
        defaults.batch_bytes = MAX_REQUEST_BYTES;
        defaults.concurrency = 32;
        // The client times each request out. No message can cause that, so it costs no attempt.
        defaults.timeout = Some(Duration::MAX);
        defaults.reports_unroutable = false;

        self.batching.apply(defaults)
    }

    pub(super) fn order_support(&self) -> OrderSupport {
        if self.is_fifo {
            OrderSupport::Required
        } else {
            OrderSupport::Refused(
                "a standard queue or topic reorders messages; remove the order, or use a FIFO \
                 one, whose name ends in `.fifo`",
            )
        }
    }
}

/// Omits the headers, which may be credentials.
impl fmt::Debug for AwsBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsBuilder").finish_non_exhaustive()
    }
}
