//! The calls to the AWS SDK.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use aws_config::{
    BehaviorVersion, Region, SdkConfig, meta::region::RegionProviderChain, retry::RetryConfig,
};
use aws_sdk_sns as sns;
use aws_sdk_sqs::{self as sqs, error::BuildError};
use toa_outbox_core::util::{clock::format_duration, lock::lock};
use tokio::{sync::OnceCell, time::timeout};

use super::{
    entry::Entry,
    failure::{Failure, FailureKind},
    service::Service,
};

/// The result of one entry of a request.
pub(super) type Reply = Result<(), Failure>;

pub(super) enum Sdk {
    Sqs(sqs::Client),
    Sns(sns::Client),
}

/// The SDK clients of a sink, which are created on first use.
pub(super) struct Client {
    service: Service,
    /// `None` means the standard chain.
    config: Option<SdkConfig>,
    timeout: Duration,
    /// By the region in the destination's address. `None` means the configured region.
    sdks: Mutex<HashMap<Option<Region>, Arc<OnceCell<Sdk>>>>,
}

impl Client {
    pub(super) fn new(service: Service, config: Option<SdkConfig>, timeout: Duration) -> Self {
        Self {
            service,
            config,
            timeout,
            sdks: Mutex::default(),
        }
    }

    /// Makes the next call read the profiles again, which the SDK does only once.
    pub(super) fn reset(&self) {
        lock(&self.sdks).clear();
    }

    async fn load(&self, region: Option<Region>) -> Sdk {
        let config = match &self.config {
            Some(config) => config.clone(),
            None => {
                let region = RegionProviderChain::first_try(region.clone()).or_default_provider();
                let loader = aws_config::defaults(BehaviorVersion::latest());
                loader.region(region).load().await
            }
        };

        let region = region.or(config.region().cloned());
        let config = config
            .into_builder()
            .region(region)
            .retry_config(RetryConfig::disabled())
            .build();
        match self.service {
            Service::Sqs => Sdk::Sqs(sqs::Client::new(&config)),
            Service::Sns => Sdk::Sns(sns::Client::new(&config)),
        }
    }

    /// Runs `request` within the timeout, with a client for the region of `destination`.
    pub(super) async fn call<T>(
        &self,
        destination: &str,
        request: impl AsyncFnOnce(&Sdk) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let region = self.service.region(destination);
        let sdk = lock(&self.sdks).entry(region.clone()).or_default().clone();

        let response = async { request(sdk.get_or_init(|| self.load(region)).await).await };
        let result = timeout(self.timeout, response).await.unwrap_or_else(|_| {
            let cause = format!("timed out after {}", format_duration(self.timeout));
            Err(Failure::new(FailureKind::TimedOut, cause, ""))
        });

        if matches!(&result, Err(failure) if failure.kind == FailureKind::Credentials) {
            self.reset();
        }
        result
    }

    /// Sends `entries` in one request, and returns a reply for each.
    pub(super) async fn send(
        &self,
        destination: &str,
        entries: &[Entry<'_>],
    ) -> Result<Vec<Reply>, Failure> {
        let listed = self
            .call(destination, async |sdk| match sdk {
                Sdk::Sqs(client) => send_messages(client, destination, entries).await,
                Sdk::Sns(client) => publish(client, destination, entries).await,
            })
            .await?;

        // The id of an entry is its index. HTTP 200 does not mean that any has succeeded.
        let reply = |index: usize| {
            let id = index.to_string();
            let found = listed.iter().find(|(other, _)| *other == id);
            let unlisted = || Failure::new(FailureKind::Other, "not acknowledged", "");
            found.map_or_else(|| Err(unlisted()), |(_, reply)| reply.clone())
        };
        Ok((0..entries.len()).map(reply).collect())
    }
}

/// Returns the ids and replies that the response lists, failures first.
async fn send_messages(
    client: &sqs::Client,
    queue_url: &str,
    entries: &[Entry<'_>],
) -> Result<Vec<(String, Reply)>, Failure> {
    let mut request = client.send_message_batch().queue_url(queue_url);
    for (index, entry) in entries.iter().enumerate() {
        let mut builder = sqs::types::SendMessageBatchRequestEntry::builder()
            .id(index.to_string())
            .message_body(&*entry.body)
            .set_message_group_id(entry.group.as_deref().map(String::from))
            .set_message_deduplication_id(entry.deduplication_id.clone());
        for attribute @ (name, value) in &entry.attributes {
            let value = sqs::types::MessageAttributeValue::builder()
                .data_type(entry.data_type(attribute))
                .string_value(&**value);
            builder = builder.message_attributes(&**name, value.build()?);
        }
        request = request.entries(builder.build()?);
    }

    let response = request.send().await?;
    let failed = response.failed.into_iter().map(|entry| {
        let failure = Failure::from_code(&entry.code, entry.message());
        (entry.id, Err(failure))
    });
    let successful = response
        .successful
        .into_iter()
        .map(|entry| (entry.id, Ok(())));
    Ok(failed.chain(successful).collect())
}

/// Like [`send_messages`], for SNS.
async fn publish(
    client: &sns::Client,
    topic_arn: &str,
    entries: &[Entry<'_>],
) -> Result<Vec<(String, Reply)>, Failure> {
    let mut request = client.publish_batch().topic_arn(topic_arn);
    for (index, entry) in entries.iter().enumerate() {
        let mut builder = sns::types::PublishBatchRequestEntry::builder()
            .id(index.to_string())
            .message(&*entry.body)
            .set_message_group_id(entry.group.as_deref().map(String::from))
            .set_message_deduplication_id(entry.deduplication_id.clone());
        for attribute @ (name, value) in &entry.attributes {
            let value = sns::types::MessageAttributeValue::builder()
                .data_type(entry.data_type(attribute))
                .string_value(&**value);
            builder = builder.message_attributes(&**name, value.build()?);
        }
        request = request.publish_batch_request_entries(builder.build()?);
    }

    let response = request.send().await?;
    let failed = response.failed.into_iter().flatten().map(|entry| {
        let failure = Failure::from_code(&entry.code, entry.message());
        (entry.id, Err(failure))
    });
    let successful = response.successful.into_iter().flatten();
    let successful = successful.filter_map(|entry| Some((entry.id?, Ok(()))));
    Ok(failed.chain(successful).collect())
}

impl From<BuildError> for Failure {
    fn from(error: BuildError) -> Self {
        Self::new(FailureKind::Other, "invalid request", &error.to_string())
    }
}
