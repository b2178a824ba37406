//! The `toa-*` headers that describe a message.

use std::borrow::Cow;

use toa_outbox_core::routing::{cloud_event::escape, message::Message, tenant::TENANT_HEADER};

/// The headers with the key and the sequence number of a numbered row.
pub(crate) const KEY_HEADER: &str = "toa-key";
pub(crate) const SEQUENCE_HEADER: &str = "toa-seq";

/// Returns the headers as visible ASCII, for protocols without message properties.
pub(crate) fn headers(message: &Message) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
    let numbering = message.numbering();
    let headers = [
        Some(("toa-row", escape(message.row_id()))),
        Some(("toa-label", escape(message.label()))),
        Some(("toa-component", escape(message.component()))),
        message.tenant().map(|name| (TENANT_HEADER, escape(name))),
        message.rfc3339_time().map(|time| ("toa-time", time.into())),
        numbering.map(|(key, _)| (KEY_HEADER, escape(key))),
        numbering.map(|(_, number)| (SEQUENCE_HEADER, number.to_string().into())),
    ];
    headers.into_iter().flatten()
}
