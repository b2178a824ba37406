//! A publisher-confirm channel that is reopened on demand.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use lapin::{
    Channel, Confirmation, Connection,
    options::{BasicPublishOptions, ConfirmSelectOptions},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{envelope::Envelope, returns::Returns};
use crate::model::lock::lock;

/// Minimum time between opens, to avoid a tight loop if the broker keeps closing the channel.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ChannelSlot {
    current: Mutex<Option<Arc<ConfirmChannel>>>,
    /// Time of the last open. The lock also serializes opening.
    opened_at: tokio::sync::Mutex<Option<Instant>>,
}

pub(super) struct ConfirmChannel {
    pub(super) channel: Channel,
    /// Held while a publish is polled. See [`ConfirmChannel::publish`].
    publish_lock: Mutex<()>,
    pub(super) returns: Returns,
    /// Cancelled when no more confirms are expected on this channel.
    pub(super) retired: CancellationToken,
}

impl ConfirmChannel {
    /// Publishes and waits for the confirm.
    ///
    /// lapin assigns the delivery tag and queues the frames in two steps, both in the first poll.
    /// Concurrent publishes could interleave and receive each other's confirms, losing a nacked
    /// message, so polls are serialized.
    pub(super) async fn publish(&self, envelope: &Envelope) -> Result<Confirmation, lapin::Error> {
        // Always set `mandatory`, so that unroutable messages are detected even if not retried.
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let publication = self.channel.basic_publish(
            envelope.exchange.clone(),
            envelope.key.clone(),
            options,
            &envelope.body,
            envelope.properties.clone(),
        );
        let mut publication = pin!(publication);
        let published = poll_fn(|cx| {
            let _guard = lock(&self.publish_lock);
            publication.as_mut().poll(cx)
        });
        published.await?.await
    }
}

impl ChannelSlot {
    /// Returns the current channel, opening one if needed. Cancel safe.
    pub(super) async fn open(
        &self,
        connection: &Connection,
        aborted: &CancellationToken,
    ) -> Result<Arc<ConfirmChannel>, lapin::Error> {
        if let Some(channel) = self.connected() {
            return Ok(channel);
        }
        let mut opened_at = self.opened_at.lock().await;
        if let Some(channel) = self.connected() {
            return Ok(channel);
        }
        if let Some(last) = *opened_at {
            tokio::time::sleep_until(last + REOPEN_INTERVAL).await;
        }
        let channel = connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        let channel = Arc::new(ConfirmChannel {
            channel,
            publish_lock: Mutex::default(),
            returns: Returns::default(),
            retired: aborted.child_token(),
        });
        *lock(&self.current) = Some(channel.clone());
        *opened_at = Some(Instant::now());
        Ok(channel)
    }

    /// Abandons a channel after a confirm timeout. Its unconfirmed messages count as undelivered.
    pub(super) fn retire(&self, channel: &Arc<ConfirmChannel>) {
        lock(&self.current).take_if(|current| Arc::ptr_eq(current, channel));
        channel.retired.cancel();
    }

    /// Retires the current channel, if any.
    pub(super) fn close(&self) {
        if let Some(channel) = lock(&self.current).take() {
            channel.retired.cancel();
        }
    }

    fn connected(&self) -> Option<Arc<ConfirmChannel>> {
        let current = lock(&self.current);
        let current = current.as_ref()?;
        let is_connected = current.channel.status().connected();
        is_connected.then(|| current.clone())
    }
}
