//! An event arrives as it was written, or is reported if it cannot.

mod binary;
mod charsets;
mod escaping;
mod integrity;
mod invalid_fields;
mod library;
mod malformed;
mod redaction;

use bson::{Binary, spec::BinarySubtype};

use crate::common::seeded::named_row;

const PROTOBUF: &str = "application/x-protobuf; proto=shop.Order";

/// The id, content type and bytes of each binary event.
fn samples() -> [(&'static str, &'static str, Vec<u8>); 3] {
    [
        ("all", PROTOBUF, Vec::from_iter(0..=255)),
        ("empty", "application/octet-stream", Vec::new()),
        ("untrue", "application/json", b"{ not\nJSON".into()),
    ]
}

fn binary(bytes: &[u8]) -> Binary {
    let (subtype, bytes) = (BinarySubtype::Generic, bytes.into());
    Binary { subtype, bytes }
}
