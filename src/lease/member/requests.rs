//! Executes membership requests with a timeout.

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::FuturesUnordered,
};

use super::log::MembershipLog;
use crate::{
    error::Error,
    lease::{
        group::{GroupStoreRef, codec::RequestError},
        protocol::{Request, Response, Timing},
    },
    operations::Operation,
    util::clock::{BootInstant, format_duration},
};

pub(super) struct RequestRunner {
    store: GroupStoreRef,
    group: String,
    timing: Timing,
    /// May include requests that the protocol has abandoned. They time out shortly after.
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedRequest>>,
    /// When the last successful reply arrived.
    last_reply: BootInstant,
    /// When a write last succeeded. Other replies do not show that writes are possible.
    last_write: BootInstant,
    /// Until this time, requests fail without being sent.
    muted_until: BootInstant,
    operation: Operation,
}

struct FinishedRequest {
    id: u64,
    request: Request,
    outcome: Result<Response, RequestError>,
}

impl RequestRunner {
    pub(super) fn new(
        store: GroupStoreRef,
        group: &str,
        timing: Timing,
        operation: Operation,
    ) -> Self {
        let now = BootInstant::now();
        Self {
            store,
            group: group.to_owned(),
            timing,
            in_flight: FuturesUnordered::new(),
            last_reply: now,
            last_write: now,
            muted_until: now,
            operation,
        }
    }

    pub(super) fn send(&mut self, id: u64, request: Request) {
        if BootInstant::now() < self.muted_until {
            let unsent = FinishedRequest {
                id,
                request,
                outcome: Err(RequestError::NotSent),
            };
            return self.in_flight.push(ready(unsent).boxed());
        }
        let timeout = self.timing.timeout;
        let (store, group) = (self.store.clone(), self.group.clone());
        let future = async move {
            let response = store.execute_request(&group, &request, timeout);
            let outcome = match tokio::time::timeout(timeout, response).await {
                Ok(outcome) => outcome,
                Err(_) => Err(RequestError::Failed(format!(
                    "timed out after {}",
                    format_duration(timeout)
                ))),
            };
            FinishedRequest {
                id,
                request,
                outcome,
            }
        };
        self.in_flight.push(future.boxed());
    }

    /// Waits for the next response, or returns `None` if no request is in flight. Cancel safe.
    ///
    /// A member whose writes are applied but never reach a majority looks alive yet owns nothing,
    /// which strands its lanes. After one lease of that, it stops sending so that it is evicted.
    pub(super) async fn next(&mut self, log: &mut MembershipLog) -> Option<(u64, Response)> {
        let finished = self.in_flight.next().await?;
        log.on_response(&finished.request, &finished.outcome);
        let now = BootInstant::now();
        match &finished.outcome {
            Ok(Response::Written(_)) => {
                (self.last_reply, self.last_write) = (now, now);
                self.operation.set_error(None);
            }
            Ok(_) => self.last_reply = now,
            Err(RequestError::NotSent) => {}
            Err(error) if now.duration_since(self.last_write) > self.timing.lease => {
                let name = self.store.groups_name();
                let failure = Error::store("maintaining the lease", name, error.to_string());
                self.operation.set_error(Some(&failure));
                if matches!(error, RequestError::Unacknowledged(_))
                    && now.duration_since(self.last_reply) > self.timing.lease
                {
                    self.muted_until = now + self.timing.lease + self.timing.heartbeat;
                    log.on_muted();
                }
            }
            Err(_) => {}
        }
        Some((finished.id, finished.outcome.unwrap_or(Response::Failed)))
    }
}
