//! TLS configuration shared by the network sinks.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};
use rustls_platform_verifier::BuilderVerifierExt;
use serde::Deserialize;
use toa_outbox_core::{
    error::{DECRYPT_KEY, Error, Result, old_certificate_remedy},
    settings::layer::mask_path,
    util::text_file::read_pem,
};

const EXPECTED_KEY: &str =
    "expected a PEM file of a private key (unencrypted PKCS#8, SEC1 or PKCS#1)";

/// The paths of PEM files.
///
/// Errors name a setting by its `origin`, and by a `prefix` followed by the name of the field.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Tls {
    /// The trusted CA certificates. `None` uses the system roots.
    pub(crate) ca: Option<PathBuf>,
    /// The client certificate.
    pub(crate) cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub(crate) key: Option<PathBuf>,
}

impl Tls {
    pub(crate) fn set_client_cert(&mut self, cert: PathBuf, key: PathBuf) {
        self.cert = Some(cert);
        self.key = Some(key);
    }

    /// Returns the paths that are set.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.ca, &self.cert, &self.key].into_iter().flatten()
    }

    /// Fails with `problem` if a path is set. For connections without TLS.
    pub(crate) fn forbid(&self, origin: &'static str, prefix: &str, problem: &str) -> Result<()> {
        let first = self.files(origin, prefix).into_iter().flatten().next();
        first.map_or(Ok(()), |file| Err(file.invalid(problem)))
    }

    /// Builds a client configuration from the current contents of the files. Blocks.
    ///
    /// Errors name the setting with `prefix`, as in `oauth_ca`, and give `origin` as its location.
    pub(crate) fn load(&self, origin: &'static str, prefix: &str) -> Result<ClientConfig> {
        let [ca, cert, key] = self.files(origin, prefix);
        let identity = match (cert, key) {
            (Some(cert), None) => return Err(cert.invalid("also set the matching private key")),
            (None, Some(key)) => return Err(key.invalid("also set the matching certificate")),
            (cert, key) => cert.zip(key),
        };

        let no_roots = |error: rustls::Error| {
            let expected =
                format!("not set, and the system root certificates cannot be used: {error}");
            Error::setting(format!("{prefix}ca"), "settings", "", expected)
        };
        let builder = provider_builder().map_err(no_roots)?;
        let builder = match ca {
            Some(ca) => builder.with_root_certificates(ca.roots()?),
            None => builder.with_platform_verifier().map_err(no_roots)?,
        };

        let Some((cert, key)) = identity else {
            return Ok(builder.with_no_client_auth());
        };

        // A prefixed setting has several spellings, so describe it instead of naming it.
        let owner = match prefix {
            "" => "`cert`",
            _ => "the client certificate",
        };
        builder
            .with_client_auth_cert(cert.certificates()?, key.key()?)
            .map_err(|error| match old_certificate_remedy(&error) {
                Some(remedy) => cert.invalid(remedy),
                None => key.invalid(format!("expected the private key of {owner}: {error}")),
            })
    }

    fn files(&self, origin: &'static str, prefix: &str) -> [Option<PemFile<'_>>; 3] {
        [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)].map(|(field, path)| {
            let name = format!("{prefix}{field}");
            let path = path.as_deref()?;
            Some(PemFile { name, origin, path })
        })
    }
}

/// A PEM file, with the name and origin of its setting for error messages.
struct PemFile<'a> {
    name: String,
    origin: &'static str,
    path: &'a Path,
}

impl PemFile<'_> {
    fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots
                .add(certificate)
                .map_err(|error| self.not_certs(error))?;
        }
        Ok(roots)
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let text = read_pem(self.path).map_err(|error| self.not_certs(error))?;
        let result: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        match result {
            Ok(certs) if certs.is_empty() => Err(self.not_certs("none found in the file")),
            result => result.map_err(|error| self.not_certs(error)),
        }
    }

    fn not_certs(&self, problem: impl Display) -> Error {
        self.invalid(format!("expected a PEM file of certificates: {problem}"))
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>> {
        let text = read_pem(self.path).map_err(|error| {
            let problem = format!("{EXPECTED_KEY}: {error}");
            Error::setting(&self.name, self.origin, mask_path(self.path), problem)
        })?;
        if text.contains("ENCRYPTED") {
            return Err(self.invalid(format!("the key is encrypted; {DECRYPT_KEY}")));
        }

        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                self.invalid(format!("{EXPECTED_KEY}: none found in the file"))
            }
            // Omit the parser's error, which may quote the key.
            _ => self.invalid(format!("{EXPECTED_KEY}: the file is malformed")),
        })
    }

    fn invalid(&self, expected: impl Into<String>) -> Error {
        let path = self.path.to_string_lossy();
        // A user may have set the contents of a file instead of its path.
        let is_key = path.contains("PRIVATE KEY");
        let value = if is_key { "…" } else { &*path };
        Error::setting(&self.name, self.origin, value, expected)
    }
}

/// Returns a builder that trusts nothing yet.
pub(crate) fn provider_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, rustls::Error>
{
    // Choose explicitly, because rustls panics if the application compiles in a second provider.
    let provider = CryptoProvider::get_default()
        .cloned()
        .unwrap_or_else(|| Arc::new(aws_lc_rs::default_provider()));
    ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_given_instead_of_its_path_is_not_echoed() {
        let file = PemFile {
            name: "key".into(),
            origin: "settings",
            path: Path::new("-----BEGIN PRIVATE KEY----- hunter2"),
        };
        let error = file.key().unwrap_err().to_string();
        assert!(
            error.contains("`key`") && !error.contains("hunter2"),
            "{error}"
        );
    }

    #[test]
    fn misplaced_key_is_not_echoed() {
        let key = || Some(PathBuf::from("-----BEGIN PRIVATE KEY----- hunter2"));
        for (cert, key) in [(None, key()), (key(), None)] {
            let tls = Tls {
                ca: None,
                cert,
                key,
            };
            let unpaired = tls.load("settings", "").unwrap_err();
            let unused = tls.forbid("settings", "", "no TLS").unwrap_err();
            let errors = format!("{unpaired} {unused}");
            assert!(!errors.contains("hunter2"), "{errors}");
        }
    }
}
