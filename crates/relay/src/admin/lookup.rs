//! Finds a row by its id, or by the id of one of its messages, which is what a consumer quotes.
//!
//! Only queries use this. An action takes a row id alone, because a message id stands for one
//! message, and its row may have others.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use toa_outbox_core::{
    error::Result,
    routing::{
        cloud_event::row_id_of,
        tenant::{Tenant, TenantPatterns},
    },
    store::StoredId,
};

use super::OutboxHandle;

/// One way to read a text as a reference to a row.
#[derive(Debug, Default, PartialEq)]
struct Reading<'a> {
    row: Cow<'a, str>,
    component: Option<Cow<'a, str>>,
    event_name: Option<Cow<'a, str>>,
}

impl Reading<'_> {
    /// Returns the id of the matching row in `outbox`, which lacks the tenant of a message's id.
    async fn find_in(&self, outbox: &OutboxHandle) -> Result<Option<&str>> {
        let component = self.component.as_deref();
        if component.is_some_and(|name| name != outbox.component.id()) {
            return Ok(None);
        }

        let tenant = outbox.routes.tenant();
        let unqualified = tenant.and_then(|tenant| tenant.unqualify(&self.row));
        for id in unqualified.into_iter().chain([&*self.row]) {
            if self.matches(outbox, id).await? {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    async fn matches(&self, outbox: &OutboxHandle, id: &str) -> Result<bool> {
        let ids = StoredId::candidates(id);
        let rows = outbox.store.summaries(&ids).await?;
        // An entity change has no name, and can have any label.
        Ok(rows.iter().any(|row| {
            let names = row.name.as_deref().zip(self.event_name.as_deref());
            names.is_none_or(|(name, event_name)| name == event_name)
        }))
    }
}

/// Returns the row id in the first of the [`readings`] of `text` that matches a row.
pub async fn find_row_id(outboxes: &[OutboxHandle], text: &str) -> Result<Option<String>> {
    for reading in readings(text) {
        for outbox in outboxes {
            if let Some(id) = reading.find_in(outbox).await? {
                return Ok(Some(id.to_owned()));
            }
        }
    }
    Ok(None)
}

/// Returns the one of `tenants` that the message id in `text` names.
pub fn find_tenant(tenants: &TenantPatterns, text: &str) -> Option<Tenant> {
    // The most literal reading of a `webhook-id` starts with its component instead.
    readings(text).iter().rev().find_map(|reading| {
        let (name, _) = reading.row.split_once('/')?;
        Tenant::parse(name).filter(|_| tenants.matches(name))
    })
}

/// Returns the ways to read `text`, the most literal first:
///
/// 1. A row id, which is also the AMQP `message_id`.
/// 2. A percent-encoded row id, as in a webhook's `toa-row`.
/// 3. A `webhook-id`: `<component>/<event name>/<row>`.
/// 4. The id of a CloudEvent or of an element of a batch: `<row>.<event name>`.
///
/// Other ids are hashes, which lead to no row: `Nats-Msg-Id`, the deduplication id in SQS and SNS,
/// the `webhook-id` of a batch, and the id in Toa's envelope.
fn readings(text: &str) -> Vec<Reading<'_>> {
    let anywhere = |row| Reading {
        row,
        ..Reading::default()
    };
    // A message id has no whitespace, but a copy of it may.
    let quoted = text.trim();

    let mut readings = vec![anywhere(text.into())];
    readings.extend(decode(quoted).map(anywhere));
    readings.extend(parse_webhook_id(quoted).or_else(|| parse_event_id(quoted)));
    readings.dedup();
    readings
}

fn parse_webhook_id(text: &str) -> Option<Reading<'_>> {
    let (component, rest) = text.split_once('/')?;
    let (event_name, row) = rest.split_once('/')?;
    // A component has a dot, which the row in `<row>.<event name>` has only in escaped form.
    if !component.contains('.') {
        return None;
    }

    Some(Reading {
        row: decode(row)?,
        component: Some(decode(component)?),
        event_name: Some(decode(event_name)?),
    })
}

fn parse_event_id(text: &str) -> Option<Reading<'_>> {
    let (_, event_name) = text.split_once('.')?;
    Some(Reading {
        row: row_id_of(text)?,
        component: None,
        event_name: Some(decode(event_name)?),
    })
}

fn decode(text: &str) -> Option<Cow<'_, str>> {
    percent_decode_str(text).decode_utf8().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(text: &str) -> Vec<Cow<'_, str>> {
        readings(text).into_iter().map(|it| it.row).collect()
    }

    #[test]
    fn row_id_is_read_first() {
        assert_eq!(rows("0193"), ["0193"]);
        assert_eq!(rows("a.b"), ["a.b", "a"]);
        assert_eq!(rows("a%20b"), ["a%20b", "a b"]);
    }

    #[test]
    fn webhook_id_names_its_component() {
        let expected = Reading {
            row: "a b/c.d".into(),
            component: Some("shop.orders".into()),
            event_name: Some("order.placed".into()),
        };
        let readings = readings(" shop.orders/order.placed/a%20b/c.d\n");
        assert_eq!(readings.last(), Some(&expected));
    }

    #[test]
    fn cloud_event_id_may_have_slashes() {
        assert_eq!(rows("a/b/c%2Ed.order.placed").last().unwrap(), "a/b/c.d");
    }
}
