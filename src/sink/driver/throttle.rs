//! When a sink is given what is not new, and how much of it: as its [`Safety`] says.
//!
//! ```text
//!   trusted ── not there, or failed twice ──► lost
//!      ▲                                       │
//!      └── a canary is accepted, or an operator resumes the sink
//! ```
//!
//! **What was committed while the destination took messages is fresh**, whichever way it comes, and is not limited: a sink that is given more
//! than it can take for a while catches up at its own speed. Each time it opens again, that begins anew, with the last minute before.
//!
//! It has no clock: it is told the time.

use tokio::time::Instant;

use crate::{
    model::rate_limit::{Safety, WINDOW, Window},
    routing::message::Message,
    sink::Fault,
};

/// Why a sink is paused after its canary.
const CONFIRMED: &str = "it accepted the first message after an outage, and the rest of the backlog waits for an operator";

/// Why it is paused before it has one.
pub(super) const AT_ONCE: &str = "there was an outage, and the backlog waits for an operator";

/// Messages that were committed so long before the sink opened are fresh, too; in milliseconds. It is the window of the limits, so no more is sent
/// without them than was written in that time.
const BEFORE: i64 = WINDOW.as_millis() as i64;

/// What is known of the destination, and what was sent to it lately.
pub(super) struct Pacing {
    /// Whether there is a safety. If not, all messages are fresh.
    is_limited: bool,
    window: Window,
    trust: Trust,
    /// Messages that were committed since then are fresh; in milliseconds since the epoch.
    since: i64,
    /// When there is room for more of a backlog.
    until: Option<Instant>,
}

/// What is thought of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    /// It takes what it is given.
    Good,
    /// A delivery has failed since it took something. One message may be to blame itself; if the next one fails too, it is an outage.
    Doubted,
    /// There was an outage.
    Lost,
}

impl Pacing {
    /// For a destination that opens `now`, in milliseconds since the epoch. Without a safety nothing is limited.
    pub(super) fn new(safety: Option<Safety>, now: i64) -> Self {
        Self {
            is_limited: safety.is_some(),
            window: Window::new(safety.unwrap_or_default()),
            trust: Trust::Good,
            since: now - BEFORE,
            until: None,
        }
    }

    /// A message is fresh if it comes from its writer, or was committed while the destination took messages and has not failed.
    pub(super) fn is_fresh(&self, message: &Message) -> bool {
        let is_trusted = matches!(self.trust, Trust::Good | Trust::Doubted);
        let is_first = message.attempt == 1 && !message.is_replay;
        !self.is_limited
            || message.is_live
            || is_trusted && is_first && message.row.made() >= self.since
    }

    fn are_fresh(&self, messages: &[Message]) -> bool {
        messages.iter().all(|message| self.is_fresh(message))
    }

    /// How many of these may go together, at least one: what is new goes with nothing else, and a canary alone.
    pub(super) fn together(&self, messages: &[Message]) -> usize {
        let mut alike = messages.chunk_by(|one, next| self.is_fresh(one) == self.is_fresh(next));
        let alike = alike.next().unwrap_or_default();
        if self.are_fresh(alike) {
            return alike.len();
        }
        if self.trust == Trust::Lost {
            return 1;
        }
        let mut bytes = 0;
        let fits = |message: &&Message| {
            bytes += size(message);
            bytes <= self.window.safety.batch_bytes()
        };
        alike.iter().take_while(fits).count().max(1)
    }

    /// Whether these may leave, and if so, they have been counted. Where an operator decides that, the sink is to be [paused](Fault::Paused).
    pub(super) fn leave(&mut self, now: Instant, messages: &[Message]) -> Result<(), Fault> {
        if self.are_fresh(messages) {
            return Ok(());
        }
        if let Some(until) = self.until.filter(|&until| now < until) {
            return Err(Fault::Later(until));
        }
        let is_lost = self.trust == Trust::Lost;
        if is_lost && self.window.safety.canary() == 0 {
            return Err(Fault::Paused);
        }
        let bytes: u64 = messages.iter().map(size).sum();
        let most = self.window.safety.batch_bytes();
        // They were put together before it was known that they are limited.
        if messages.len() > 1 && (is_lost || bytes > most) {
            return Err(Fault::Later(now));
        }
        if bytes > most {
            return Err(Fault::Rejected(format!(
                "not sent: {bytes} bytes, over the {most} that its safety lets go at once of a backlog; raise batch_bytes, or make the \
                 payload of the label smaller"
            )));
        }
        self.window.reserve(now, bytes).map_err(|then| {
            self.until = Some(then);
            Fault::Later(then)
        })
    }

    /// The destination was not there: nothing of these was sent.
    pub(super) fn is_away(&mut self, messages: &[Message]) {
        if !self.are_fresh(messages) {
            self.window.return_last();
        }
        self.is_down();
    }

    /// The message failed alone, or with all that went with it. That it does again is no news.
    pub(super) fn failed(&mut self, message: &Message) {
        if message.attempt > 1 {
            return;
        }
        match self.trust {
            Trust::Good => self.trust = Trust::Doubted,
            _ => self.is_down(),
        }
    }

    /// It was found out otherwise that the destination is down.
    pub(super) fn is_down(&mut self) {
        self.trust = Trust::Lost;
    }

    /// The message was accepted `now`, in milliseconds since the epoch. If that is for an operator to see before any other follows, why the
    /// sink is to be paused.
    pub(super) fn taken(&mut self, message: &Message, now: i64) -> Option<&'static str> {
        match self.trust {
            Trust::Good | Trust::Doubted => self.trust = Trust::Good,
            Trust::Lost if message.is_live => {}
            Trust::Lost if self.window.safety.is_confirmed() => return Some(CONFIRMED),
            Trust::Lost => {
                self.trust = Trust::Good;
                self.since = now;
            }
        }
        None
    }

    /// The sink takes messages again `now`, in milliseconds since the epoch, or another replica delivered until now. Nobody knows what happened
    /// before, so there may be a backlog.
    pub(super) fn begins_anew(&mut self, now: i64) {
        self.since = self.since.max(now - BEFORE);
    }

    /// An operator resumes the sink `now`, in milliseconds since the epoch.
    pub(super) fn is_resumed(&mut self, now: i64) {
        self.trust = Trust::Good;
        self.begins_anew(now);
    }

    /// Until when there is no room for a backlog; none: there is.
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Whether there is room again is tried, if it is time.
    pub(super) fn wake(&mut self, now: Instant) {
        self.until = self.until.filter(|&until| now < until);
    }
}

fn size(message: &Message) -> u64 {
    message.body.len() as u64
}

#[cfg(test)]
mod tests;
