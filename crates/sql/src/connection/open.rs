//! Opens a database by URL, or beside the application's pool.

use std::{
    ptr,
    sync::{self, Arc, Weak},
};

use toa_outbox_core::{
    error::Result,
    store::{ConnectError, ConnectOptions},
    util::lock::lock,
};

use super::{
    connector::Connector,
    driver::{self, Options, SqlDriver},
    handle::SqlHandle,
    pool::Pool,
    url::Target,
};

/// Creates a connection pool. Sends no request.
pub fn open(url: &str, options: &ConnectOptions) -> Result<SqlHandle, ConnectError> {
    let database = match Target::parse(url)? {
        #[cfg(feature = "postgres")]
        Target::Postgres { hosts, .. } => {
            let hosts = hosts.into_iter().map(|mut host| {
                if let Some(name) = &options.database {
                    host = host.database(name);
                }
                match host.get_application_name() {
                    Some(_) => host,
                    None => host.application_name("toa-outbox"),
                }
            });
            open_hosts::<sqlx::Postgres>(hosts.collect(), options)
        }
        #[cfg(feature = "mysql")]
        Target::MySql { hosts, .. } => {
            // On MySQL, a schema and a database are the same thing.
            let name = options.schema.as_ref().or(options.database.as_ref());
            let hosts = hosts.into_iter().map(|host| match name {
                Some(name) => host.database(name),
                None => host,
            });
            open_hosts::<sqlx::MySql>(hosts.collect(), options)
        }
        #[cfg(feature = "sqlite")]
        Target::Sqlite {
            options: mut file,
            has_mode,
        } => {
            // A `mode` parameter in the URL already says whether to create the file.
            if !has_mode {
                *file = file.create_if_missing(options.may_create);
            }
            open_hosts::<sqlx::Sqlite>(vec![*file], options)
        }
    };

    database.map_err(ConnectError::Failed)
}

fn open_hosts<DB: SqlDriver>(
    hosts: Vec<Options<DB>>,
    options: &ConnectOptions,
) -> Result<SqlHandle> {
    let (name, path) = hosts.first().map(DB::locate).unwrap_or_default();
    let to_host = |host: Options<DB>| driver::host::<DB>(move || host.clone());
    let hosts = hosts.iter().cloned().map(to_host).collect();

    let connector = Connector::new(DB::DIALECT, hosts, path);
    let pool = Pool::new(connector, options.max_connections);
    SqlHandle::new(pool, name.as_deref(), options.schema.as_deref())
}

impl SqlHandle {
    /// Returns a handle that connects with the options of the application's `pool`, but has its
    /// own connections, so that the application cannot starve a heartbeat.
    ///
    /// All handles for one `pool` share those connections, up to the largest `max_connections`.
    pub fn beside<DB: SqlDriver>(
        pool: &sqlx::Pool<DB>,
        schema: Option<&str>,
        max_connections: u32,
    ) -> Result<Self> {
        /// Keyed by the address of the caller's pool, which the value keeps alive.
        static POOLS: sync::Mutex<Vec<(usize, Weak<Pool>)>> = sync::Mutex::new(Vec::new());

        let key = ptr::from_ref(pool.options()).addr();
        let options = pool.connect_options();
        let (name, path) = DB::locate(&options);

        let mut pools = lock(&POOLS);
        pools.retain(|(_, own)| own.strong_count() > 0);
        let existing = pools
            .iter()
            .filter(|(other, _)| *other == key)
            .find_map(|(_, own)| own.upgrade());
        let own = existing.unwrap_or_else(|| {
            // Read the options for each connection, as the application may rotate its credentials.
            let pool = pool.clone();
            let host = driver::host::<DB>(move || Arc::unwrap_or_clone(pool.connect_options()));
            let connector = Connector::new(DB::DIALECT, vec![host], path);
            let own = Pool::new(connector, max_connections);
            pools.push((key, Arc::downgrade(&own)));
            own
        });

        own.grow(max_connections);
        Self::new(own, name.as_deref(), schema)
    }
}
