//! Requests on their way, and what becomes of them.

use bson::Document;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::FuturesUnordered,
};
use mongodb::Collection;

use super::log::Says;
use crate::store::members::codec::{self, NoReply};
use crate::{
    membership::{Outcome, Request, Timing},
    model::clock::Moment,
};

pub(super) struct Asking {
    slots: Collection<Document>,
    group: String,
    timing: Timing,
    /// Those that the protocol waits for no longer end soon after.
    flights: FuturesUnordered<BoxFuture<'static, Answer>>,
    /// When the last reply came that counts.
    pub(super) answered: Moment,
    /// Before this, nothing is sent.
    silent: Moment,
}

/// What came of a request.
struct Answer {
    number: u64,
    request: Request,
    outcome: Result<Outcome, NoReply>,
}

impl Asking {
    pub(super) fn new(slots: Collection<Document>, group: &str, timing: Timing) -> Self {
        let now = Moment::now();
        Self {
            slots,
            group: group.to_owned(),
            timing,
            flights: FuturesUnordered::new(),
            answered: now,
            silent: now,
        }
    }

    pub(super) fn send(&mut self, number: u64, request: Request) {
        if Moment::now() < self.silent {
            let lost = Answer {
                number,
                request,
                outcome: Err(NoReply::Unsent),
            };
            return self.flights.push(ready(lost).boxed());
        }
        let timeout = self.timing.timeout;
        let command = codec::command(self.slots.name(), &self.group, &request, timeout);
        let slots = self.slots.clone();
        let asked = async move {
            let database = slots.client().database(&slots.namespace().db);
            let answer = tokio::time::timeout(timeout, database.run_command(command)).await;
            let outcome = match answer {
                Ok(Ok(reply)) => codec::outcome(&request, &reply),
                Ok(Err(error)) => Err(NoReply::Failed(error.kind.to_string())),
                Err(_) => Err(NoReply::Failed(format!("no answer within {timeout:?}"))),
            };
            Answer {
                number,
                request,
                outcome,
            }
        };
        self.flights.push(asked.boxed());
    }

    /// What came of a request; none while none is on its way. Cancel safe.
    ///
    /// Whoever writes and gets no acknowledgement for it is alive in the eyes of the others and owns nothing: nobody
    /// would have its lanes. After a lease of that it falls silent, for long enough to be evicted.
    pub(super) async fn next(&mut self, says: &mut Says) -> Option<(u64, Outcome)> {
        let answer = self.flights.next().await?;
        says.asked(&answer.request, &answer.outcome);
        let now = Moment::now();
        match &answer.outcome {
            Ok(_) => self.answered = now,
            Err(NoReply::Unacknowledged(_)) if now.since(self.answered) > self.timing.lease => {
                self.silent = now + self.timing.lease + self.timing.beat;
                says.falls_silent();
            }
            Err(_) => {}
        }
        Some((answer.number, answer.outcome.unwrap_or(Outcome::Failed)))
    }
}
