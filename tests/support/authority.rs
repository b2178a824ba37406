//! A throwaway certificate authority for TLS tests.

use std::{fs, path::PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

use super::unique;

/// Issues certificates as PEM files in a temporary directory.
pub struct CertAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

/// The PEM files of one certificate.
#[derive(Clone)]
pub struct Identity {
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The certificate and key in one file, as MongoDB requires.
    pub bundle: PathBuf,
}

impl Default for CertAuthority {
    fn default() -> Self {
        Self::new()
    }
}

impl CertAuthority {
    /// Creates a self-signed CA.
    pub fn new() -> Self {
        let mut params = cert_params(&unique("authority"), &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let issuer =
            CertifiedIssuer::self_signed(params, key).expect("a self-signed CA certificate");
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("ca.pem"), issuer.pem()).expect("ca.pem");
        Self { issuer, dir }
    }

    /// Returns the path of the CA certificate.
    pub fn ca_path(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// Issues a certificate for `hosts`, overwriting any earlier one with the same name.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Identity {
        self.sign(name, cert_params(name, hosts))
    }

    /// Issues a certificate that expired in 2021.
    pub fn issue_expired(&self, name: &str, hosts: &[&str]) -> Identity {
        let mut params = cert_params(name, hosts);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
        self.sign(name, params)
    }

    fn sign(&self, name: &str, params: CertificateParams) -> Identity {
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        let write = |kind: &str, content: String| {
            let path = self.dir.path().join(format!("{name}-{kind}.pem"));
            fs::write(&path, content).expect("a writable PEM file");
            path
        };
        Identity {
            cert: write("cert", cert.pem()),
            key: write("key", key.serialize_pem()),
            bundle: write("both", cert.pem() + &key.serialize_pem()),
        }
    }
}

fn cert_params(name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|&host| host.into()).collect();
    let mut params = CertificateParams::new(hosts).expect("valid host names");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}
