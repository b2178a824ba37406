//! Connects to MongoDB, and explains connection errors.

use std::{path::PathBuf, time::Duration};

use mongodb::{
    Client,
    error::ErrorKind,
    options::{ClientOptions, Tls},
};
use toa_outbox_core::{
    error::{Error, Result, mongo::selection, old_certificate_remedy},
    store::{ConnectError, ConnectOptions, database::Purpose},
};

use super::{clients::MongoDatabase, tls, url};
use crate::error::{MongoErrorExt, store_error};

/// Server selection timeout for the first request to MongoDB.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The most connections of a relay of tenants, and how long it keeps one that it does not need.
const TENANT_POOL_SIZE: u32 = 100;
const TENANT_IDLE_TIME: Duration = Duration::from_secs(10);

pub fn validate_url(url: &str) -> Result<(), ConnectError> {
    url::parse(url).map(drop).map_err(ConnectError::InvalidUrl)
}

/// Returns the CA file and the client certificate of `url`, if it has them.
pub fn tls_files(url: &str) -> Vec<PathBuf> {
    let Ok(Some(Tls::Enabled(tls))) = url::parse(url).map(|parsed| parsed.tls) else {
        return Vec::new();
    };
    tls.ca_file_path
        .into_iter()
        .chain(tls.cert_key_file_path)
        .collect()
}

pub async fn connect(url: &str, options: &ConnectOptions) -> Result<MongoDatabase, ConnectError> {
    let url = url::parse(url).map_err(ConnectError::InvalidUrl)?;
    let mut client_options = ClientOptions::parse(url).await.map_err(to_connect_error)?;
    #[cfg(feature = "cloud-auth")]
    if let Some(credential) = &mut client_options.credential {
        super::metadata::provide_tokens(credential);
    }
    if options.purpose == Purpose::FailFast {
        client_options
            .server_selection_timeout
            .get_or_insert(CONNECT_TIMEOUT);
    }

    // The requests to a locked tenant hold their connections, and must not take them all.
    if options.purpose == Purpose::TenantRelay {
        client_options.max_pool_size.get_or_insert(TENANT_POOL_SIZE);
        client_options.max_idle_time.get_or_insert(TENANT_IDLE_TIME);
    }

    let _files = match &mut client_options.tls {
        Some(Tls::Enabled(options)) => tls::substitute_files(options).map_err(|error| {
            ConnectError::Failed(Error::store(
                "loading certificates",
                "MongoDB",
                error.to_string(),
            ))
        })?,
        _ => Vec::new(),
    };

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
        // These messages quote no secret.
        ErrorKind::InvalidArgument { message, .. } => {
            ConnectError::InvalidUrl(format!("correct the connection string: {message}"))
        }
        _ => ConnectError::Failed(store_error("opening connections", "MongoDB", error)),
    }
}

/// Returns `None` unless `error` comes from the MongoDB driver.
pub fn describe_error(error: &Error) -> Option<String> {
    let source = error.mongo_source()?;
    if let (ErrorKind::InvalidTlsConfig { .. }, Some(remedy)) =
        (&*source.kind, old_certificate_remedy(source))
    {
        return Some(format!("{error}; in tlsCertificateKeyFile, {remedy}"));
    }

    let remedy = remedy_for(source);
    Some(match source.kind.as_ref() {
        // Omit the operation, which is irrelevant when no server is reachable.
        ErrorKind::ServerSelection { message, .. } => selection::describe(message, remedy),
        _ if error.is_timeout() => {
            format!("{error}; narrow the query, for example with --outbox or row ids")
        }
        _ => match remedy {
            Some(remedy) => format!("{error}; {remedy}"),
            None => error.to_string(),
        },
    })
}

fn remedy_for(error: &mongodb::error::Error) -> Option<&'static str> {
    match error.kind.as_ref() {
        ErrorKind::ServerSelection { .. } | ErrorKind::DnsResolve { .. } | ErrorKind::Io(_) => {
            Some(
                "check hosts, replicaSet and tls in TOA_OUTBOX_STORE, and that MongoDB is running \
                 at the addresses in rs.conf()",
            )
        }
        ErrorKind::Authentication { .. } => {
            Some("check user, password and authSource in TOA_OUTBOX_STORE")
        }
        ErrorKind::InvalidTlsConfig { .. } => Some(
            "check that tlsCAFile and tlsCertificateKeyFile in TOA_OUTBOX_STORE are readable PEM \
             files, and decrypt an encrypted key with `openssl pkey`, keeping its certificate in \
             the file",
        ),
        _ => None,
    }
}
