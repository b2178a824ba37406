//! What the tests share beyond `test_support`, which does not depend on this crate.

mod auth_mongo;
mod collector;
mod library;
mod log;
mod mock_service;
pub mod seeded;
mod service;

pub use auth_mongo::{PASSWORD, start_auth_mongo};
pub use collector::Collector;
pub(crate) use library::with_pool;
pub use library::{DAY, Library};
pub use log::LogCapture;
pub use mock_service::{Behavior, MockSink};
pub use service::{AnyBuilder, Service};

/// Writes an encrypted PKCS#8 key next to the certificates of `authority`. Only its label is real.
pub fn write_encrypted_key(authority: &test_support::CertAuthority) -> std::path::PathBuf {
    let key = std::fs::read_to_string(authority.issue("encrypted", &[]).key).unwrap();
    let path = authority.ca_path().with_file_name("encrypted.pem");
    std::fs::write(&path, key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")).unwrap();
    path
}
