//! TLS as all sinks that connect have it: files of certificates and keys, and whose signature is believed.

use std::{fs, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem, pem::PemObject},
};
use rustls_platform_verifier::BuilderVerifierExt;

use crate::error::{Error, Result};

const EXPECTED_CERTS: &str = "expected a PEM file of certificates";
const EXPECTED_KEY: &str =
    "expected a PEM file of a private key that is not encrypted, PKCS#8, SEC1 or PKCS#1";

/// A file, and the setting that names it.
pub(super) struct PemFile {
    name: &'static str,
    origin: &'static str,
    path: PathBuf,
}

impl PemFile {
    pub(super) fn new(name: &'static str, origin: &'static str, path: PathBuf) -> Self {
        Self { name, origin, path }
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let text = self.read(EXPECTED_CERTS)?;
        let result: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
        match result {
            Ok(certs) if certs.is_empty() => {
                Err(self.invalid(format!("{EXPECTED_CERTS}: there is none in it")))
            }
            Ok(certs) => Ok(certs),
            Err(error) => Err(self.invalid(format!("{EXPECTED_CERTS}: {error}"))),
        }
    }

    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>> {
        let text = self.read(EXPECTED_KEY)?;
        PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                self.invalid(format!("{EXPECTED_KEY}: there is none in it"))
            }
            // Nothing of the file: it is secret.
            _ => self.invalid(format!("{EXPECTED_KEY}: it is damaged")),
        })
    }

    fn read(&self, expected: &str) -> Result<Vec<u8>> {
        fs::read(&self.path).map_err(|error| self.invalid(format!("{expected}: {error}")))
    }

    pub(super) fn invalid(&self, expected: impl Into<String>) -> Error {
        let path = self.path.display().to_string();
        Error::setting(self.name, self.origin, path, expected)
    }
}

/// Those whom the file names, or without one whom the system believes. `name` is the setting that would say it.
pub(super) fn config_builder(
    name: &str,
    ca: Option<&PemFile>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let to_error = |error: rustls::Error| {
        let expected = format!("it is not set, and the certificates of the system: {error}");
        Error::setting(name, "settings", "", expected)
    };
    // Named, because rustls panics where there are two to choose from.
    let provider = CryptoProvider::get_default().cloned();
    // The provider that rustls recommends needs a C compiler to build. A service that wants it installs it as its default.
    #[allow(deprecated)]
    let provider = provider.unwrap_or_else(|| Arc::new(ring::default_provider()));
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(to_error)?;
    let Some(ca) = ca else {
        return builder.with_platform_verifier().map_err(to_error);
    };
    let mut roots = RootCertStore::empty();
    for certificate in ca.certificates()? {
        roots
            .add(certificate)
            .map_err(|error| ca.invalid(format!("{EXPECTED_CERTS}: {error}")))?;
    }
    Ok(builder.with_root_certificates(roots))
}
