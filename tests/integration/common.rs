//! What the tests share beyond `test_support`, which does not depend on this crate.

mod auth_mongo;
mod collector;
mod library;
mod log;
pub mod message_ids;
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

/// Writes a certificate of X.509 version 1, as `openssl x509 -req` made them before OpenSSL 3.2,
/// and then an unrelated key.
pub fn write_version_1_bundle(authority: &test_support::CertAuthority) -> std::path::PathBuf {
    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBHzCBxQIUOPXLvxGDnCAxmIXMEPCLSjcCQmAwCgYIKoZIzj0EAwIwETEPMA0G
A1UEAwwGY2xpZW50MCAXDTI3MDEwNjA1NDc0N1oYDzIxMjYxMjEzMDU0NzQ3WjAR
MQ8wDQYDVQQDDAZjbGllbnQwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAS8LhV6
szBz5eeujesGagYWA5HlJgvNgwdP4iYhpAPyJsu0lnAM5GfbIv8Nx8+eMZhOycXg
dvW1KnuKy4wOJVLvMAoGCCqGSM49BAMCA0kAMEYCIQCNWEKpLIjy+i4pk8hez3r2
z6orwx8KNua/j6HFdkSk9wIhAMZUG9n8VgDnfi6v6/FB+n2w49jpKi9WIeGLmgEb
3jcm
-----END CERTIFICATE-----
";
    let key = std::fs::read_to_string(authority.issue("old", &[]).key).unwrap();
    let path = authority.ca_path().with_file_name("version-1.pem");
    std::fs::write(&path, CERTIFICATE.to_owned() + &key).unwrap();
    path
}

/// Returns `text` as Windows saves it: with CRLF and a byte order mark, in UTF-8 and in UTF-16.
pub fn as_saved_on_windows(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

/// Writes the copies of a file that [`as_saved_on_windows`] gives, and returns their paths.
pub fn copy_as_saved_on_windows(path: &std::path::Path) -> [String; 2] {
    let [utf8, utf16] = as_saved_on_windows(&std::fs::read_to_string(path).unwrap());
    [("utf8", utf8), ("utf16", utf16)].map(|(extension, bytes)| {
        let copy = path.with_extension(extension);
        std::fs::write(&copy, bytes).unwrap();
        copy.display().to_string()
    })
}
