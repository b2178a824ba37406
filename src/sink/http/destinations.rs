//! Keeps a failing URL of a template from affecting the other URLs.
//!
//! A template may yield one URL per tenant, or one per entity. All of them are on one host, so they
//! share one partition, whose concurrency limit and circuit breaker protect that host. Only a URL
//! that has failed is *isolated* in a partition of its own, until it accepts a message again.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use super::templates::Templates;
use crate::{
    model::lock::lock,
    routing::{message::Message, routes::short_digest, template::Template},
    sink::{BatchError, Outcome},
};

/// The destination of the messages whose URL is not isolated.
const SHARED: &str = "shared";

/// A URL may never get another message, so all are forgotten when there are this many.
const MAX_ISOLATED: usize = 512;

/// How long a URL that asks for a pause waits for its next probe, unless it names a delay.
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Destinations {
    templates: Arc<Templates>,
    isolated: Arc<Mutex<HashSet<String>>>,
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
            let has_any = !lock(&this.isolated).is_empty();
            let name = has_any.then(|| this.name(message)).flatten();
            let name = name.filter(|name| lock(&this.isolated).contains(name));
            Ok(name.unwrap_or_else(|| SHARED.into()))
        })
    }

    /// Names the URL of `message` by a digest, because any part of it may be a secret.
    fn name(&self, message: &Message) -> Option<String> {
        let url = self.templates.url(message).ok()??;
        Some(format!("url-{}", short_digest(url.as_str())))
    }

    /// Notes whether the URL of `message` has failed, and confines `result` to that URL.
    pub(super) fn confine(
        &self,
        message: &Message,
        mut result: Result<Vec<Outcome>, BatchError>,
    ) -> Result<Vec<Outcome>, BatchError> {
        let is_isolated = !partition(message).is_empty();
        if let Ok([outcome]) = result.as_deref_mut() {
            match outcome {
                Outcome::Delivered if is_isolated => {
                    lock(&self.isolated).remove(message.destination());
                    return result;
                }
                Outcome::Delivered | Outcome::Reject(_) => return result,
                Outcome::Pause {
                    reason,
                    retry_after,
                    ..
                } => {
                    let delay = retry_after.or(Some(PAUSE)).filter(|_| is_isolated);
                    *outcome = Outcome::throttled(std::mem::take(reason), delay);
                }
                // A delay would open the breaker of all URLs. The next response repeats it.
                Outcome::Throttled { retry_after, .. } if !is_isolated => *retry_after = None,
                _ => {}
            }
        }
        if let Some(name) = self.name(message) {
            let mut isolated = lock(&self.isolated);
            if isolated.len() >= MAX_ISOLATED {
                isolated.clear();
            }
            isolated.insert(name);
        }
        result
    }
}

/// Returns the partition of a message, which is the whole sink unless its URL is isolated.
pub(super) fn partition(message: &Message) -> &str {
    match message.destination() {
        SHARED => "",
        name => name,
    }
}
