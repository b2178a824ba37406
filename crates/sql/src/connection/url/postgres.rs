//! The parameters of a PostgreSQL URL, and the environment variables of libpq.

use std::env;

use sqlx::postgres::{PgConnectOptions, PgSslMode};
use toa_outbox_core::{
    error::DECRYPT_KEY,
    settings::query::{
        Query,
        Rule::{Apply, Ignore, Number, Refuse},
        Rules,
    },
};

use super::{TlsFiles, parse_options};

/// `allow` would make sqlx never try TLS. For `verify-ca`, see the parent module.
const MODES: &[&str] = &[
    "disable false 0",
    "prefer allow",
    "require no-verify",
    "verify-full verify-ca true 1",
];

const RULES: &Rules = &[
    ("sslmode", Apply(MODES)),
    ("ssl", Apply(MODES)),
    ("sslaccept", Apply(&["strict", "accept_invalid_certs"])),
    (
        "sslfactory",
        Apply(&["org.postgresql.ssl.NonValidatingFactory"]),
    ),
    ("sslrootcert ssl-ca", Apply(&[])),
    ("sslcert", Apply(&[])),
    ("sslkey", Apply(&[])),
    ("host", Apply(&[])),
    ("hostaddr", Apply(&[])),
    ("port", Number),
    ("dbname database", Apply(&[])),
    ("user username", Apply(&[])),
    ("password", Apply(&[])),
    ("schema currentSchema search_path", Apply(&[])),
    ("application_name", Apply(&[])),
    ("options", Apply(&[])),
    ("statement-cache-capacity", Number),
    ("sslcompression krbsrvname gsslib gssdelegation", Ignore),
    ("requiressl", Refuse(&["0"], "write sslmode=require")),
    (
        "channel_binding gssencmode",
        Refuse(&["disable", "prefer"], AUTHENTICATE),
    ),
    ("require_auth requirepeer", Refuse(&[], AUTHENTICATE)),
    ("sslpassword", Refuse(&[], DECRYPT_KEY)),
    (
        "sslidentity",
        Refuse(&[], "give unencrypted PEM files as `sslcert` and `sslkey`"),
    ),
    (
        "sslcrl sslcrldir",
        Refuse(&[], "revocation lists are not checked, so remove it"),
    ),
    (
        "ssl_min_protocol_version",
        Refuse(&["TLSv1", "TLSv1.1", "TLSv1.2"], ON_SERVER),
    ),
    ("ssl_max_protocol_version", Refuse(&["TLSv1.3"], ON_SERVER)),
    ("sslcertmode", Refuse(&["allow"], ON_SERVER)),
    (
        "sslsni",
        Refuse(&["1"], "the host name is always sent, so remove it"),
    ),
    (
        "sslnegotiation",
        Refuse(&["postgres"], "remove it, and write sslmode=verify-full"),
    ),
    (
        "target_session_attrs targetServerType",
        Refuse(
            &["any read-write primary master preferPrimary prefer-standby preferSecondary"],
            "the relay needs the primary, so remove it",
        ),
    ),
    (
        "service",
        Refuse(&[], "put the service's settings in the URL"),
    ),
    ("passfile", Refuse(&[], "set PGPASSFILE")),
];

const AUTHENTICATE: &str = "remove it, and authenticate the server with sslmode=verify-full";
const ON_SERVER: &str = "remove it, and enforce it on the server";

/// Variables that stand in for a missing parameter. sqlx ignores these, or their invalid values.
const VARIABLES: [(&str, &str); 14] = [
    ("PGSSLMODE", "sslmode"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGSERVICE", "service"),
];

/// Parses the URL of one host, and fills in what it omits from the environment. Returns the
/// options, the schema if the URL names one, and the TLS files.
pub(super) fn parse(url: &str) -> Result<(PgConnectOptions, Option<String>, TlsFiles), String> {
    let mut query = Query::parse(url, RULES)?;

    // JDBC's `sslfactory`, of which `RULES` allows only the non-validating one, means TLS without
    // verification. As in JDBC, `sslmode` overrides it and `ssl`: `rename` keeps an existing value.
    if query.get("sslfactory").is_some() && query.get("sslmode").is_none() {
        query.add("sslmode", "require", RULES)?;
    }
    query.rename("ssl", "sslmode");

    // In Prisma's URLs, `sslcert` is the server's CA. Without a key, it cannot be a client's.
    if query.get("sslkey").is_none() && read_variable("PGSSLKEY").is_none() {
        query.rename("sslcert", "sslrootcert");
    }

    // Note this before `PGSSLMODE` can fill it in.
    let has_own_mode = query.get("sslmode").is_some();
    for (variable, name) in VARIABLES {
        if query.get(name).is_none()
            && let Some(value) = read_variable(variable)
        {
            query
                .add(name, &value, RULES)
                .map_err(|problem| format!("{variable} is set, and its {problem}"))?;
        }
    }

    if query.get("host").is_some_and(|host| host.contains(',')) {
        return Err("list several hosts as postgres://user@one:5432,two:5432/database".into());
    }

    let (options, files) = require_tls(parse_options(&query)?, &query, has_own_mode)?;
    let setters = [
        PgConnectOptions::ssl_root_cert_from_pem,
        PgConnectOptions::ssl_client_cert_from_pem,
        PgConnectOptions::ssl_client_key_from_pem,
    ];
    let schema = query.get("schema").map(String::from);
    Ok((files.reencode(options, setters), schema, files))
}

/// Raises the TLS mode to what the certificates and the other parameters imply. Fails if they
/// contradict the mode. `has_own_mode` is `true` if the URL sets it, rather than a variable.
fn require_tls(
    mut options: PgConnectOptions,
    query: &Query<'_>,
    has_own_mode: bool,
) -> Result<(PgConnectOptions, TlsFiles), &'static str> {
    let mode = options.get_ssl_mode();
    let is_optional = matches!(mode, PgSslMode::Disable | PgSslMode::Prefer);

    // A URL that does not require TLS overrides the certificates of the environment.
    let ignores_variables = has_own_mode && is_optional;
    let file = |name, variable| {
        let inherited = read_variable(variable).filter(|_| !ignores_variables);
        query.get(name).map(String::from).or(inherited)
    };
    let mut ca = file("sslrootcert", "PGSSLROOTCERT");
    let cert = file("sslcert", "PGSSLCERT");
    let key = file("sslkey", "PGSSLKEY");
    if cert.is_some() != key.is_some() {
        return Err("set `sslcert` and `sslkey` together; the server's CA is `sslrootcert`");
    }

    // A CA implies a check of the host name too, because sqlx also trusts the system roots.
    // `sslaccept` is Prisma's parameter. `ssl=true` reads as `verify-full`, and is still present
    // only if `sslmode` overrides it.
    let must_verify = ca.is_some() || query.is("sslaccept", "strict");
    let needs_tls = must_verify || cert.is_some() || query.is("ssl", "verify-full");
    if needs_tls && is_optional && query.get("sslmode").is_some() {
        return Err("TLS is configured, but not required; write sslmode=verify-full");
    }

    // In libpq, `system` means the system roots. sqlx would take it for a path, so add no CA.
    if ca.take_if(|ca| ca == "system").is_some() {
        options = options.ssl_root_cert_from_pem(Vec::new());
    }
    if must_verify {
        options = options.ssl_mode(PgSslMode::VerifyFull);
    } else if needs_tls && matches!(mode, PgSslMode::Prefer) {
        options = options.ssl_mode(PgSslMode::Require);
    }
    Ok((options, TlsFiles { ca, cert, key }))
}

fn read_variable(name: &str) -> Option<String> {
    let value = env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}
