//! Keeps a failing URL of a template from affecting the other URLs.
//!
//! A template may yield one URL per tenant, or one per entity. All of them are on one host, so they
//! share one partition, whose concurrency limit and circuit breaker protect that host. Only a URL
//! that has failed is *isolated* in a partition of its own, until it accepts a message again. If
//! dozens of URLs fail in a row, the host is the likely cause, which the shared partition handles.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    model::canonical::short_digest,
    routing::{message::Message, template::Template},
    sink::{BatchError, Outcome},
    util::lock::lock,
};
use tokio::time::Instant;

use super::templates::Templates;

/// The destination prefix of a URL that is not isolated. Its name follows, which makes it a flow.
const SHARED: &str = "shared-";

/// A URL may never get another message, so all are forgotten when there are this many.
const MAX_ISOLATED: usize = 512;

/// How many URLs are isolated while no message is delivered.
const MAX_IN_A_ROW: usize = 64;

/// If more URLs than this are refused for load within [`OVERLOAD_WINDOW`], the host is overloaded.
const MAX_OVERLOADED: usize = 5;
const OVERLOAD_WINDOW: Duration = Duration::from_secs(10);

/// How long a URL that asks for a pause waits for its next probe, unless it names a delay. Also the
/// longest delay for all URLs, in case the failing ones belong to one tenant.
const PAUSE: Duration = Duration::from_secs(60);

/// The delay of a message that moves to the partition of its URL.
const REQUEUE_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Destinations {
    templates: Arc<Templates>,
    isolated: Arc<Mutex<Isolated>>,
}

#[derive(Default)]
struct Isolated {
    /// Maps each URL's name to its latest failure.
    names: HashMap<String, Failure>,
    /// How many were added since the last delivery.
    in_a_row: usize,
    /// When some URLs were last refused for load, as with HTTP 429.
    overloaded: HashMap<String, Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    Timeout,
    Other,
}

impl Destinations {
    pub(super) fn new(templates: Arc<Templates>) -> Self {
        Self {
            templates,
            isolated: Arc::default(),
        }
    }

    /// Returns the template of [`Message::destination`], which fixes the partition for one attempt.
    pub(super) fn template(&self) -> Template {
        let this = self.clone();
        Template::from_fn(move |message| {
            Ok(match this.name(message) {
                Some(name) if lock(&this.isolated).names.contains_key(&name) => name,
                Some(name) => format!("{SHARED}{name}"),
                None => SHARED.into(),
            })
        })
    }

    /// Names the URL of `message` by a digest, because any part of it may be a secret.
    fn name(&self, message: &Message) -> Option<String> {
        let url = self.templates.url(message).ok()??;
        Some(format!("url-{}", short_digest(url.as_str())))
    }

    /// Awaits the `request` for `message`, and confines a failure to its URL.
    ///
    /// A failure isolates the URL, and a delivery ends its isolation. If the server asks for a
    /// pause or a delay, that applies to the URL's own partition. It applies to the shared
    /// partition, for at most [`PAUSE`], only if the whole host seems to be failing.
    pub(super) async fn confine(
        &self,
        message: &Message,
        request: impl Future<Output = Result<Vec<Outcome>, BatchError>>,
    ) -> Result<Vec<Outcome>, BatchError> {
        // The shared partition has an empty name. If the URL has timed out since this message was
        // queued, sending it there would hold up the other URLs. `throttled` makes the relay retry
        // it at no cost in attempts, this time in the URL's own partition. In commit order that
        // gains nothing, because the others must wait for it anyway.
        let is_shared = partition(message).is_empty();
        if is_shared && !message.is_ordered && self.has_timed_out(message) {
            let reason = "not sent: another request to the URL has timed out";
            return Ok(vec![Outcome::throttled(reason, Some(REQUEUE_DELAY))]);
        }

        // If this future is dropped on a timeout, the guard isolates the URL.
        let mut unanswered = Unanswered {
            destinations: self,
            message: Some(message),
        };
        let result = request.await;
        unanswered.message = None;

        // The request had one message, so there is one outcome. Every arm returns, except when the
        // server asks for a pause (as with HTTP 410) or a delay (as with `Retry-After`).
        let (reason, mut delay) = match result.as_deref() {
            Ok([Outcome::Delivered]) => {
                let mut isolated = lock(&self.isolated);
                isolated.in_a_row = 0;
                isolated.names.remove(message.destination());
                return result;
            }
            // An explicit rejection is specific to the message. A mere status may concern the URL,
            // as when one tenant has the wrong secret.
            Ok([Outcome::Reject(reason)]) if !reason.is_inferred => return result,
            // An outage affects the whole host.
            Err(BatchError::Unavailable(_)) => return result,
            // One URL's rate limit must lower only the concurrency of its own partition.
            Err(BatchError::Overloaded(reason)) if is_shared && !message.is_ordered => {
                let is_own = self.isolate(message, Failure::Other) && self.is_among_few(message);
                if !is_own {
                    return result;
                }
                return Ok(vec![Outcome::throttled(
                    reason.clone(),
                    Some(REQUEUE_DELAY),
                )]);
            }
            Ok(
                [
                    Outcome::Pause {
                        reason,
                        retry_after,
                        ..
                    },
                ],
            )
            | Err(BatchError::Throttled {
                reason,
                retry_after,
                ..
            }) => (reason.clone(), retry_after.unwrap_or(PAUSE)),
            _ => {
                self.isolate(message, Failure::Other);
                return result;
            }
        };

        if is_shared {
            // `isolate` returns `false` if so many URLs have failed in a row that the host is the
            // likely cause. The delay then applies to the shared partition.
            if self.isolate(message, Failure::Other) {
                // This attempt still belongs to the shared partition, where a delay would stop all
                // URLs. The next attempt is isolated, and its response repeats the delay.
                return Ok(vec![Outcome::throttled(reason, None)]);
            }
            delay = delay.min(PAUSE);
        }
        Err(BatchError::throttled(reason, Some(delay)))
    }

    /// Records that the URL of `message` was refused for load. Returns `false` if many others were.
    fn is_among_few(&self, message: &Message) -> bool {
        let name = message.destination();
        let overloaded = &mut lock(&self.isolated).overloaded;
        overloaded.retain(|other, at| other != name && at.elapsed() < OVERLOAD_WINDOW);

        let is_among_few = overloaded.len() < MAX_OVERLOADED;
        if is_among_few {
            overloaded.insert(name.to_owned(), Instant::now());
        }
        is_among_few
    }

    fn has_timed_out(&self, message: &Message) -> bool {
        if lock(&self.isolated).names.is_empty() {
            return false;
        }
        self.name(message)
            .is_some_and(|name| lock(&self.isolated).names.get(&name) == Some(&Failure::Timeout))
    }

    /// Returns `false` if the URL stays in the shared partition, because the host seems to fail.
    fn isolate(&self, message: &Message, failure: Failure) -> bool {
        let Some(name) = self.name(message) else {
            return false;
        };

        let mut isolated = lock(&self.isolated);
        if !isolated.names.contains_key(&name) {
            if isolated.in_a_row >= MAX_IN_A_ROW {
                return false;
            }
            if isolated.names.len() >= MAX_ISOLATED {
                isolated.names.clear();
            }
            isolated.in_a_row += 1;
        }
        isolated.names.insert(name, failure);
        true
    }
}

/// Isolates the URL of a message when dropped, as a request is on timeout.
struct Unanswered<'a> {
    destinations: &'a Destinations,
    /// `None` once the request has ended.
    message: Option<&'a Message>,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some(message) = self.message {
            self.destinations.isolate(message, Failure::Timeout);
        }
    }
}

/// Returns the partition of a message, which is the whole sink unless its URL is isolated.
pub(super) fn partition(message: &Message) -> &str {
    match message.destination() {
        name if name.starts_with(SHARED) => "",
        name => name,
    }
}

#[cfg(test)]
mod tests {
    use bson::doc;
    use futures::{FutureExt, future};
    use toa_outbox_core::{
        model::{event::Change, failure::Reason},
        sink::fixtures::event_message,
    };

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn destinations() -> Destinations {
        let templates = Templates::new("https://a/{key}", &[], false).unwrap();
        Destinations::new(Arc::new(templates))
    }

    fn message(destinations: &Destinations, key: usize) -> Message {
        let mut message = event_message(Change::created(doc! { "_id": key.to_string() }));
        message.address.destination = destinations.template().render(&message).unwrap();
        message
    }

    #[test]
    fn delay_applies_to_the_host_once_many_urls_ask_for_it() {
        let destinations = destinations();
        // Returns whether the message was isolated, and its result.
        let send = |key: usize, result| {
            let message = message(&destinations, key);
            let request = destinations.confine(&message, future::ready(result));
            (
                !partition(&message).is_empty(),
                request.now_or_never().unwrap(),
            )
        };
        let busy = |delay| Err(BatchError::throttled("busy", Some(delay)));
        let moved = (false, Ok(vec![Outcome::throttled("busy", None)]));

        for key in 0..MAX_IN_A_ROW {
            assert_eq!(send(key, busy(HOUR)), moved);
            assert_eq!(send(key, busy(HOUR)), (true, busy(HOUR)));
        }
        for _ in 0..2 {
            assert_eq!(send(99, busy(HOUR)), (false, busy(PAUSE)));
        }
        assert!(send(0, Ok(vec![Outcome::Delivered])).0);
        assert_eq!(send(0, busy(HOUR)), moved);
    }

    #[test]
    fn overload_concerns_the_host_only_if_several_urls_report_it() {
        let destinations = destinations();
        let reaches_host = |key| {
            let response = future::ready(Err(BatchError::Overloaded("429".into())));
            let message = message(&destinations, key);
            let result = destinations.confine(&message, response).now_or_never();
            result.unwrap().is_err()
        };

        assert!(!(0..MAX_OVERLOADED).any(reaches_host));
        assert!(reaches_host(MAX_OVERLOADED));
    }

    #[test]
    fn only_an_inferred_rejection_isolates_its_url() {
        for is_inferred in [false, true] {
            let destinations = destinations();
            let mut reason = Reason::from("400");
            reason.is_inferred = is_inferred;
            let response = future::ready(Ok(vec![Outcome::Reject(reason)]));
            destinations
                .confine(&message(&destinations, 0), response)
                .now_or_never();

            let is_isolated = !partition(&message(&destinations, 0)).is_empty();
            assert_eq!(is_isolated, is_inferred);
        }
    }

    #[test]
    fn url_that_times_out_is_isolated() {
        let destinations = destinations();
        let hanging = message(&destinations, 0);
        destinations
            .confine(&hanging, future::pending())
            .now_or_never();

        assert_ne!(partition(&message(&destinations, 0)), "");
        assert_eq!(partition(&message(&destinations, 1)), "");

        let queued = destinations.confine(&hanging, future::pending());
        let outcomes = queued.now_or_never().unwrap().unwrap();
        assert!(matches!(outcomes[..], [Outcome::Throttled { .. }]));
    }
}
