//! The parameters of a MySQL URL.

use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use super::{POOL_PARAMS, parse_options};
use crate::settings::query::{
    Query,
    Rule::{Apply, Ignore, Number, Refuse},
    Rules,
};

const MODES: &[&str] = &[
    "DISABLED",
    "PREFERRED",
    "REQUIRED",
    "VERIFY_CA",
    "VERIFY_IDENTITY",
];

const RULES: &Rules = &[
    ("ssl-mode", Apply(MODES)),
    ("ssl-ca sslrootcert", Apply(&[])),
    ("ssl-cert", Apply(&[])),
    ("ssl-key", Apply(&[])),
    ("tls-sni-servername", Apply(&[])),
    ("socket socketPath unix_socket", Apply(&[])),
    ("statement-cache-capacity", Number),
    (POOL_PARAMS, Ignore),
    // The relay always uses utf8mb4 and UTC.
    (
        "charset encoding collation set-names characterEncoding characterSetResults \
         connectionCollation useUnicode timezone serverTimezone connectionTimeZone loc \
         parseTime dateStrings",
        Ignore,
    ),
    (
        "timeout readTimeout writeTimeout reconnect autoReconnect waitForConnections queueLimit \
         enableKeepAlive compress multiStatements multipleStatements allowMultiQueries \
         interpolateParams cachePrepStmts useServerPrepStmts rewriteBatchedStatements \
         supportBigNumbers bigNumberStrings decimalNumbers zeroDateTimeBehavior serverVersion",
        Ignore,
    ),
    (
        "ssl tls useSSL requireSSL verifyServerCertificate sslaccept ssl_disabled ssl_verify_cert \
         ssl_verify_identity ssl_check_hostname ssl-verify-server-cert",
        Refuse(
            &[],
            "replace it with ssl-mode=VERIFY_IDENTITY, REQUIRED (unverified) or DISABLED",
        ),
    ),
    (
        "sslidentity sslpassword trustCertificateKeyStoreUrl clientCertificateKeyStoreUrl",
        Refuse(
            &[],
            "give unencrypted PEM files as `ssl-ca`, `ssl-cert` and `ssl-key`",
        ),
    ),
    (
        "allowPublicKeyRetrieval",
        Refuse(&["true"], "remove it, and write ssl-mode=VERIFY_IDENTITY"),
    ),
    (
        "user password host port database schema",
        Refuse(&[], "write mysql://user:password@host:port/database"),
    ),
];

pub(super) fn parse(url: &str) -> Result<MySqlConnectOptions, String> {
    let query = Query::parse(url, RULES)?;
    let options: MySqlConnectOptions = parse_options(&query)?;
    let has = |name| query.get(name).is_some();
    if has("ssl-cert") != has("ssl-key") {
        return Err("set `ssl-cert` and `ssl-key` together; the server's CA is `ssl-ca`".into());
    }
    let needs_tls = has("ssl-ca") || has("ssl-cert") || has("tls-sni-servername");
    let mode = match options.get_ssl_mode() {
        MySqlSslMode::Disabled | MySqlSslMode::Preferred if needs_tls && has("ssl-mode") => {
            let problem = "TLS is configured, but not required; write ssl-mode=VERIFY_IDENTITY";
            return Err(problem.into());
        }
        // See the parent module.
        _ if has("ssl-ca") => MySqlSslMode::VerifyIdentity,
        MySqlSslMode::VerifyCa => MySqlSslMode::VerifyIdentity,
        MySqlSslMode::Preferred if needs_tls => MySqlSslMode::Required,
        mode => mode,
    };
    Ok(options.ssl_mode(mode))
}
