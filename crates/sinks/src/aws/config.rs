//! Validates and describes a `[[sink]]` table with `kind = "sqs"` or `kind = "sns"`.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    routing::{format::Format, message::Message, template::Template},
    sink::{DynSink, findings::Finding, options::OrderSupport},
    util::clock::format_duration,
};

use super::{AwsBuilder, check, entry, service::Service};
use crate::{
    common::{content::Content, limits::Batching},
    config::{Check, Context, Table, Target, template},
};

/// Defines the table of one service. They differ only in the key with the address.
macro_rules! table {
    ($table:ident, $service:expr, $key:ident, $noun:literal) => {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        pub(crate) struct $table {
            $key: String,
            message_group: Option<String>,
            #[serde(rename = "<content>")]
            content: Content,
            #[serde(rename = "<batching>")]
            batching: Batching,
        }

        impl Table for $table {
            const KIND: &'static str = $service.kind();
            const DESTINATION: Option<&'static str> = Some($noun);
            // The SDK traces requests with their bodies and session tokens.
            const SECRET_LOG_TARGETS: &'static [&'static str] = &["aws_"];

            fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
                let section = context.section;
                section.require($service.key(), &self.$key)?;
                let address = Template::parse(&self.$key)
                    .map_err(|problem| section.error($service.key(), problem))?;

                let mut sink = AwsBuilder::new($service, address);
                sink.batching = self.batching;
                sink.format.routing_key =
                    template(section, "message_group", self.message_group.as_deref())?;
                self.content.apply(section, &mut sink.format)?;

                sink.check_settings()
                    .map_err(|error| section.locate(error))?;
                Ok(Box::new(sink))
            }
        }
    };
}

table!(SqsTable, Service::Sqs, queue_url, "queue");
table!(SnsTable, Service::Sns, topic_arn, "topic");

#[async_trait]
impl Target for AwsBuilder {
    fn summary(&self) -> Value {
        let limits = self.limits();
        let headers = self.format.headers.iter().map(|(name, _)| (name, "…"));
        json!({
            "to": self.destination.outline(),
            "message_group": self.format.routing_key.as_ref().map(Template::outline),
            "headers": headers.collect::<BTreeMap<_, _>>(),
            "concurrency": limits.concurrency,
            "batch_size": limits.batch_size,
            "timeout": format_duration(self.request_timeout()),
        })
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn order_support(&self) -> OrderSupport {
        self.order_support()
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        Ok(Arc::new(self.clone().build()?))
    }

    fn properties(&self, message: &Message) -> Value {
        let mut properties = message.properties();
        // Otherwise, show the headers that it is rejected for.
        if let Ok(attributes) = entry::attributes(message, &self.format) {
            properties["headers"] = attributes.into_iter().collect();
        }
        properties
    }

    async fn check(&self, input: &Check<'_>) -> Result<Vec<Finding>> {
        Ok(check::destinations(self, input).await)
    }
}
