//! The destination, routing key and headers of one message.

use bson::Document;

/// The evaluated templates of a [`Format`](super::format::Format).
#[derive(Clone, Debug, Default)]
pub struct Address {
    pub destination: String,
    pub routing_key: Option<String>,
    /// The bytes that `routing_key` encodes, if the template has yielded bytes.
    pub(super) binary_key: Option<Box<[u8]>>,
    /// `None` if the sink adds no headers.
    pub(super) headers: Option<Box<Headers>>,
}

#[derive(Clone, Debug)]
pub(super) struct Headers {
    pub(super) merged: Document,
    /// The names that the sink has set.
    pub(super) own: Vec<String>,
    /// In bytes.
    pub(super) size: usize,
}

impl Address {
    /// Returns the approximate memory use in bytes. A template can copy much of the payload.
    pub(super) fn size(&self) -> usize {
        let key = self.routing_key.as_ref().map_or(0, String::len);
        let binary_key = self.binary_key.as_deref().map_or(0, <[u8]>::len);
        let headers = self.headers.as_ref().map_or(0, |headers| headers.size);
        self.destination.len() + key + binary_key + headers
    }

    pub(super) fn sets_header(&self, name: &str) -> bool {
        self.headers
            .iter()
            .flat_map(|headers| &headers.own)
            .any(|own| own == name)
    }
}
