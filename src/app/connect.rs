//! Opens the database that a URL names.

#![cfg_attr(
    not(feature = "sql"),
    expect(unused_variables, reason = "only SQL needs some arguments")
)]

mod files;

use std::{path::PathBuf, sync::Arc};

use toa_outbox_core::{
    error::{Error, Result},
    store::{
        ConnectError, ConnectOptions, DatabaseRef, DdlOptions, MONGODB, copy_trigger::CopyTrigger,
    },
    util::task::spawn,
};
#[cfg(feature = "mongodb")]
use toa_outbox_mongodb as mongo;
#[cfg(feature = "sql")]
use toa_outbox_sql::{
    self as sql, TableName,
    connection::url::{Target, dialect},
    dialect::Dialect,
};

const UNKNOWN_SCHEME: &str = "expected a URL that starts with mongodb://, postgres://, mysql:// or \
    sqlite:, such as postgres://user:password@host/database or sqlite:PATH";

#[cfg(not(feature = "mongodb"))]
const NO_MONGODB: &str = "this binary was built without MongoDB; enable the `mongodb` feature";

/// Returns `true` if a process must [`connect`] only once, and use that pool for every purpose.
pub(crate) fn has_one_pool(url: &str) -> bool {
    url_kind(url) != MONGODB
}

/// Creates a connection pool, without checking that a server responds.
pub(crate) async fn connect(
    url: &str,
    options: ConnectOptions,
) -> Result<DatabaseRef, ConnectError> {
    let credentials = files::Credentials::load(url, &options);
    let database = open(&credentials.url, &options).await?;
    spawn(files::follow(
        Arc::downgrade(&database),
        credentials,
        options,
    ));
    Ok(database)
}

/// Returns the TLS files of `url`, which the drivers read only once for a pool.
fn cached_tls_files(url: &str) -> Vec<PathBuf> {
    #[cfg(feature = "sql")]
    if dialect(url).is_some() {
        return Target::parse(url)
            .map(Target::tls_files)
            .unwrap_or_default();
    }

    #[cfg(feature = "mongodb")]
    return mongo::connection::connector::tls_files(url);
    #[cfg(not(feature = "mongodb"))]
    Vec::new()
}

async fn open(url: &str, options: &ConnectOptions) -> Result<DatabaseRef, ConnectError> {
    #[cfg(feature = "sql")]
    if dialect(url).is_some() {
        return Ok(Arc::new(sql::connection::open::open(url, options)?));
    }

    if options.schema.is_some() {
        let problem = "MongoDB has no schemas; unset `schema`";
        return Err(ConnectError::InvalidUrl(problem.into()));
    }
    #[cfg(feature = "mongodb")]
    return Ok(Arc::new(
        mongo::connection::connector::connect(url, options).await?,
    ));
    #[cfg(not(feature = "mongodb"))]
    Err(ConnectError::InvalidUrl(NO_MONGODB.into()))
}

/// Checks `url` without connecting. A schema in the URL sets `schema`.
pub(crate) fn validate_url(url: &str, schema: &mut Option<String>) -> Result<(), ConnectError> {
    #[cfg(feature = "sql")]
    if dialect(url).is_some() {
        // The URL's schema becomes the setting, unless that is set.
        if let Some(own) = Target::parse(url)?.schema()
            && own != schema.get_or_insert_with(|| own.to_owned())
        {
            let problem = "the URL and the setting `schema` name different schemas; remove one";
            return Err(ConnectError::InvalidUrl(problem.into()));
        }
        return Ok(());
    }

    if !url.starts_with(MONGODB) {
        return Err(ConnectError::InvalidUrl(UNKNOWN_SCHEME.into()));
    }
    #[cfg(feature = "mongodb")]
    return mongo::connection::connector::validate_url(url);
    #[cfg(not(feature = "mongodb"))]
    Err(ConnectError::InvalidUrl(NO_MONGODB.into()))
}

/// Returns the [kind](toa_outbox_core::store::database::Capabilities::kind) of the database that a
/// valid URL names.
pub(crate) fn url_kind(url: &str) -> &'static str {
    #[cfg(feature = "sql")]
    if let Some(dialect) = dialect(url) {
        return dialect.name();
    }
    MONGODB
}

/// Returns the kind of the SQL database with this name or synonym, such as `postgresql`.
pub(crate) fn sql_kind(name: &str) -> Option<&'static str> {
    #[cfg(feature = "sql")]
    if let Some(dialect) = Dialect::from_name(name) {
        return Some(dialect.name());
    }
    None
}

/// Validates the name of an outbox, and returns it as the registry knows it. A qualified table
/// name sets `schema`.
pub(crate) fn resolve_name(kind: &str, name: &str, schema: &mut Option<String>) -> Result<String> {
    #[cfg(feature = "sql")]
    if kind != MONGODB {
        let parsed = TableName::parse(name)?;
        if let Some(own) = parsed.schema
            && own != *schema.get_or_insert_with(|| own.clone())
        {
            let problem = "all outboxes of a relay must be in one schema; run one relay per schema";
            return Err(Error::setting("table", "name", name, problem));
        }
        return Ok(parsed.table);
    }
    Ok(name.to_owned())
}

/// Returns the statements that create the outboxes `names`, without connecting.
pub(crate) fn ddl(
    kind: &str,
    schema: Option<&str>,
    names: &[String],
    options: &DdlOptions<'_>,
) -> Result<Vec<String>> {
    #[cfg(feature = "sql")]
    if let Some(dialect) = Dialect::from_name(kind) {
        return sql::schema::ddl::statements(dialect, schema, names, options);
    }
    Err(no_ddl())
}

/// Returns the statements that make `trigger` copy to `outbox`, or remove it if that is `None`.
pub(crate) fn copy_trigger_ddl(
    kind: &str,
    schema: Option<&str>,
    trigger: &CopyTrigger,
    outbox: Option<&str>,
) -> Result<Vec<String>> {
    #[cfg(feature = "sql")]
    if let Some(dialect) = Dialect::from_name(kind) {
        if let Some(name) = schema {
            TableName::check_schema(name, dialect)?;
        }

        let script = sql::schema::copy_trigger::Script {
            dialect,
            schema,
            source: &trigger.source,
        };
        return match outbox {
            Some(outbox) => script.install(trigger, outbox),
            None => script.remove(),
        };
    }
    Err(no_ddl())
}

fn no_ddl() -> Error {
    let expected = "MongoDB has no DDL; omit the option";
    Error::setting("--print", "argument", "", expected)
}

/// Formats `error`, adding a remedy for common driver errors.
pub(crate) fn describe_error(error: &Error) -> String {
    #[cfg(feature = "mongodb")]
    if let Some(description) = mongo::connection::connector::describe_error(error) {
        return description;
    }
    error.to_string()
}
