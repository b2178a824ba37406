//! The sink that sends the rows of a fan-out outbox, each to its endpoint.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use reqwest::{
    Method, Request,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, USER_AGENT},
};
use toa_outbox_core::{
    error::{BoxError, Result},
    model::{failure::Reason, row::now_millis},
    routing::{cloud_event::delivery_kind, message::Message, tenant::Tenant},
    sink::{BatchError, Limits, Outcome, Sink},
    telemetry::log::{Escaped, LogThrottle},
    util::{clock::format_duration, lock::lock},
};
use tokio::time::timeout;

use super::{
    Source,
    client::Clients,
    directory::{Directory, Endpoint, LOOKUP_TIMEOUT, Lookup, MAX_AGE, Recipient},
    row::{DELIVERY_HEADER, Delivery, endpoint_name},
    standing::{Evidence, Standing, advance},
    to_batch_error,
};
use crate::http::{
    credentials::DEFAULT_USER_AGENT, headers::remove_unsigned_tenant, response::Response,
    signature::sign_request, transport_error,
};

/// The most concurrent requests to one endpoint.
const ENDPOINT_CONCURRENCY: usize = 32;

/// The status alone decides, so a body is read only in order to reuse the connection.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request's outcome may wait for the standing to be stored.
const STANDING_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest `Retry-After` that is honored. The customer may change the URL in the meantime.
const MAX_PAUSE: Duration = Duration::from_secs(60);

type Sent = Result<Outcome, BatchError>;

pub(super) struct Deliver {
    source: Arc<Source>,
    clients: Clients,
    policy: Policy,
    /// By the tenant that has a database of its own, or `None` for the home.
    directories: Mutex<HashMap<Option<Tenant>, Arc<Directory>>>,
    /// The partitions whose standing is being stored.
    updating: Mutex<HashSet<String>>,
    log_throttle: Mutex<LogThrottle>,
}

#[derive(Clone, Copy)]
pub(super) struct Policy {
    /// Of all endpoints together.
    pub(super) concurrency: usize,
    pub(super) timeout: Duration,
    pub(super) disable_after: Duration,
}

/// Returns the endpoint to send `message` to, or else the message's outcome.
fn admit(
    lookup: Lookup,
    delivery: &Delivery<'_>,
    message: &Message,
) -> Result<Arc<Endpoint>, Outcome> {
    let is_subscribed =
        |it: &Arc<Endpoint>| it.record.subscribes(&delivery.tenant, &delivery.event);
    let endpoint = lookup.endpoint.filter(is_subscribed);
    let endpoint = endpoint.ok_or(Outcome::Unroutable)?;

    let record = &endpoint.record;
    if !record.is_enabled && record.invalid_field.is_none() {
        return Err(Outcome::Reject(
            "not sent: the endpoint is turned off".into(),
        ));
    }
    // A replay is how one finds out that the endpoint works again.
    if let Some(cause) = endpoint.disabled().filter(|_| !message.is_replay()) {
        let reason = format!("not sent: the endpoint is disabled, because {cause}");
        return Err(Outcome::Reject(reason.into()));
    }
    Ok(endpoint)
}

fn request(message: &Message, id: &str, recipient: &Recipient) -> Result<Request, BoxError> {
    let mut headers = HeaderMap::new();
    headers.insert(USER_AGENT, DEFAULT_USER_AGENT);
    headers.insert(
        DELIVERY_HEADER,
        HeaderValue::from_static(delivery_kind(message)),
    );
    for (name, value) in message.row.event.headers() {
        let value = value.as_str().ok_or("a header is not text")?;
        headers.insert(HeaderName::try_from(name)?, value.try_into()?);
    }
    remove_unsigned_tenant(&mut headers, message);
    headers.insert("toa-attempt", message.attempt().into());
    headers.insert(CONTENT_TYPE, message.content_type().try_into()?);
    headers.insert(CONTENT_LENGTH, message.body().len().into());
    sign_request(&mut headers, &recipient.keys, id, message.body())?;

    let mut request = Request::new(Method::POST, recipient.url.clone());
    *request.headers_mut() = headers;
    *request.body_mut() = Some(message.body.clone().into());
    Ok(request)
}

impl Deliver {
    pub(super) fn new(source: Arc<Source>, clients: Clients, policy: Policy) -> Self {
        Self {
            source,
            clients,
            policy,
            directories: Mutex::default(),
            updating: Mutex::default(),
            log_throttle: Mutex::default(),
        }
    }

    fn directory(&self, message: &Message) -> Result<Arc<Directory>, BatchError> {
        let tenant = self.source.tenant_of(message).cloned();
        let mut directories = lock(&self.directories);
        if let Some(directory) = directories.get(&tenant) {
            return Ok(directory.clone());
        }

        directories.retain(|_, it| Arc::strong_count(it) > 1 || !it.is_idle());
        let database = self.source.open(tenant.as_ref())?;
        let directory = Arc::new(Directory::new(database, &self.source.table));
        directories.insert(tenant, directory.clone());
        Ok(directory)
    }

    async fn deliver(&self, message: &Message) -> Sent {
        let Some(delivery) = Delivery::of(message) else {
            return Ok(Outcome::unsendable("the row names no endpoint".into()));
        };
        let directory = self.directory(message)?;

        // The server may have closed an idle connection just as the request was sent.
        let mut is_resend = false;
        loop {
            let endpoint = match self.look_up(&directory, &delivery, message).await? {
                Ok(endpoint) => endpoint,
                Err(outcome) => return Ok(outcome),
            };

            let sent = self.post(&endpoint, message, &delivery, is_resend).await;
            if matches!(sent, Err(BatchError::Failed(_))) && !is_resend {
                is_resend = true;
                continue;
            }

            let (evidence, sent) = match sent {
                Ok(Outcome::Delivered) => (Evidence::Accepted, sent),
                Ok(Outcome::Pause { .. }) => {
                    let reason = "the destination returned HTTP 410, which disables the endpoint";
                    (Evidence::Gone, Ok(Outcome::Reject(reason.into())))
                }
                Ok(Outcome::Throttled {
                    reason,
                    retry_after: Some(delay),
                    ..
                }) => {
                    let delay = Some(delay.min(MAX_PAUSE));
                    (Evidence::Failed, Err(BatchError::throttled(reason, delay)))
                }
                sent => (Evidence::Failed, sent),
            };
            self.record(&directory, &endpoint, message, evidence).await;
            return sent;
        }
    }

    /// An earlier read may permit a request. Only a new one may end the delivery without a request,
    /// because the endpoint may just have been created or enabled.
    async fn look_up(
        &self,
        directory: &Directory,
        delivery: &Delivery<'_>,
        message: &Message,
    ) -> Result<Result<Arc<Endpoint>, Outcome>, BatchError> {
        if let Some(lookup) = directory.cached(&delivery.endpoint)
            && let Ok(endpoint) = admit(lookup, delivery, message)
        {
            return Ok(Ok(endpoint));
        }

        // No message is the cause of a failed read.
        let lookup = directory.read(&delivery.endpoint).await;
        let lookup = lookup.map_err(|error| BatchError::unavailable(to_batch_error(error)))?;
        if lookup.read_at.elapsed() >= MAX_AGE {
            return Err(BatchError::unavailable(
                "reading the endpoint took too long",
            ));
        }
        Ok(admit(lookup, delivery, message))
    }

    /// Sends one request. `Failed` means that the connection closed without a response.
    async fn post(
        &self,
        endpoint: &Endpoint,
        message: &Message,
        delivery: &Delivery<'_>,
        needs_new_connection: bool,
    ) -> Sent {
        let recipient = endpoint.recipient.as_ref().map_err(|problem| {
            BatchError::unavailable(format!("the endpoint is invalid: {problem}"))
        })?;
        let address = || recipient.url.origin().ascii_serialization();
        let client = self.clients.select(&recipient.url, needs_new_connection);
        let client = client.map_err(|refusal| {
            BatchError::unavailable(format!("cannot connect to {}: {refusal}", address()))
        })?;
        let request = match request(message, delivery.webhook_id, recipient) {
            Ok(request) => request,
            Err(error) => return Ok(Outcome::Reject(Reason::unbuildable(error))),
        };

        let Ok(response) = timeout(self.policy.timeout, client.execute(request)).await else {
            let limit = format_duration(self.policy.timeout);
            return Ok(Outcome::Retry(format!("timed out after {limit}").into()));
        };
        let response = response.map_err(|error| transport_error(&address(), &error))?;

        let sent = Response::without_body(&response).status_outcome("");
        let _ = timeout(BODY_TIMEOUT, Response::read(response, false)).await;
        sent
    }

    /// Stores what `evidence` changes about the standing. A failure to do so is only logged, since
    /// the endpoint's next request tries again.
    async fn record(
        &self,
        directory: &Directory,
        endpoint: &Endpoint,
        message: &Message,
        evidence: Evidence,
    ) {
        if self.next_standing(endpoint, evidence) == endpoint.standing {
            return;
        }
        let partition = self.partition(message).into_owned();
        let Some(_updating) = Updating::begin(&self.updating, partition) else {
            return;
        };

        let update = self.update_standing(directory, endpoint, evidence);
        let error = match timeout(STANDING_TIMEOUT, update).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        lock(&self.log_throttle).log_similar(&error, |count| {
            tracing::warn!(error, count, "cannot record the failures of an endpoint");
        });
    }

    fn next_standing(&self, endpoint: &Endpoint, evidence: Evidence) -> Option<Standing> {
        advance(
            endpoint.standing.as_ref(),
            evidence,
            &endpoint.fingerprint,
            now_millis(),
            self.policy.disable_after,
        )
    }

    /// Reads the endpoint again, because the evidence says nothing about a record saved since.
    async fn update_standing(
        &self,
        directory: &Directory,
        called: &Endpoint,
        evidence: Evidence,
    ) -> Result<()> {
        let current = directory.read(&called.record.id).await?.endpoint;
        let Some(endpoint) = current.filter(|it| it.fingerprint == called.fingerprint) else {
            return Ok(());
        };
        let next = self.next_standing(&endpoint, evidence);
        if next == endpoint.standing {
            return Ok(());
        }

        directory.store(&endpoint, next.as_ref()).await?;
        if let Some(reason) = next.and_then(|standing| standing.disabled) {
            let tenant = Escaped(&endpoint.record.tenant);
            let endpoint = Escaped(&endpoint.record.id);
            tracing::warn!(%tenant, %endpoint, reason, "endpoint disabled");
        }
        Ok(())
    }
}

impl Sink for Deliver {
    fn kind(&self) -> &'static str {
        "http"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        Ok(vec![self.deliver(&batch[0]).await?])
    }

    fn limits(&self) -> Limits {
        let policy = self.policy;
        let mut limits = Limits::default();
        limits.batch_size = 1;
        limits.concurrency = policy.concurrency.min(ENDPOINT_CONCURRENCY);
        limits.total_concurrency = Some(policy.concurrency);
        // Each step has its own timeout, so that a request's counts as a failure of the endpoint.
        let overhead = LOOKUP_TIMEOUT + BODY_TIMEOUT + STANDING_TIMEOUT;
        limits.timeout = Some(policy.timeout.saturating_add(overhead));
        limits.reports_unroutable = false;
        limits
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        let endpoint = endpoint_name(message);
        match self.source.tenant_of(message) {
            Some(tenant) => format!("{tenant}/{endpoint}").into(),
            None => endpoint.into(),
        }
    }
}

/// Keeps the concurrent requests to an endpoint from all storing the same change.
struct Updating<'a> {
    partitions: &'a Mutex<HashSet<String>>,
    partition: String,
}

impl<'a> Updating<'a> {
    fn begin(partitions: &'a Mutex<HashSet<String>>, partition: String) -> Option<Self> {
        let is_first = lock(partitions).insert(partition.clone());
        is_first.then(|| Self {
            partitions,
            partition,
        })
    }
}

impl Drop for Updating<'_> {
    fn drop(&mut self) {
        lock(self.partitions).remove(&self.partition);
    }
}
