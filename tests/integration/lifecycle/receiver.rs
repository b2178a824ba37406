//! The webhook that receives the messages of every sink, at the path `/<sink>`.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
};

use serde_json::Value;
use test_support::{Reply, Request, WebhookServer};

use crate::lifecycle::config::Name;

/// Identifies a message by sink, row id and label.
pub type MessageKey = (String, String, String);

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
    accepted: HashSet<MessageKey>,
}

impl Receiver {
    pub async fn start() -> Self {
        let server = WebhookServer::start().await;
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        server.respond_with(move |request| Reply::status(shared.lock().unwrap().handle(request)));
        Self { server, state }
    }

    pub fn url(&self) -> String {
        self.server.url("/")
    }

    pub fn fail(&self, sink: Name, fault: Fault) {
        self.state.lock().unwrap().faults.insert(sink, fault);
    }

    pub fn recover(&self) {
        self.state.lock().unwrap().faults.clear();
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
                    let key = (sink.to_owned(), text("row"), text("label"));
                    self.accepted.insert(key);
                }
                204
            }
        }
    }
}
