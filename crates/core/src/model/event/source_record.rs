//! What an event keeps of the record that it was copied from by `init --from`.

use bson::Bson;

pub const CONTENT_TYPE: &str = "content-type";

/// The header with the whole of a column of headers, if not all of it could be mapped.
pub const UNMAPPED_HEADERS: &str = "unmapped-headers";

/// The parts of a broker's record that an event cannot otherwise express.
#[derive(Clone, Debug, Default)]
pub struct SourceRecord {
    /// Unlike the event's key, this may be binary, empty or long.
    pub key: Option<Bson>,
    /// The value of the [`CONTENT_TYPE`] header, in any case. It may be any text.
    pub content_type: Option<String>,
    /// The headers that are present without a value, rather than absent.
    pub null_headers: Vec<String>,
}

impl SourceRecord {
    /// Returns the approximate memory use in bytes.
    pub(crate) fn size(&self) -> usize {
        let key = match &self.key {
            Some(Bson::String(key)) => key.len(),
            Some(Bson::Binary(key)) => key.bytes.len(),
            _ => 0,
        };
        let texts = self.null_headers.iter().chain(&self.content_type);
        size_of::<Self>() + key + texts.map(String::len).sum::<usize>()
    }
}

/// Returns `true` if the relay sets the header itself, so that no column can be mapped to it.
pub fn is_reserved(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("toa-") || name.starts_with("toa.io/") || name == UNMAPPED_HEADERS
}
