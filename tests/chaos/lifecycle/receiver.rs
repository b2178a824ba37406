//! The webhook that receives the messages of every sink, at the path `/<sink>`.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::Value;
use test_support::{Reply, Request, WebhookServer};

use crate::lifecycle::config::{Name, is_copy};

/// Longer than it takes to restore a backup and write the next rows.
const SLOW_RESPONSE: Duration = Duration::from_secs(4);

/// Identifies a message by sink, event serial and label.
pub type MessageKey = (String, usize, String);

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Responds with 503 to every request.
    Outage,
    /// Responds with 500 to requests that contain a poison message.
    Errors,
    /// Responds with 400 to requests that contain a poison message.
    Rejects,
}

pub struct Receiver {
    server: WebhookServer,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    faults: HashMap<Name, Fault>,
    is_slow: bool,
    accepted: HashSet<MessageKey>,
    /// The event serials and component names of the accepted messages.
    components: HashSet<(usize, String)>,
}

impl Receiver {
    pub async fn start() -> Self {
        let server = WebhookServer::start().await;
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        server.respond_with(move |request| {
            let mut state = shared.lock().unwrap();
            let reply = Reply::status(state.handle(request));
            if state.is_slow {
                Reply::Delayed(SLOW_RESPONSE, reply.into())
            } else {
                reply
            }
        });
        Self { server, state }
    }

    pub fn url(&self) -> String {
        self.server.url("/")
    }

    pub fn fail(&self, sink: Name, fault: Fault) {
        self.state.lock().unwrap().faults.insert(sink, fault);
    }

    /// Delays all responses, so that relays hold rows whose results they have yet to record.
    pub fn slow_down(&self) {
        self.state.lock().unwrap().is_slow = true;
    }

    pub fn recover(&self) {
        let mut state = self.state.lock().unwrap();
        state.faults.clear();
        state.is_slow = false;
    }

    /// Returns the event serials and component names of the messages accepted since the last call.
    pub fn take_components(&self) -> HashSet<(usize, String)> {
        std::mem::take(&mut self.state.lock().unwrap().components)
    }

    /// Returns the accepted messages. Each is recorded before its sender gets the response.
    pub fn accepted(&self) -> HashSet<MessageKey> {
        self.state.lock().unwrap().accepted.clone()
    }
}

impl State {
    fn handle(&mut self, request: &Request) -> u16 {
        let sink = &request.request_line.split(' ').nth(1).unwrap()[1..];
        let messages = request.messages();
        let is_poison = |message: &Value| message["data"]["size"].as_i64().unwrap() % 4 == 0;
        let has_poison = messages.iter().any(is_poison);
        match self.faults.get(sink) {
            Some(Fault::Outage) => 503,
            Some(Fault::Errors) if has_poison => 500,
            Some(Fault::Rejects) if has_poison => 400,
            _ => {
                for message in messages {
                    let text = |field: &str| message[field].as_str().unwrap().to_owned();
                    let component = text("component");
                    // The message of a copied row would hide the loss of the original.
                    if is_copy(&format!("{}_outbox", component.rsplit('.').next().unwrap())) {
                        continue;
                    }
                    let serial = message["data"]["serial"].as_u64().unwrap() as usize;
                    self.accepted.insert((sink.into(), serial, text("label")));
                    self.components.insert((serial, component));
                }
                204
            }
        }
    }
}
