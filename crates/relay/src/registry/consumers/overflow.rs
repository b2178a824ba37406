//! A Bloom filter of the names that a consumer history has no room to list.
//!
//! It is stored as Base64, so its size and its hash function are part of the stored format.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize, Serializer};
use toa_outbox_core::model::canonical::digest;

/// With 20,000 names, it mistakes about one other name in 350 for one of them.
const BYTES: usize = 32 << 10;

/// Has no bytes until the first name is inserted.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Overflow(Vec<u8>);

impl Overflow {
    pub(super) const EMPTY: Self = Self(Vec::new());

    pub(super) fn contains(&self, kind: &str, name: &str) -> bool {
        !self.0.is_empty() && bits(kind, name).all(|(index, mask)| self.0[index] & mask != 0)
    }

    pub(super) fn insert(&mut self, kind: &str, name: &str) {
        self.0.resize(BYTES, 0);
        for (index, mask) in bits(kind, name) {
            self.0[index] |= mask;
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (own, other) in self.0.iter_mut().zip(&other.0) {
            *own |= other;
        }
    }

    /// Returns `true` if it has every name of `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Serialize for Overflow {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl TryFrom<String> for Overflow {
    type Error = &'static str;

    fn try_from(encoded: String) -> Result<Self, Self::Error> {
        let bytes = BASE64_STANDARD.decode(encoded).ok();
        let bytes = bytes.filter(|bytes| bytes.len() == BYTES);
        bytes.map(Self).ok_or("expected 32 KiB in Base64")
    }
}

/// Returns the eight bits of a name, each as the index of a byte and a mask.
fn bits(kind: &str, name: &str) -> impl Iterator<Item = (usize, u8)> {
    let digest = digest(format!("{kind} {name}").as_bytes());
    (0..digest.len()).step_by(4).map(move |start| {
        let index = u16::from_be_bytes([digest[start], digest[start + 1]]);
        (usize::from(index) % BYTES, 1 << (digest[start + 2] % 8))
    })
}
