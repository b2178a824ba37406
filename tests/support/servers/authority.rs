//! A throwaway certificate authority for TLS tests.

use std::{fs, path::PathBuf};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::{servers::run, unique};

/// Issues certificates as PEM files in a temporary directory.
#[derive(Serialize, Deserialize)]
pub struct CertAuthority {
    name: String,
    /// The private key, as PEM.
    key: String,
    dir: PathBuf,
    /// Removes `dir`. The directory of a shared authority is removed with that of the run.
    #[serde(skip)]
    _cleanup: Option<TempDir>,
}

/// The PEM files of one certificate.
#[derive(Clone, Serialize, Deserialize)]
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
        let name = unique("authority");
        let key = KeyPair::generate().expect("a key");
        let cert = ca_params(&name)
            .self_signed(&key)
            .expect("a CA certificate");

        let (dir, _cleanup) = if let Some(run) = run::sharing() {
            let dir = tempfile::tempdir_in(&run.dir).expect("a folder");
            (dir.keep(), None)
        } else {
            let dir = tempfile::tempdir().expect("a folder");
            (dir.path().to_owned(), Some(dir))
        };
        fs::write(dir.join("ca.pem"), cert.pem()).expect("ca.pem");

        Self {
            name,
            key: key.serialize_pem(),
            dir,
            _cleanup,
        }
    }

    /// Returns the path of the CA certificate.
    pub fn ca_path(&self) -> PathBuf {
        self.dir.join("ca.pem")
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
        let ca_key = KeyPair::from_pem(&self.key).expect("the CA's key");
        let issuer = Issuer::new(ca_params(&self.name), ca_key);
        let cert = params.signed_by(&key, &issuer).expect("a certificate");

        let write = |kind: &str, content: String| {
            let path = self.dir.join(format!("{name}-{kind}.pem"));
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

fn ca_params(name: &str) -> CertificateParams {
    let mut params = cert_params(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn cert_params(name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|&host| host.into()).collect();
    let mut params = CertificateParams::new(hosts).expect("valid host names");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}
