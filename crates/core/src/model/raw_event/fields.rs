//! Looks up many fields of one document.

use bson::{RawBsonRef, RawDocument, error::Result, raw::RawElement};

/// The top-level fields of a document. Each lookup in a [`RawDocument`] would parse them again.
pub struct Fields<'a>(pub(super) Vec<RawElement<'a>>);

impl<'a> Fields<'a> {
    /// Fails if the name of a field is not UTF-8.
    pub fn read(document: &'a RawDocument) -> Result<Self> {
        let mut elements = Vec::with_capacity(8);
        for element in document.iter_elements() {
            elements.push(element?);
        }
        Ok(Self(elements))
    }

    /// Returns null for a missing field. Fails if its value is not UTF-8.
    pub fn get(&self, name: &str) -> Result<RawBsonRef<'a>> {
        self.0
            .iter()
            .find(|element| element.key() == name)
            .map_or(Ok(RawBsonRef::Null), RawElement::value)
    }

    /// Returns `false` if the field is missing or null.
    pub fn has(&self, name: &str) -> bool {
        !matches!(self.get(name), Ok(RawBsonRef::Null))
    }
}
