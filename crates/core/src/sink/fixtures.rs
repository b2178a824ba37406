//! Messages for tests.

use std::sync::Arc;

use bson::doc;

use crate::{
    model::{
        event::Change,
        raw_event::RawEvent,
        row::{Row, RowId, Sequence},
    },
    routing::{
        address::Address,
        encoding::Encoding,
        message::{Message, MessageType},
        tenant::Tenant,
    },
    util::clock::LeaseDeadline,
};

/// Builds a message with a JSON body.
pub fn message(row: &str, body: &str) -> Message {
    encoded_message(row, body.as_bytes(), Encoding::Json)
}

/// Builds a message for `event`, with an empty body.
pub fn event_message(event: impl Into<RawEvent>) -> Message {
    let mut message = message("a", "");
    Arc::make_mut(&mut message.row).event = event.into();
    message
}

/// Builds a message whose row has a sequence number.
pub fn keyed_message(key: &str, number: i64) -> Message {
    let mut message = message("a", "{}");
    let key = key.into();
    Arc::make_mut(&mut message.row).sequence = Some(Sequence { key, number });
    message
}

/// Builds a message of the tenant `acme`, whose row has a sequence number.
pub fn tenant_message(key: &str) -> Message {
    let tenant = Tenant::parse("acme").expect("the name is valid");
    let mut message = keyed_message(key, 1);
    message.row_id = tenant.qualify(&message.row_id);
    Arc::make_mut(&mut message.message_type).tenant = Some(tenant);
    message
}

pub fn encoded_message(row: &str, body: &[u8], encoding: Encoding) -> Message {
    let route = MessageType {
        component: "tea.pots".into(),
        namespace_len: 3,
        event_name: "created".into(),
        ..MessageType::default()
    };
    let row = Row {
        id: RowId::Text(row.into()),
        lane: 0,
        pending: 1_767_323_045_000,
        sequence: None,
        not_before: None,
        stamp: None,
        is_toa_managed: false,
        trail: Vec::new(),
        event: Change::created(doc! { "_id": 7 }).into(),
    };
    Message {
        row_id: row.id.to_string(),
        row: Arc::new(row),
        payload: None,
        body: body.to_vec().into(),
        has_toa_envelope: false,
        is_full_event: false,
        message_type: Arc::new(route),
        encoding,
        address: Address::default(),
        partition: None,
        entity: std::sync::OnceLock::new(),
        attempt: 1,
        replays: 0,
        is_ordered: false,
        is_in_run: false,
        is_waiting: false,
        has_had_consumer: false,
        sink: "test".into(),
        position: None,
        deadline: LeaseDeadline::Never,
    }
}
