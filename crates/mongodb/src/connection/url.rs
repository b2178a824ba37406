//! Parses a connection string that may be written for another driver.
//!
//! See <https://github.com/mongodb/specifications/blob/master/source/uri-options/uri-options.md>.

use mongodb::options::ConnectionString;
use toa_outbox_core::{
    error::DECRYPT_KEY,
    settings::query::{
        BOOLEAN, Query,
        Rule::{Apply, Ignore, Number, Refuse},
        Rules,
    },
};

const INVALID_URL: &str = "expected a connection string such as \
    mongodb://user:password@host/?replicaSet=rs0, with user and password percent-encoded";

const NO_CLOUD_AUTH: &str = "this build cannot log in with a cloud identity; use a released \
    binary, or build with `--features mongodb-cloud-auth`";

const MECHANISMS: &[&str] = &[
    "DEFAULT",
    "SCRAM-SHA-256",
    "SCRAM-SHA-1",
    "MONGODB-X509",
    "MONGODB-AWS",
    "MONGODB-OIDC",
    "PLAIN",
];

/// Omits read and write concerns and read preferences, because the relay chooses its own.
const RULES: &Rules = &[
    ("replicaSet", Apply(&[])),
    ("directConnection", Apply(BOOLEAN)),
    ("loadBalanced", Apply(BOOLEAN)),
    ("srvServiceName", Apply(&[])),
    ("srvMaxHosts", Number),
    ("appName", Apply(&[])),
    ("authSource", Apply(&[])),
    ("authMechanism", Apply(MECHANISMS)),
    ("authMechanismProperties", Apply(&[])),
    ("tls ssl", Apply(BOOLEAN)),
    (
        "tlsCAFile sslCA ssl_ca_certs sslCertificateAuthorityFile",
        Apply(&[]),
    ),
    (
        "tlsCertificateKeyFile sslClientCertificateKeyFile",
        Apply(&[]),
    ),
    (
        "tlsInsecure tlsAllowInvalidCertificates sslInsecure",
        Apply(BOOLEAN),
    ),
    (
        "tlsAllowInvalidHostnames sslInvalidHostNameAllowed",
        Apply(BOOLEAN),
    ),
    ("retryReads", Apply(BOOLEAN)),
    ("retryWrites", Apply(BOOLEAN)),
    ("maxPoolSize", Number),
    ("maxConnecting", Number),
    ("maxIdleTimeMS", Number),
    ("connectTimeoutMS", Number),
    ("serverSelectionTimeoutMS", Number),
    ("heartbeatFrequencyMS", Number),
    ("localThresholdMS", Number),
    ("serverMonitoringMode", Apply(&[])),
    (
        "minPoolSize checkKeys gssapiServiceName sslValidate tlsDisableOCSPEndpointCheck \
         tlsDisableCertificateRevocationCheck",
        Ignore,
    ),
    (
        "tlsCertificateKeyFilePassword sslClientCertificateKeyPassword",
        Refuse(&[], DECRYPT_KEY),
    ),
    (
        "tlsCertificateFile tlsPrivateKeyFile sslCert sslKey",
        Refuse(
            &[],
            "give the certificate and its key in one PEM file, as `tlsCertificateKeyFile`",
        ),
    ),
    (
        "tlsCRLFile",
        Refuse(&[], "revocation lists are not checked, so remove it"),
    ),
    ("dbName", Refuse(&[], "write mongodb://host/NAME")),
];

pub(super) fn parse(url: &str) -> Result<ConnectionString, String> {
    let parsed = select_options(url)
        .and_then(|url| ConnectionString::parse(url).map_err(|error| error.kind.to_string()));

    // Errors about the part before the options may quote the password.
    let (base, _) = url.split_once('?').unwrap_or((url, ""));
    match parsed {
        Ok(parsed) if !cfg!(feature = "cloud-auth") && needs_metadata(&parsed) => {
            Err(NO_CLOUD_AUTH.into())
        }
        Ok(parsed) => Ok(parsed),
        // The driver names its own feature for MONGODB-AWS.
        Err(problem) if problem.contains("aws-auth") => Err(NO_CLOUD_AUTH.into()),
        Err(_) if ConnectionString::parse(base).is_err() => Err(INVALID_URL.into()),
        Err(problem) => Err(format!("correct the connection string: {problem}")),
    }
}

/// Returns `url` with only options that the Rust driver accepts.
fn select_options(url: &str) -> Result<String, String> {
    let mut query = Query::parse(url, RULES)?;
    // Other drivers read these as "no preference".
    for (name, value) in [("authMechanism", "DEFAULT"), ("maxPoolSize", "0")] {
        if query.is(name, value) {
            query.remove(name);
        }
    }

    if query.is("tls", "false") {
        query.remove("tlsInsecure");
    } else if query.is("tlsAllowInvalidHostnames", "true") && !query.is("tlsInsecure", "true") {
        let problem = "parameter `tlsAllowInvalidHostnames` is not supported; remove it, and use \
                       host names that the server's certificate lists";
        return Err(problem.into());
    }

    // In PyMongo, this option turns TLS on.
    if query.get("tlsAllowInvalidHostnames").is_some() && query.get("tls").is_none() {
        query.add("tls", "true", RULES)?;
    }
    query.remove("tlsAllowInvalidHostnames");
    Ok(query.to_url())
}

/// Returns `true` if the OIDC token comes from a metadata service. On Kubernetes it is a file,
/// which the driver reads in every build.
fn needs_metadata(url: &ConnectionString) -> bool {
    url.credential
        .as_ref()
        .and_then(|credential| credential.mechanism_properties.as_ref())
        .is_some_and(|properties| matches!(properties.get_str("ENVIRONMENT"), Ok("azure" | "gcp")))
}
