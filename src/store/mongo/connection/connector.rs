//! Connects to MongoDB, and explains connection errors.

use std::time::Duration;

use mongodb::{
    Client,
    error::ErrorKind,
    options::{ClientOptions, ConnectionString},
};

use super::clients::MongoDatabase;
use crate::{
    error::{Error, Result},
    settings::query::check_delimiters,
    store::{ConnectError, ConnectOptions, database::Purpose},
};

/// Server selection timeout for the first request to MongoDB.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

const INVALID_URL: &str = "expected a connection string such as \
    mongodb://user:password@host/?replicaSet=rs0, with user and password percent-encoded";

const NO_CLOUD_AUTH: &str = "this build cannot log in with a cloud identity; use a released \
    binary, or build with `--features mongodb-cloud-auth`";

/// A service's URL may ask for compression, which is optional. The driver is built without it, and
/// would refuse these.
const IGNORED_OPTIONS: [&str; 2] = ["compressors", "zlibCompressionLevel"];

pub(crate) fn validate_url(url: &str) -> Result<(), ConnectError> {
    parse_url(url).map(drop)
}

fn parse_url(url: &str) -> Result<ConnectionString, ConnectError> {
    // The driver's errors about the part before the options may quote the password.
    let (base, options) = url.split_once('?').unwrap_or((url, ""));
    let without_options = ConnectionString::parse(base);
    let is_used = |option: &&str| {
        let name = option.split('=').next().unwrap_or_default();
        !IGNORED_OPTIONS
            .iter()
            .any(|it| it.eq_ignore_ascii_case(name))
    };
    let used = Vec::from_iter(options.split('&').filter(is_used)).join("&");
    let parsed = if used.is_empty() {
        without_options.clone()
    } else {
        ConnectionString::parse(format!("{base}?{used}"))
    };
    match parsed {
        Ok(parsed) if !cfg!(feature = "mongodb-cloud-auth") && needs_metadata(&parsed) => {
            Err(ConnectError::InvalidUrl(NO_CLOUD_AUTH.into()))
        }
        Ok(parsed) => match check_delimiters(url) {
            Ok(()) => Ok(parsed),
            Err(problem) => Err(ConnectError::InvalidUrl(problem.into())),
        },
        // The driver names its own feature for MONGODB-AWS.
        Err(error) if error.kind.to_string().contains("aws-auth") => {
            Err(ConnectError::InvalidUrl(NO_CLOUD_AUTH.into()))
        }
        Err(error) if without_options.is_ok() && !options.contains('@') => {
            Err(to_connect_error(error))
        }
        Err(_) => Err(ConnectError::InvalidUrl(INVALID_URL.into())),
    }
}

/// Returns `true` if the OIDC token comes from a metadata service. On Kubernetes it is a file,
/// which the driver reads in every build.
fn needs_metadata(url: &ConnectionString) -> bool {
    let credential = url.credential.as_ref();
    let properties = credential.and_then(|it| it.mechanism_properties.as_ref());
    properties.is_some_and(|it| matches!(it.get_str("ENVIRONMENT"), Ok("azure" | "gcp")))
}

pub(crate) async fn connect(
    url: &str,
    options: &ConnectOptions,
) -> Result<MongoDatabase, ConnectError> {
    let url = parse_url(url)?;
    let mut client_options = ClientOptions::parse(url).await.map_err(to_connect_error)?;
    #[cfg(feature = "mongodb-cloud-auth")]
    if let Some(credential) = &mut client_options.credential {
        super::metadata::provide_tokens(credential);
    }
    if options.purpose == Purpose::FailFast {
        client_options
            .server_selection_timeout
            .get_or_insert(CONNECT_TIMEOUT);
    }
    let name = options.database.as_deref();
    let database = open(client_options.clone(), name)?;
    let mut streams = database.clone();
    if options.purpose == Purpose::OrderedRelay {
        // An unbounded pool, because each change stream holds a connection.
        client_options.max_pool_size = Some(u32::MAX);
        streams = open(client_options, name)?;
    }
    Ok(MongoDatabase::with_streams(&database, &streams))
}

fn open(options: ClientOptions, name: Option<&str>) -> Result<mongodb::Database, ConnectError> {
    let client = Client::with_options(options).map_err(to_connect_error)?;
    match name {
        Some(name) => Ok(client.database(name)),
        None => client.default_database().ok_or(ConnectError::NoDatabase {
            remedy: "set it, pass --database, or name it in the URI: mongodb://host/NAME?…",
        }),
    }
}

fn to_connect_error(error: mongodb::error::Error) -> ConnectError {
    match error.kind.as_ref() {
        // The driver refuses unknown options, and quotes no secret when it does.
        ErrorKind::InvalidArgument { message, .. } => {
            ConnectError::InvalidUrl(format!("correct the connection string: {message}"))
        }
        _ => ConnectError::Failed(Error::store("opening connections", "MongoDB", error)),
    }
}

/// Returns `None` unless `error` comes from the MongoDB driver.
pub(crate) fn describe_error(error: &Error) -> Option<String> {
    let source = error.mongo_source()?;
    let remedy = remedy_for(source);
    Some(match source.kind.as_ref() {
        // Omit the operation, which is irrelevant when no server is reachable.
        ErrorKind::ServerSelection { message, .. } => {
            let servers = server_errors(message);
            format!("cannot reach MongoDB: {servers}{remedy}")
        }
        _ if error.is_timeout() => {
            format!("{error}; narrow the query, for example with --outbox or row ids")
        }
        _ => format!("{error}{remedy}"),
    })
}

/// Extracts each server's address and error from the driver's message, or returns it unchanged.
fn server_errors(message: &str) -> String {
    let parse_server = |message: &str| {
        let (address, rest) = message.split_once(',')?;
        let (_, reason) = rest.split_once("Error: Kind: ")?;
        let reason = reason.split(", labels:").next()?;
        let reason = reason.strip_prefix("I/O error: ").unwrap_or(reason);
        Some(format!("{address}: {reason}"))
    };
    let servers: Vec<String> = message
        .split("Address: ")
        .skip(1)
        .filter_map(parse_server)
        .collect();
    if servers.is_empty() {
        message.to_owned()
    } else {
        servers.join("; ")
    }
}

fn remedy_for(error: &mongodb::error::Error) -> &'static str {
    match error.kind.as_ref() {
        ErrorKind::ServerSelection { .. } | ErrorKind::DnsResolve { .. } | ErrorKind::Io(_) => {
            "; check hosts, replicaSet and tls in TOA_OUTBOX_STORE, and that MongoDB is running"
        }
        ErrorKind::Authentication { .. } => {
            "; check user, password and authSource in TOA_OUTBOX_STORE"
        }
        ErrorKind::InvalidTlsConfig { .. } => {
            "; check that tlsCAFile and tlsCertificateKeyFile in TOA_OUTBOX_STORE are readable PEM files"
        }
        _ => "",
    }
}
