//! TLS configuration for AMQP connections.
//!
//! Files are validated at startup and reloaded for each connection, so renewals need no restart. An
//! invalid renewal fails that connection attempt, which is retried.

use std::{io, sync::Arc};

use rustls::{AlertDescription as Alert, CertificateError, ClientConfig};
use toa_outbox_core::{
    error::{Result, old_certificate_remedy},
    settings::Settings,
};

use crate::common::{connect::ConnectFailure, tls::Tls};

/// The origin and the prefix of the settings in errors.
const ORIGIN: &str = "settings";
const PREFIX: &str = "amqp_";

/// The certificate files of an AMQP connection.
pub(super) struct AmqpTls(Tls);

impl AmqpTls {
    /// Fails if a file is invalid, or if files are configured but no URI uses `amqps`.
    pub(super) fn new(settings: &Settings, is_secure: bool) -> Result<Self> {
        let tls = Tls {
            ca: settings.amqp_ca.clone(),
            cert: settings.amqp_cert.clone(),
            key: settings.amqp_key.clone(),
        };

        if is_secure {
            tls.load(ORIGIN, PREFIX)?;
        } else {
            tls.forbid(ORIGIN, PREFIX, "certificates require an amqps:// URI")?;
        }
        Ok(Self(tls))
    }

    /// Builds a TLS configuration from the current file contents.
    pub(super) fn load(&self) -> Result<Arc<ClientConfig>> {
        self.0.load(ORIGIN, PREFIX).map(Arc::new)
    }
}

/// Describes a TLS error and suggests a fix. Returns `None` for other errors, or if the peer does
/// not speak TLS.
pub(super) fn describe_error(error: &io::Error) -> Option<ConnectFailure> {
    let error: &rustls::Error = error.get_ref()?.downcast_ref()?;
    let text = error.to_string();

    let (cause, remedy): (&str, _) = match error {
        rustls::Error::InvalidMessage(_) => return None,
        rustls::Error::InvalidCertificate(problem) => match problem {
            // `BadSignature` occurs if a different CA with the same name is trusted.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => (
                &text,
                "configure the CA that issued the broker's certificate",
            ),
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                (&text, "use a host name listed in the broker's certificate")
            }
            // Omit rustls's text, whose timestamp would defeat log throttling.
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => (
                "the broker's certificate has expired",
                "renew it or check the system clock",
            ),
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => (
                "the broker's certificate is not valid yet",
                "check the system clock",
            ),
            _ => (
                &text,
                old_certificate_remedy(error).unwrap_or("fix the broker's certificate"),
            ),
        },
        rustls::Error::AlertReceived(alert) if is_client_cert_alert(*alert) => (
            &format!("{error}: the broker rejected the client certificate"),
            "check the certificate and key settings",
        ),
        _ => (&text, "check the TLS settings and the broker's log"),
    };

    Some(ConnectFailure::new(format!("TLS: {cause}"), remedy))
}

/// Returns `true` if the alert can indicate a missing or rejected client certificate.
fn is_client_cert_alert(alert: Alert) -> bool {
    matches!(
        alert,
        Alert::CertificateRequired
            | Alert::HandshakeFailure
            | Alert::NoCertificate
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied
    )
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use base64::{Engine, engine::general_purpose::STANDARD};
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    struct TestDir(tempfile::TempDir);

    impl TestDir {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn file(&self, name: &str, content: impl AsRef<[u8]>) -> Option<PathBuf> {
            let path = self.0.path().join(name);
            fs::write(&path, content).unwrap();
            Some(path)
        }
    }

    fn self_signed() -> (String, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["localhost".into()]).unwrap();
        (params.self_signed(&key).unwrap().pem(), key)
    }

    fn error_text(settings: &Settings) -> String {
        AmqpTls::new(settings, true).err().unwrap().to_string()
    }

    #[test]
    fn accepts_pkcs8_and_sec1_keys() {
        let dir = TestDir::new();
        let (cert, key) = self_signed();
        let der = key.serialize_der();
        // A P-256 PKCS#8 key ends with its SEC1 form, which is 109 bytes without the curve.
        let sec1 = STANDARD.encode(&der[der.len() - 109..]);
        let sec1 =
            format!("-----BEGIN EC PRIVATE KEY-----\n{sec1}\n-----END EC PRIVATE KEY-----\n");

        for key in [key.serialize_pem(), sec1] {
            let mut settings = Settings::default();
            settings.amqp_ca = dir.file("ca", &cert);
            settings.amqp_cert = dir.file("cert", &cert);
            settings.amqp_key = dir.file("key", key);

            let config = AmqpTls::new(&settings, true).unwrap().load().unwrap();
            assert!(config.client_auth_cert_resolver.has_certs());
        }
    }

    #[test]
    fn invalid_file_error_names_setting_without_contents() {
        let dir = TestDir::new();
        let (cert, key) = self_signed();
        let (_, other) = self_signed();
        let cert_file = dir.file("cert", &cert);
        let key_file = dir.file("key", key.serialize_pem());
        let empty = dir.file("empty", "");
        let truncated = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n";
        let secret = "-----BEGIN PRIVATE KEY-----\nhunter2!\n-----END PRIVATE KEY-----\n";

        let ca = |amqp_ca| {
            let mut settings = Settings::default();
            settings.amqp_ca = amqp_ca;
            settings
        };
        let client_auth = |amqp_cert, amqp_key| {
            let mut settings = Settings::default();
            settings.amqp_cert = amqp_cert;
            settings.amqp_key = amqp_key;
            settings
        };

        let cases = [
            (ca(Some("/no/such/file".into())), "_ca", "No such file"),
            (ca(Some("/".into())), "_ca", "directory"),
            (ca(empty.clone()), "_ca", "none found in the file"),
            (ca(key_file.clone()), "_ca", "none found in the file"),
            (ca(dir.file("torn", truncated)), "_ca", "BadEncoding"),
            (
                client_auth(cert_file.clone(), None),
                "_cert",
                "matching private key",
            ),
            (
                client_auth(None, key_file.clone()),
                "_key",
                "matching certificate",
            ),
            (
                client_auth(empty.clone(), key_file),
                "_cert",
                "none found in the file",
            ),
            (
                client_auth(cert_file.clone(), empty),
                "_key",
                "none found in the file",
            ),
            (
                client_auth(cert_file.clone(), dir.file("secret", secret)),
                "_key",
                "malformed",
            ),
            (
                client_auth(cert_file, dir.file("other", other.serialize_pem())),
                "_key",
                "KeyMismatch",
            ),
        ];

        for (settings, name, reason) in cases {
            let text = error_text(&settings);
            println!("{text}");
            assert!(text.contains(&format!("amqp{name}` ")), "{text}");
            assert!(text.contains(reason) && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn certificates_require_amqps() {
        let mut settings = Settings::default();
        settings.amqp_ca = Some("ca.pem".into());
        let error = AmqpTls::new(&settings, false).err().unwrap();
        assert!(error.to_string().contains("amqps://"), "{error}");
    }

    #[test]
    fn renewed_files_are_reloaded() {
        let dir = TestDir::new();
        let (cert, key) = self_signed();
        let mut settings = Settings::default();
        settings.amqp_ca = dir.file("ca", &cert);
        settings.amqp_cert = dir.file("cert", &cert);
        settings.amqp_key = dir.file("key", key.serialize_pem());
        let tls = AmqpTls::new(&settings, true).unwrap();

        let (_, other) = self_signed();
        dir.file("key", other.serialize_pem());
        assert!(tls.load().is_err(), "the key no longer matches");

        dir.file("key", key.serialize_pem());
        assert!(tls.load().is_ok());
    }
}
