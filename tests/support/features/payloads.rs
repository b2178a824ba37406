//! Helpers for the tests in `payloads`.

use bson::{Binary, spec::BinarySubtype};

pub const PROTOBUF: &str = "application/x-protobuf; proto=shop.Order";

/// The id, content type and bytes of each binary event.
pub fn samples() -> [(&'static str, &'static str, Vec<u8>); 3] {
    [
        ("all", PROTOBUF, Vec::from_iter(0..=255)),
        ("empty", "application/octet-stream", Vec::new()),
        ("untrue", "application/json", b"{ not\nJSON".into()),
    ]
}

pub fn binary(bytes: &[u8]) -> Binary {
    let (subtype, bytes) = (BinarySubtype::Generic, bytes.into());
    Binary { subtype, bytes }
}
