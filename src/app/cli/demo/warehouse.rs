//! The demo's receiver: a webhook that fails some events until it is fixed.

use std::{
    collections::{BTreeMap, HashSet},
    io,
};

use axum::{Router, http::StatusCode, routing::post};
use serde_json::{Value, json};
use toa_outbox_core::util::task::spawn;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

use super::shop::{InjectedFault, OrderEvent};
use crate::app::server;

/// An order number, and the position of an event in that order.
type EventId = (u32, u32);

/// What the webhook expects and what it has received.
#[derive(Default)]
pub(super) struct Warehouse {
    committed: BTreeMap<EventId, OrderEvent>,
    received: HashSet<EventId>,
    pub(super) is_fixed: bool,
    pub(super) failed_attempts: usize,
    /// Events that first arrived before an earlier one of their order.
    pub(super) out_of_order: usize,
    /// Requests that carried no committed event.
    pub(super) unexpected: usize,
    /// Describes each event that arrived after the fix.
    pub(super) arrivals: Vec<String>,
}

impl Warehouse {
    pub(super) fn new(committed: &[OrderEvent]) -> Self {
        let by_id = committed
            .iter()
            .map(|event| ((event.order, event.step), event.clone()));
        Self {
            committed: by_id.collect(),
            ..Self::default()
        }
    }

    pub(super) fn delivered(&self) -> usize {
        self.received.len()
    }

    pub(super) fn missing(&self) -> usize {
        self.committed.len() - self.received.len()
    }

    /// Records one request, and returns the response.
    fn receive(&mut self, payload: &Value) -> (StatusCode, String) {
        let number = |field: &str| u32::try_from(payload[field].as_u64()?).ok();
        // `version` is the event's `step`: its position within the order, from 1.
        let id = number("order").zip(number("version"));
        // An event that the shop never committed must not arrive. Counting it fails the demo.
        let Some(event) = id.and_then(|id| self.committed.get(&id)) else {
            self.unexpected += 1;
            return (StatusCode::BAD_REQUEST, String::new());
        };

        if !self.is_fixed
            && let Some(fault) = event.fault
        {
            self.failed_attempts += 1;
            return failure(fault);
        }

        let OrderEvent {
            order, step, name, ..
        } = *event;
        // Duplicates are allowed, so only an event's first arrival can be out of order.
        let is_new = self.received.insert((order, step));
        if is_new && (1..step).any(|earlier| !self.received.contains(&(order, earlier))) {
            self.out_of_order += 1;
        }

        // The demo prints only the arrivals after the fix, which resolve the incident.
        if self.is_fixed {
            let key = event.key();
            let again = if is_new { "" } else { " again" };
            self.arrivals
                .push(format!("received {key} #{step} {name}{again}"));
        }
        (StatusCode::OK, String::new())
    }
}

/// Like most APIs, the webhook puts an id in each error response.
fn failure(fault: InjectedFault) -> (StatusCode, String) {
    let (status, error) = match fault {
        InjectedFault::UnknownCarrier => (StatusCode::UNPROCESSABLE_ENTITY, "unknown carrier"),
        InjectedFault::UnknownReason => (
            StatusCode::UNPROCESSABLE_ENTITY,
            "unknown cancellation reason",
        ),
        InjectedFault::LedgerLocked => (StatusCode::INTERNAL_SERVER_ERROR, "the ledger is locked"),
    };

    let id = format!("req_{:08x}", rand::random::<u32>());
    (
        status,
        json!({ "error": error, "request_id": id }).to_string(),
    )
}

/// Starts the webhook and returns its URL.
pub(super) async fn serve(warehouse: watch::Sender<Warehouse>) -> io::Result<String> {
    let receive = move |body: String| async move {
        let payload = serde_json::from_str(&body).unwrap_or_default();
        let mut response = Default::default();
        warehouse.send_modify(|warehouse| response = warehouse.receive(&payload));
        response
    };

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    let router = Router::new().route("/", post(receive));
    spawn(server::serve(listener, router, CancellationToken::new()));
    Ok(url)
}
