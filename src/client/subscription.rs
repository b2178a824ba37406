//! Best-effort, in-process subscriptions to committed messages.
//!
//! The server scans the whole oplog for each change stream, so all subscribers of an outbox share
//! one. It is open only while there are subscribers.
//!
//! The *broadcaster* is the task that reads this stream and fills the buffer of each subscriber.

use std::{
    collections::{HashSet, VecDeque},
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use toa_outbox_core::{
    error::{Error, Result},
    model::sink::IssueScope,
    operations::Operation,
    routing::{
        component::Component,
        format::Renderer,
        label::pattern,
        message::Message,
        routes::{Rendering, Routes},
    },
    store::{
        StoreRef,
        feed::{Insert, InsertFeed, Position},
    },
    util::lock::lock,
};
use toa_outbox_relay::relay::{AttachedOutbox, Relay};
use tokio::sync::watch;

/// Events buffered per subscriber.
const CAPACITY: usize = 1024;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// A stream of committed messages, created by [`Outbox::subscribe`](crate::Outbox::subscribe).
pub struct Subscription {
    buffer: Arc<Mutex<Buffer>>,
    pushed: watch::Receiver<()>,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

/// An event received from a [`Subscription`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum SubscriptionEvent {
    /// A message of a committed row.
    Message(Arc<Message>),
    /// The subscriber fell behind by more than 1024 events or
    /// [`max_in_flight_bytes`](crate::Settings::max_in_flight_bytes), and this many of the oldest
    /// were dropped.
    Lagged(u64),
    /// The change stream was reopened after an error. An unknown number of messages was skipped.
    Gap,
}

impl Subscription {
    /// Returns the next event in commit order, or `None` once the outbox has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<SubscriptionEvent> {
        loop {
            if let Some(event) = lock(&self.buffer).pop() {
                return Some(event);
            }
            self.pushed.changed().await.ok()?;
        }
    }
}

impl SubscriptionEvent {
    fn size(&self) -> u64 {
        match self {
            Self::Message(message) => message.size() as u64,
            Self::Lagged(_) | Self::Gap => 0,
        }
    }
}

/// A queue that drops its oldest events when it is full.
#[derive(Default)]
struct Buffer {
    events: VecDeque<SubscriptionEvent>,
    bytes: u64,
    max_bytes: u64,
    dropped: u64,
}

impl Buffer {
    fn push(&mut self, event: SubscriptionEvent) {
        while (self.events.len() >= CAPACITY || self.bytes > self.max_bytes)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.size();
            self.dropped += 1;
        }
        self.bytes += event.size();
        self.events.push_back(event);
    }

    fn pop(&mut self) -> Option<SubscriptionEvent> {
        if self.dropped > 0 {
            return Some(SubscriptionEvent::Lagged(std::mem::take(&mut self.dropped)));
        }
        let event = self.events.pop_front()?;
        self.bytes -= event.size();
        Some(event)
    }
}

/// Each subscriber has its own buffer, so that messages it did not ask for cannot make it lag.
struct Subscriber {
    pattern: String,
    /// Rows committed up to this position are skipped.
    since: Position,
    buffer: Arc<Mutex<Buffer>>,
    sender: watch::Sender<()>,
}

impl Subscriber {
    fn matches(&self, name: &str, position: Position) -> bool {
        position > self.since && pattern::matches(&self.pattern, name)
    }

    fn send(&self, event: SubscriptionEvent) {
        lock(&self.buffer).push(event);
        self.sender.send_replace(());
    }
}

/// Fails if a subscription to `pattern` could never receive a message.
pub(super) fn check_pattern(component: &Component, routes: &Routes, pattern: &str) -> Result<()> {
    let invalid = |expected: &str| Error::setting("pattern", "subscribe", pattern, expected);
    if let Some(problem) = component.pattern_error(pattern) {
        return Err(invalid(&problem));
    }
    if routes.list.is_empty() {
        return Err(invalid("no sink selects any event of this outbox"));
    }
    Ok(())
}

/// Returns the error of a subscription to an outbox that only writes.
pub(super) fn no_relay(pattern: &str) -> Error {
    Error::setting("pattern", "subscribe", pattern, "this outbox has no relay")
}

/// A weak handle to the running [`Broadcaster`], so that subscriptions end when its task does.
#[derive(Default)]
pub(super) struct SubscriptionHub(tokio::sync::Mutex<Weak<Broadcaster>>);

impl SubscriptionHub {
    /// Subscribes to rows committed from now on, opening the change stream if necessary.
    pub(super) async fn subscribe(
        &self,
        relay: &Relay,
        outbox: &AttachedOutbox,
        pattern: &str,
    ) -> Result<Subscription> {
        relay.check_alive()?;

        // The broadcaster appends to `buffer`, and wakes the subscription through this channel.
        let (sender, pushed) = watch::channel(());
        let buffer = Arc::new(Mutex::new(Buffer {
            max_bytes: relay.settings().max_in_flight_bytes,
            ..Buffer::default()
        }));
        let subscriber = Subscriber {
            pattern: pattern.to_owned(),
            // The shared stream may lag, so skip what was committed before this position.
            since: outbox.store().position().await?,
            buffer: buffer.clone(),
            sender,
        };

        // Join the running broadcaster. One without subscribers is about to stop, so replace it.
        let mut current = self.0.lock().await;
        if let Some(broadcaster) = current.upgrade() {
            let mut subscribers = lock(&broadcaster.subscribers);
            if !subscribers.is_empty() {
                subscribers.push(subscriber);
                return Ok(Subscription { buffer, pushed });
            }
        }

        let stream = outbox.store().watch().await?;
        let name = format!("reading {} for subscribers", outbox.store().name());
        let broadcaster = Arc::new(Broadcaster {
            store: outbox.store().clone(),
            routes: outbox.routes().clone(),
            subscribers: Mutex::new(vec![subscriber]),
            operation: relay.operations().add_for_all(name, IssueScope::Auxiliary),
        });
        // Keep only a weak reference, so that the broadcaster is freed when its task ends.
        *current = Arc::downgrade(&broadcaster);
        relay.spawn_cancellable(broadcaster.run(stream));
        Ok(Subscription { buffer, pushed })
    }
}

/// Forwards the change stream to the subscribers.
struct Broadcaster {
    store: StoreRef,
    routes: Arc<Routes>,
    /// Once this is empty the task exits, and new subscribers must start another.
    subscribers: Mutex<Vec<Subscriber>>,
    operation: Operation,
}

impl Broadcaster {
    async fn run(self: Arc<Self>, mut stream: Box<dyn InsertFeed>) {
        while self.has_subscribers() {
            match stream.next().await {
                Ok(Some(inserted)) => self.broadcast(&inserted),
                Ok(None) => {}
                Err(error) => match self.reopen(error).await {
                    Some(reopened) => stream = reopened,
                    None => return,
                },
            }
        }
    }

    /// Removes dropped subscriptions and returns `true` if any remain.
    fn has_subscribers(&self) -> bool {
        let mut subscribers = lock(&self.subscribers);
        subscribers.retain(|subscriber| subscriber.sender.receiver_count() > 0);
        !subscribers.is_empty()
    }

    /// Sends the messages of an inserted row to the subscribers whose pattern matches.
    ///
    /// Skips rows and events that fail to decode or render. The relay reports those.
    fn broadcast(&self, inserted: &Insert) {
        // `remaining` holds the routes on which the row is outstanding.
        let Ok((row, remaining)) = &inserted.row else {
            return;
        };
        // Skip scheduled rows. The stream shows only their insert, and neither when they become due
        // nor whether they were cancelled.
        if row.not_before.is_some() {
            return;
        }

        let subscribers = lock(&self.subscribers);
        // An event that is routed to several sinks is broadcast once.
        let mut seen = HashSet::new();
        let routes = self.routes.list.iter();
        for route in routes.filter(|route| remaining.contains(&route.id)) {
            // `None` means that the route does not select this event.
            let Some(name) = route.event_name(&row.event) else {
                continue;
            };

            let full_name = format!("{}.{name}", self.routes.component());
            let mut matching = subscribers
                .iter()
                .filter(|subscriber| subscriber.matches(&full_name, inserted.position))
                .peekable();
            // Render only if someone listens, and with the default format rather than a sink's.
            if matching.peek().is_some()
                && seen.insert(name)
                && let Ok(Rendering::Message(message)) = route.preview(row, &Renderer::default())
            {
                let event = SubscriptionEvent::Message(Arc::new(message));
                matching.for_each(|subscriber| subscriber.send(event.clone()));
            }
        }
    }

    /// Reopens the change stream and reports the gap. Returns `None` if no subscribers remain.
    async fn reopen(&self, mut error: Error) -> Option<Box<dyn InsertFeed>> {
        while self.has_subscribers() {
            self.operation.fail(&error, "; subscribers miss events");
            tokio::time::sleep(RECONNECT_DELAY).await;
            match self.store.watch().await {
                Ok(stream) => {
                    self.operation.set_error(None);
                    for subscriber in lock(&self.subscribers).iter() {
                        subscriber.send(SubscriptionEvent::Gap);
                    }
                    return Some(stream);
                }
                Err(next) => error = next,
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::sink::fixtures::message;

    #[test]
    fn buffer_drops_oldest_events_beyond_either_limit() {
        let event = SubscriptionEvent::Message(Arc::new(message("a", "{}")));
        for (max_bytes, kept) in [(u64::MAX, CAPACITY), (event.size() * 3, 4), (1, 1)] {
            let mut buffer = Buffer {
                max_bytes,
                ..Buffer::default()
            };
            (0..2000).for_each(|_| buffer.push(event.clone()));
            let dropped = 2000 - kept as u64;
            assert!(matches!(buffer.pop(), Some(SubscriptionEvent::Lagged(n)) if n == dropped));
            assert_eq!(std::iter::from_fn(|| buffer.pop()).count(), kept);
        }
    }
}
