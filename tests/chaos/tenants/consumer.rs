//! The webhook of both sinks. It acknowledges a message once its inbox has committed.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use axum::{
    Json, Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    routing::post,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use toa_outbox::{InboxMessage, WebhookId};
use toa_outbox_core::util::lock::lock;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::{
    databases::is_permanent,
    oracle::{Origin, Record, Sink},
    records::Records,
};

/// The share of first attempts that fail, so that later events have something to overtake.
const FAILURE_RATE: f64 = 0.03;

pub struct Consumer {
    address: SocketAddr,
    shared: Arc<Shared>,
    _server: JoinSet<std::io::Result<()>>,
}

struct Shared {
    records: Records,
    traffic: Mutex<Traffic>,
}

/// Steers the run. The oracle sees only the [`Records`].
struct Traffic {
    rng: StdRng,
    /// The instance that sent each delivery, including duplicates.
    senders: HashMap<(Sink, Origin), Vec<usize>>,
    random_failures: usize,
    refused_tenant: Option<String>,
    hold: Option<Hold>,
}

/// Withholds the acknowledgement of one event from one instance.
struct Hold {
    instance: usize,
    /// `None` until that instance sends a suitable one.
    event: Option<Origin>,
    released: CancellationToken,
}

impl Consumer {
    pub async fn start(records: Records, seed: u64) -> Self {
        let traffic = Mutex::new(Traffic {
            rng: StdRng::seed_from_u64(seed),
            senders: HashMap::new(),
            random_failures: 0,
            refused_tenant: None,
            hold: None,
        });
        let shared = Arc::new(Shared { records, traffic });
        let router = Router::new()
            .route("/{sink}", post(handle))
            .with_state(shared.clone());

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        Self {
            address,
            shared,
            _server: server,
        }
    }

    /// Returns the `[[sink]]` table with which `instance` delivers to this consumer.
    pub fn sink_config(&self, sink: Sink, instance: usize) -> String {
        let name = format!("{sink:?}").to_lowercase();
        let address = self.address;
        format!(
            "[[sink]]\nname = '{name}'\nkind = 'http'\nurl = 'http://{address}/{name}'\n\
             order = 'key'\nretry = 'forever'\nheaders = {{ instance = '{instance}' }}\n"
        )
    }

    pub async fn records(&self) -> Vec<Record> {
        self.shared.records.read().await
    }

    /// Returns the instance that sent each delivery of `event` to `sink`.
    pub fn senders(&self, sink: Sink, event: &Origin) -> Vec<usize> {
        let traffic = lock(&self.shared.traffic);
        let senders = traffic.senders.get(&(sink, event.clone()));
        senders.cloned().unwrap_or_default()
    }

    pub fn has_handled(&self, sink: Sink, event: &Origin) -> bool {
        !self.senders(sink, event).is_empty()
    }

    /// Counts the deliveries of `instance` to the original sink, including duplicates.
    pub fn deliveries_from(&self, instance: usize) -> usize {
        lock(&self.shared.traffic)
            .senders
            .iter()
            .filter(|((sink, _), _)| *sink == Sink::Original)
            .flat_map(|(_, senders)| senders)
            .filter(|sender| **sender == instance)
            .count()
    }

    /// Counts the deliveries that the inbox has skipped.
    pub fn duplicates(&self) -> usize {
        let traffic = lock(&self.shared.traffic);
        traffic.senders.values().map(|it| it.len() - 1).sum()
    }

    pub fn random_failures(&self) -> usize {
        lock(&self.shared.traffic).random_failures
    }

    /// Fails every message of `tenant`, until the next call.
    pub fn refuse(&self, tenant: Option<&str>) {
        lock(&self.shared.traffic).refused_tenant = tenant.map(str::to_owned);
    }

    /// Handles the next new event of a permanent tenant that `instance` sends to the original sink,
    /// but does not acknowledge it before [`release`](Self::release).
    pub fn hold_next(&self, instance: usize) {
        lock(&self.shared.traffic).hold = Some(Hold {
            instance,
            event: None,
            released: CancellationToken::new(),
        });
    }

    pub fn held_event(&self) -> Option<Origin> {
        lock(&self.shared.traffic).hold.as_ref()?.event.clone()
    }

    pub fn release(&self) {
        if let Some(hold) = lock(&self.shared.traffic).hold.take() {
            hold.released.cancel();
        }
    }
}

impl Traffic {
    fn should_fail(&mut self, event: &Origin, is_first_attempt: bool) -> bool {
        let is_unlucky = is_first_attempt && self.rng.random_bool(FAILURE_RATE);
        self.random_failures += usize::from(is_unlucky);
        is_unlucky || self.refused_tenant.as_ref() == Some(&event.tenant)
    }

    /// Returns what the acknowledgement must wait for, if it is held.
    fn add_delivery(&mut self, record: &Record, instance: usize) -> Option<CancellationToken> {
        let Record { sink, origin, .. } = record;
        let senders = self.senders.entry((*sink, origin.clone())).or_default();
        senders.push(instance);

        let hold = self
            .hold
            .as_mut()
            .filter(|hold| hold.instance == instance && *sink == Sink::Original)?;
        if senders.len() == 1 && is_permanent(&origin.tenant) {
            hold.event.get_or_insert_with(|| origin.clone());
        }
        (hold.event.as_ref() == Some(origin)).then(|| hold.released.clone())
    }
}

async fn handle(
    State(shared): State<Arc<Shared>>,
    Path(sink): Path<Sink>,
    headers: HeaderMap,
    Json(origin): Json<Origin>,
) -> StatusCode {
    if lock(&shared.traffic).should_fail(&origin, header(&headers, "toa-attempt") == "1") {
        return StatusCode::INTERNAL_SERVER_ERROR;
    }

    let id = WebhookId(header(&headers, "webhook-id"));
    let record = Record {
        sink,
        tenant: header(&headers, "toa-tenant").to_owned(),
        message_id: id.row_id().unwrap_or_default().into_owned(),
        origin,
    };
    if let Err(error) = shared.records.insert_once(id, &record).await {
        eprintln!("the consumer failed to handle {}: {error}", record.origin);
        return StatusCode::INTERNAL_SERVER_ERROR;
    }

    let instance = header(&headers, "instance").parse().expect("an index");
    let held = lock(&shared.traffic).add_delivery(&record, instance);
    if let Some(released) = held {
        released.cancelled().await;
    }
    StatusCode::NO_CONTENT
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}
