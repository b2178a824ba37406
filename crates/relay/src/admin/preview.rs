//! Renders the messages of a row without sending them.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *matcher* and *label*.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde_json::Value;
use toa_outbox_core::{
    model::{
        json::exact::ExactJson, payload::Payload, raw_event::RawEvent, route::RouteId, row::Row,
    },
    routing::{
        format::Renderer,
        message::Message,
        routes::{Rendering, matches_name},
    },
};

use super::OutboxHandle;

/// Shows the messages of a sink without starting it.
pub struct Preview {
    pub renderer: Renderer,
    /// The sink's word for its destinations, if it is a broker.
    pub destination_kind: Option<&'static str>,
    /// Returns what is sent with the body of a message.
    pub properties: Box<dyn Fn(&Message) -> Value + Send + Sync>,
}

/// The result of rendering a row for one route.
#[derive(Debug)]
pub enum Rendered {
    Message(Box<RenderedMessage>),
    /// The label's condition is false.
    Unmatched,
    /// The sink's filter is false in the local configuration.
    Filtered,
    Failed(String),
    /// The matcher is not in the local configuration.
    Unknown,
    /// Withheld because `console_payloads` is disabled.
    Hidden,
}

impl Rendered {
    /// Returns `true` if the row is known to produce no message.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Unmatched | Self::Filtered)
    }
}

#[derive(Debug)]
pub struct RenderedMessage {
    pub message: Message,
    /// The sink's word for its destinations, if it is a broker.
    destination_kind: Option<&'static str>,
    /// What is sent with the body, under the names of the sink's protocol.
    pub properties: Value,
}

impl RenderedMessage {
    /// Returns a phrase such as `exchange shop.orders.placed`, if the sink is a broker.
    pub fn destination(&self) -> Option<String> {
        let kind = self.destination_kind?;
        Some(format!("{kind} {}", self.message.destination()))
    }
}

/// Renders the message that `row` yields on the route `id`, using the local configuration.
///
/// If that route is not configured, uses another pattern of the sink that matches the event, or
/// else the same matcher on another sink. A sink that is not configured gets the default format.
///
/// The fallbacks exist because `id` comes from the database, and the process that runs this command
/// may be configured differently from the relay. Returns `Unknown` if no route fits.
pub(super) fn render(outbox: &OutboxHandle, row: &Arc<Row>, id: &RouteId) -> Rendered {
    let routes = &outbox.routes.list;
    let exact = routes.iter().find(|route| route.id == *id);
    let by_matcher = || routes.iter().find(|route| route.id.matcher == id.matcher);
    let by_name = || {
        let name = row.event.name().filter(|name| matches_name(id, name))?;
        routes
            .iter()
            .find(|route| route.id.sink == id.sink && matches_name(&route.id, name))
    };
    let Some(route) = exact.or_else(by_name).or_else(by_matcher) else {
        return Rendered::Unknown;
    };

    let preview = outbox.previews.get(&*id.sink);
    let default = Renderer::default();
    match route.preview(row, preview.map_or(&default, |preview| &preview.renderer)) {
        Ok(Rendering::Message(message)) => Rendered::Message(Box::new(RenderedMessage {
            destination_kind: preview.and_then(|preview| preview.destination_kind),
            properties: match preview {
                Some(preview) => (preview.properties)(&message),
                None => message.properties(),
            },
            message,
        })),
        // There is no message if the label's condition, or else the sink's filter, is false.
        Ok(Rendering::Unmatched) => Rendered::Unmatched,
        Ok(Rendering::Filtered) => Rendered::Filtered,
        Err(error) => Rendered::Failed(error.to_string()),
    }
}

/// Returns the body as JSON, or as a base64 string if it is binary or not valid JSON.
pub fn body_json(message: &Message) -> ExactJson {
    if !message.is_binary()
        && let Some(json) = ExactJson::parse(&message.body)
    {
        return json;
    }
    Value::from(BASE64.encode(&message.body)).into()
}

/// Returns the payload of `event`, if that is stored as JSON text.
pub fn written_json(event: &RawEvent) -> Option<ExactJson> {
    match event.payload() {
        Payload::Json(text) => ExactJson::parse(text),
        Payload::Bson(_) | Payload::Binary { .. } => None,
    }
}
