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
use crate::model::lock::locked;

/// The least time between two openings: a channel the broker keeps closing is not a loop.
const PACE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ChannelSlot {
    current: Mutex<Option<Arc<ConfirmChannel>>>,
    /// When it was last opened; held while it is opened.
    opened: tokio::sync::Mutex<Option<Instant>>,
}

/// A channel in confirm mode.
pub(super) struct ConfirmChannel {
    pub(super) channel: Channel,
    /// Held while a publication is polled; see [`ConfirmChannel::publish`].
    order: Mutex<()>,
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
            let _one = locked(&self.order);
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
        dead: &CancellationToken,
    ) -> Result<Arc<ConfirmChannel>, lapin::Error> {
        if let Some(open) = self.usable() {
            return Ok(open);
        }
        let mut opened = self.opened.lock().await;
        if let Some(open) = self.usable() {
            return Ok(open);
        }
        if let Some(last) = *opened {
            tokio::time::sleep_until(last + PACE).await;
        }
        let channel = connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        let open = Arc::new(ConfirmChannel {
            channel,
            order: Mutex::default(),
            retired: dead.child_token(),
        });
        *locked(&self.current) = Some(open.clone());
        *opened = Some(Instant::now());
        Ok(open)
    }

    /// Gives up an opening on which an answer stays away: everything on it counts as not sent.
    pub(super) fn retire(&self, open: &Arc<ConfirmChannel>) {
        locked(&self.current).take_if(|now| Arc::ptr_eq(now, open));
        open.retired.cancel();
    }

    /// The same of whatever is open.
    pub(super) fn close(&self) {
        if let Some(open) = locked(&self.current).take() {
            open.retired.cancel();
        }
    }

    fn usable(&self) -> Option<Arc<ConfirmChannel>> {
        let current = locked(&self.current);
        let open = current.as_ref()?;
        open.channel.status().connected().then(|| open.clone())
    }
}
