//! Edits a document through a type, and keeps whatever the type cannot represent.

use std::ops::{Deref, DerefMut};

use bson::Document;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error},
};

use super::encode;

/// A value and the document that it was decoded from. Encoding writes only the fields whose value
/// has changed since.
///
/// Every other field keeps its position and its BSON type, even if it is unknown, null or
/// unreadable. An edit that changes nothing therefore yields the same document.
///
/// A field that has changed is replaced as a whole. Wrap a subdocument that is edited in place in
/// its own `Lossless`.
#[derive(Clone, Debug)]
pub(crate) struct Lossless<T> {
    value: T,
    document: Document,
    /// The value that `document` stands for, or `None` if all fields have yet to be written.
    original: Option<T>,
}

impl<T: Clone + Serialize + DeserializeOwned> Lossless<T> {
    /// Wraps a value that is not stored yet.
    pub(crate) fn new(value: T) -> Self {
        Self {
            value,
            document: Document::new(),
            original: None,
        }
    }

    /// Like [`decode`](Self::decode), but encoding writes all fields of the value, so it also adds
    /// those that `document` lacks.
    pub(crate) fn complete(document: Document) -> bson::error::Result<Self> {
        Ok(Self {
            original: None,
            ..Self::decode(document)?
        })
    }

    pub(crate) fn decode(document: Document) -> bson::error::Result<Self> {
        let value = bson::deserialize_from_document(document.clone())?;
        Ok(Self::from_parts(document, value))
    }

    /// Pairs a stored `document` with the `value` that it stands for.
    pub(crate) fn from_parts(document: Document, value: T) -> Self {
        Self {
            original: Some(value.clone()),
            value,
            document,
        }
    }

    /// Returns the document with the changes to the value.
    pub(crate) fn encode(&self) -> Document {
        let before = self.original.as_ref().map(encode).unwrap_or_default();
        let after = encode(&self.value);

        let mut document = self.document.clone();
        for field in before.keys().filter(|field| !after.contains_key(field)) {
            document.remove(field);
        }
        for (field, value) in after {
            if before.get(&field) != Some(&value) {
                document.insert(field, value);
            }
        }
        document
    }

    /// Returns the document without the changes that have not been [applied](Self::apply_changes).
    pub(crate) fn document(&self) -> &Document {
        &self.document
    }

    pub(crate) fn apply_changes(&mut self) {
        self.document = self.encode();
        self.original = Some(self.value.clone());
    }
}

impl<T> Deref for Lossless<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Lossless<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: Clone + Serialize + DeserializeOwned> Serialize for Lossless<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        self.encode().serialize(output)
    }
}

impl<'de, T: Clone + Serialize + DeserializeOwned> Deserialize<'de> for Lossless<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::decode(Document::deserialize(input)?).map_err(Error::custom)
    }
}
