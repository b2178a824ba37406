//! The parameters of a MySQL URL.

use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};
use toa_outbox_core::{
    error::DECRYPT_KEY,
    settings::query::{
        BOOLEAN, Query,
        Rule::{Apply, Ignore, Number, Refuse},
        Rules,
    },
};

use super::{TlsFiles, parse_options};

/// For `VERIFY_CA`, see the parent module.
const MODES: &[&str] = &[
    "DISABLED disable false 0",
    "PREFERRED",
    r#"REQUIRED require trust skip-verify accept_invalid_certs {"rejectUnauthorized":false}"#,
    r#"VERIFY_IDENTITY VERIFY_CA verify-full verify-ca true 1 strict {"rejectUnauthorized":true}"#,
];

const RULES: &Rules = &[
    ("ssl-mode ssl tls sslaccept", Apply(MODES)),
    ("useSSL", Apply(BOOLEAN)),
    ("requireSSL", Apply(BOOLEAN)),
    (
        "verifyServerCertificate ssl_verify_cert ssl_verify_identity ssl_check_hostname \
         ssl-verify-server-cert",
        Apply(BOOLEAN),
    ),
    ("ssl-ca sslrootcert serverSslCert", Apply(&[])),
    ("ssl-cert", Apply(&[])),
    ("ssl-key", Apply(&[])),
    ("tls-sni-servername", Apply(&[])),
    ("socket socketPath unix_socket", Apply(&[])),
    ("user username", Apply(&[])),
    ("password", Apply(&[])),
    ("statement-cache-capacity", Number),
    (
        "sql_mode foreign_key_checks ssl_disabled auth_plugin usePipelineAuth insecureAuth \
         allowCleartextPasswords allowOldPasswords passwordCharacterEncoding",
        Ignore,
    ),
    (
        "ssl-crl",
        Refuse(&[], "revocation lists are not checked, so remove it"),
    ),
    ("sslpassword", Refuse(&[], DECRYPT_KEY)),
    (
        "sslidentity trustCertificateKeyStoreUrl clientCertificateKeyStoreUrl",
        Refuse(
            &[],
            "give unencrypted PEM files as `ssl-ca`, `ssl-cert` and `ssl-key`",
        ),
    ),
    (
        "allowPublicKeyRetrieval allowNativePasswords",
        Refuse(&["true"], "remove it, and write ssl-mode=VERIFY_IDENTITY"),
    ),
    (
        "enabledTLSProtocols tlsVersions",
        Refuse(
            &["TLSv1.2 TLSv1.2,TLSv1.3 TLSv1,TLSv1.1,TLSv1.2"],
            "remove it, and enforce it on the server",
        ),
    ),
    // Prisma's template has `schema=public`, which it ignores on MySQL.
    (
        "host port database db schema",
        Refuse(
            &["public"],
            "write mysql://user:password@host:port/database",
        ),
    ),
];

/// Returns the options for one host, and its TLS files. With `is_mariadb`, `useSSL` also verifies
/// the server, as in MariaDB's JDBC driver.
pub(super) fn parse(
    url: &str,
    is_mariadb: bool,
) -> Result<(MySqlConnectOptions, TlsFiles), String> {
    let mut query = Query::parse(url, RULES)?;
    // In Prisma, `sslcert` is the server's CA.
    if query.get("ssl-key").is_none() {
        query.rename("ssl-cert", "ssl-ca");
    }
    if query.is("useSSL", "false") && query.get("ssl-mode").is_none() {
        query.add("ssl-mode", "DISABLED", RULES)?;
    }

    let mut options: MySqlConnectOptions = parse_options(&query)?;
    if let Some(user) = query.get("user") {
        options = options.username(&user);
    }
    if let Some(password) = query.get("password") {
        options = options.password(&password);
    }

    let mode = tls_mode(&query, options.get_ssl_mode(), is_mariadb)?;

    let path = |name| query.get(name).map(String::from);
    let files = TlsFiles {
        ca: path("ssl-ca"),
        cert: path("ssl-cert"),
        key: path("ssl-key"),
    };
    let setters = [
        MySqlConnectOptions::ssl_ca_from_pem,
        MySqlConnectOptions::ssl_client_cert_from_pem,
        MySqlConnectOptions::ssl_client_key_from_pem,
    ];
    Ok((files.reencode(options.ssl_mode(mode), setters), files))
}

/// Raises `mode` to what the other TLS parameters imply. Fails if the URL contradicts itself.
///
/// `is_mariadb` is `true` for a URL of MariaDB's JDBC driver, in which `useSSL` also verifies the
/// server unless a mode is given.
fn tls_mode(
    query: &Query<'_>,
    mode: MySqlSslMode,
    is_mariadb: bool,
) -> Result<MySqlSslMode, &'static str> {
    let has = |name| query.get(name).is_some();
    let is_on = |name| query.is(name, "true");
    if has("ssl-cert") != has("ssl-key") {
        return Err("set `ssl-cert` and `ssl-key` together; the server's CA is `ssl-ca`");
    }

    // A CA implies a check of the host name too. sqlx also trusts the system roots, so it would
    // otherwise accept any publicly issued certificate.
    let must_verify = has("ssl-ca")
        || is_on("verifyServerCertificate")
        || (is_mariadb && is_on("useSSL") && !has("ssl-mode"));
    let needs_tls = must_verify
        || has("ssl-cert")
        || has("tls-sni-servername")
        || is_on("useSSL")
        || is_on("requireSSL");
    let is_optional = matches!(mode, MySqlSslMode::Disabled | MySqlSslMode::Preferred);

    // Only the default mode may be raised from optional. An explicit one is a contradiction.
    if needs_tls && is_optional && has("ssl-mode") {
        Err("TLS is configured, but not required; write ssl-mode=VERIFY_IDENTITY")
    } else if must_verify {
        Ok(MySqlSslMode::VerifyIdentity)
    } else if needs_tls && matches!(mode, MySqlSslMode::Preferred) {
        Ok(MySqlSslMode::Required)
    } else {
        Ok(mode)
    }
}
