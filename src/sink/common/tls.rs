//! TLS configuration shared by the network sinks.

use std::{fs, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier,
    client::WantsClientCert,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};
use rustls_platform_verifier::BuilderVerifierExt;

use crate::{
    error::{Error, Result},
    settings::layer::mask_path,
};

const EXPECTED_CERTS: &str = "expected a PEM file of certificates";
const EXPECTED_KEY: &str =
    "expected a PEM file of a private key (unencrypted PKCS#8, SEC1 or PKCS#1)";

/// A PEM file, with the name and origin of its setting for error messages.
pub(in crate::sink) struct PemFile {
    name: &'static str,
    origin: &'static str,
    path: PathBuf,
}

impl PemFile {
    pub(in crate::sink) fn new(name: &'static str, origin: &'static str, path: PathBuf) -> Self {
        Self { name, origin, path }
    }

    pub(in crate::sink) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        let text = fs::read(&self.path)
            .map_err(|error| self.invalid(format!("{EXPECTED_CERTS}: {error}")))?;
        let result: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
        match result {
            Ok(certs) if certs.is_empty() => {
                Err(self.invalid(format!("{EXPECTED_CERTS}: none found in the file")))
            }
            Ok(certs) => Ok(certs),
            Err(error) => Err(self.invalid(format!("{EXPECTED_CERTS}: {error}"))),
        }
    }

    pub(in crate::sink) fn key(&self) -> Result<PrivateKeyDer<'static>> {
        let text = fs::read(&self.path).map_err(|error| {
            let problem = format!("{EXPECTED_KEY}: {error}");
            Error::setting(self.name, self.origin, mask_path(&self.path), problem)
        })?;
        PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
            pem::Error::NoItemsFound => {
                self.invalid(format!("{EXPECTED_KEY}: none found in the file"))
            }
            // Omit the parser's error, which may quote the key.
            _ => self.invalid(format!("{EXPECTED_KEY}: the file is malformed")),
        })
    }

    pub(in crate::sink) fn invalid(&self, expected: impl Into<String>) -> Error {
        let path = self.path.display().to_string();
        Error::setting(self.name, self.origin, path, expected)
    }
}

/// Trusts the certificates in `ca`, or the system roots if it is `None`. Errors cite `name`.
pub(in crate::sink) fn config_builder(
    name: &str,
    ca: Option<&PemFile>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let to_error = |error: rustls::Error| {
        let expected = format!("not set, and the system root certificates cannot be used: {error}");
        Error::setting(name, "settings", "", expected)
    };
    let builder = provider_builder().map_err(to_error)?;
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

/// Returns a builder that trusts nothing yet.
pub(in crate::sink) fn provider_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, rustls::Error>
{
    // Choose explicitly, because rustls panics if the application compiles in a second provider.
    let provider = CryptoProvider::get_default().cloned();
    let provider = provider.unwrap_or_else(|| Arc::new(aws_lc_rs::default_provider()));
    ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_given_instead_of_its_path_is_not_echoed() {
        let file = PemFile::new(
            "key",
            "settings",
            "-----BEGIN PRIVATE KEY----- hunter2".into(),
        );
        let error = file.key().unwrap_err().to_string();
        assert!(
            error.contains("`key`") && !error.contains("hunter2"),
            "{error}"
        );
    }
}
