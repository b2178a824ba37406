//! What several features of this package share.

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
