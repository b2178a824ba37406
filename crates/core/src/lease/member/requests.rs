//! Executes membership requests with a timeout.
//!
//! One request at a time is *extended*: it may outlive the protocol's timeout. The protocol
//! ignores its late reply, but it tells a slow database from one that is down.
//!
//! A member is *muted* if it deliberately sends nothing, so that its peers evict it.

use std::time::Duration;

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::FuturesUnordered,
};

use super::{log::MembershipLog, pace::Pace};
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
    pace: Pace,
    extended: Option<ExtendedRequest>,
    /// May include requests that the protocol has abandoned.
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedRequest>>,
    /// When the last successful reply arrived.
    last_reply: BootInstant,
    /// When a write last succeeded. Other replies do not show that writes are possible.
    last_write: BootInstant,
    /// Until this time, requests fail without being sent.
    muted_until: BootInstant,
    operation: Operation,
}

struct ExtendedRequest {
    id: u64,
    /// Whether no other request is sent meanwhile. On a slow database, that would only compete for
    /// the row. After a join, it could find no member, whose id is then abandoned.
    is_exclusive: bool,
}

struct FinishedRequest {
    id: u64,
    request: Request,
    latency: Duration,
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
            pace: Pace::new(timing),
            extended: None,
            in_flight: FuturesUnordered::new(),
            last_reply: now,
            last_write: now,
            muted_until: now,
            operation,
        }
    }

    /// Returns the timing that suits the latency of the database.
    pub(super) fn timing(&self) -> Timing {
        self.pace.timing()
    }

    /// Starts a request, whose response [`next`](Self::next) returns. It fails without being sent
    /// while the member is muted or awaits an exclusive request.
    pub(super) fn send(&mut self, id: u64, request: Request) {
        let sent_at = BootInstant::now();
        let awaits_exclusive = self
            .extended
            .as_ref()
            .is_some_and(|request| request.is_exclusive);
        if sent_at < self.muted_until || awaits_exclusive {
            let unsent = FinishedRequest {
                id,
                request,
                latency: Duration::ZERO,
                outcome: Err(RequestError::NotSent),
            };
            return self.in_flight.push(ready(unsent).boxed());
        }

        // Unless another request is extended, this one gets the longer timeout.
        let mut timeout = self.timing().timeout;
        if self.extended.is_none() {
            // An exclusive request blocks all others until it ends. On a slow database, they
            // would only compete for the same row. After a join, they could overtake it and find no
            // member, which would make the protocol abandon its new id.
            let is_join = matches!(request, Request::Join { .. } | Request::Create(_));
            let is_exclusive = is_join || self.pace.is_slow();
            self.extended = Some(ExtendedRequest { id, is_exclusive });
            timeout = timeout.max(self.pace.max_latency());
        }

        let store = self.store.clone();
        let group = self.group.clone();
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
                latency: BootInstant::now().duration_since(sent_at),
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
        self.extended.take_if(|request| request.id == finished.id);
        // This may change `timing`, which adapts the heartbeat interval to the database's latency.
        self.record_latency(&finished);

        let now = BootInstant::now();
        let timing = self.timing();
        match &finished.outcome {
            Ok(Response::Written(_)) => {
                self.last_reply = now;
                self.last_write = now;
                self.operation.set_error(None);
            }
            // A read or an unmatched write does not show that writes work, so any error stays.
            Ok(_) => self.last_reply = now,
            Err(RequestError::NotSent) => {}
            // Report failures only once no write has succeeded for a whole lease.
            Err(error) if now.duration_since(self.last_write) > timing.lease => {
                let name = self.store.groups_name();
                let failure = Error::store("maintaining the lease", name, error.to_string());
                self.operation.set_error(Some(&failure));

                // `Unacknowledged` means that no majority confirmed the write. Stay silent for
                // longer than a lease, which is how long peers wait before they evict a member.
                if matches!(error, RequestError::Unacknowledged(_))
                    && now.duration_since(self.last_reply) > timing.lease
                {
                    self.muted_until = now + timing.lease + timing.heartbeat;
                    log.on_muted();
                }
            }
            Err(_) => {}
        }

        Some((finished.id, finished.outcome.unwrap_or(Response::Failed)))
    }

    /// Among prompt requests only heartbeats count: a read waits for no replica, and the other
    /// writes come in bursts.
    fn record_latency(&mut self, finished: &FinishedRequest) {
        let is_late = finished.outcome.is_ok() && finished.latency > self.timing().timeout;
        let is_heartbeat = matches!(finished.request, Request::Heartbeat { .. })
            && matches!(finished.outcome, Ok(Response::Written(_)));
        if is_late || is_heartbeat {
            self.pace.record(finished.latency);
        }
    }
}
