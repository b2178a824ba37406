//! A confirming channel that is opened anew when it ends.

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

use super::envelope::Envelope;
use crate::model::lock::lock;

/// The least time between two openings: a channel the broker keeps closing is not a loop.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ChannelSlot {
    current: Mutex<Option<Arc<ConfirmChannel>>>,
    /// When it was last opened; held while it is opened.
    opened_at: tokio::sync::Mutex<Option<Instant>>,
}

/// A channel in confirm mode.
pub(super) struct ConfirmChannel {
    pub(super) channel: Channel,
    /// Held while a publication is polled; see [`ConfirmChannel::publish`].
    publish_lock: Mutex<()>,
    /// Cancelled when nothing on it will be answered any more.
    pub(super) retired: CancellationToken,
}

impl ConfirmChannel {
    /// Publishes and waits for the confirm.
    ///
    /// The client numbers a publication and queues its frames in two steps. Two threads that publish at
    /// once can therefore number in one order and queue in the other, and each gets the answer to the
    /// other's message: a nack taken for an ack, and a row lost. Both steps are in the first poll, so
    /// publications are polled one at a time.
    pub(super) async fn publish(&self, envelope: &Envelope) -> Result<Confirmation, lapin::Error> {
        // Always, so that the broker says when nobody gets it; what that means is for others to say.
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
    /// The open channel, opening it where there is none. Cancel safe.
    pub(super) async fn open(
        &self,
        connection: &Connection,
        aborted: &CancellationToken,
    ) -> Result<Arc<ConfirmChannel>, lapin::Error> {
        if let Some(confirm_channel) = self.connected() {
            return Ok(confirm_channel);
        }
        let mut opened_at = self.opened_at.lock().await;
        if let Some(confirm_channel) = self.connected() {
            return Ok(confirm_channel);
        }
        if let Some(last) = *opened_at {
            tokio::time::sleep_until(last + REOPEN_INTERVAL).await;
        }
        let channel = connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        let confirm_channel = Arc::new(ConfirmChannel {
            channel,
            publish_lock: Mutex::default(),
            retired: aborted.child_token(),
        });
        *lock(&self.current) = Some(confirm_channel.clone());
        *opened_at = Some(Instant::now());
        Ok(confirm_channel)
    }

    /// Gives up an opening on which an answer stays away: everything on it counts as not sent.
    pub(super) fn retire(&self, confirm_channel: &Arc<ConfirmChannel>) {
        lock(&self.current).take_if(|current| Arc::ptr_eq(current, confirm_channel));
        confirm_channel.retired.cancel();
    }

    /// The same of whatever is open.
    pub(super) fn close(&self) {
        if let Some(confirm_channel) = lock(&self.current).take() {
            confirm_channel.retired.cancel();
        }
    }

    fn connected(&self) -> Option<Arc<ConfirmChannel>> {
        let current = lock(&self.current);
        let confirm_channel = current.as_ref()?;
        confirm_channel
            .channel
            .status()
            .connected()
            .then(|| confirm_channel.clone())
    }
}
