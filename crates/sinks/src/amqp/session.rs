//! One connection and its pool of confirm channels.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use lapin::{
    Channel, Connection, options::ConfirmSelectOptions, protocol::constants::REPLY_SUCCESS,
};
use toa_outbox_core::util::lock::lock;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;

use super::connection::{Node, Socket};
use crate::common::connect::ConnectFailure;

/// How long a graceful close waits for the batches in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping it aborts the connection.
pub(super) struct Session {
    pub(super) node: Node,
    /// The URI without credentials.
    pub(super) address: String,
    pub(super) connection: Connection,
    socket: Arc<Socket>,
    /// Channels without unconfirmed messages. The most recently used one is last.
    idle: Mutex<Vec<Channel>>,
    /// One permit for each channel that the connection may open.
    permits: Semaphore,
    channel_max: u16,
    /// The error that ended the connection.
    error: OnceLock<lapin::Error>,
    pub(super) aborted: CancellationToken,
    /// Cancelled when the connection can open no more channels and has to be replaced.
    pub(super) retired: CancellationToken,
}

impl Session {
    pub(super) async fn open(node: &Node) -> Result<Self, ConnectFailure> {
        let (connection, socket) = node.connect().await?;
        let channel_max = connection.configuration().channel_max();
        Ok(Self {
            node: node.clone(),
            address: node.address(),
            connection,
            socket,
            idle: Mutex::default(),
            permits: Semaphore::new(channel_max.into()),
            channel_max,
            error: OnceLock::new(),
            aborted: CancellationToken::new(),
            retired: CancellationToken::new(),
        })
    }

    pub(super) fn frame_max(&self) -> usize {
        self.connection.configuration().frame_max() as usize
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.status().connected() && !self.aborted.is_cancelled()
    }

    /// Waits for the right to use one channel. Returns `None` if the session is aborted first.
    pub(super) async fn reserve(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.aborted.run_until_cancelled(self.permits.acquire());
        permit.await?.ok()
    }

    /// Takes an idle channel or opens one. Dropping it closes it. Requires a reservation.
    pub(super) async fn take_channel(&self) -> lapin::Result<Channel> {
        let mut idle = std::iter::from_fn(|| lock(&self.idle).pop());
        if let Some(channel) = idle.find(|channel| channel.status().connected()) {
            return Ok(channel);
        }

        let channel = self.connection.create_channel().await?;
        channel
            .confirm_select(ConfirmSelectOptions::default())
            .await?;
        Ok(channel)
    }

    /// Returns a channel to the pool. All of its messages must be confirmed.
    pub(super) fn put_channel(&self, channel: Channel) {
        lock(&self.idle).push(channel);
    }

    /// Resets the connection. Buffered messages are not sent.
    pub(super) fn abort(&self) {
        self.aborted.cancel();
        self.socket.abort();
    }

    /// Aborts the session because `error` has ended its connection.
    pub(super) fn fail(&self, error: lapin::Error) {
        self.error.get_or_init(|| error);
        self.abort();
    }

    pub(super) fn error(&self) -> Option<&lapin::Error> {
        self.error.get()
    }

    pub(super) fn abort_reason(&self) -> String {
        self.error().map_or("aborted".into(), ToString::to_string)
    }

    /// Waits briefly for the batches in flight, then closes the connection.
    pub(super) async fn close(&self) {
        let all_channels = self.permits.acquire_many(self.channel_max.into());
        let _permits = tokio::time::timeout(DRAIN_TIMEOUT, all_channels).await;

        let close = self.connection.close(REPLY_SUCCESS, "bye".into());
        // On timeout or error, the abort still ends the connection.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
        self.abort();
    }
}
