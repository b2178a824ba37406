//! An application's connection to any SQL store.

use sqlx::{
    AnyConnection, ConnectOptions, Connection, Executor, PgConnection, Row, SqlSafeStr,
    postgres::PgConnectOptions,
};

use super::Engine;

/// One connection that also works through a [`Pooler`](super::Pooler).
///
/// [`AnyConnection`] does not, because it always sends the startup parameter `extra_float_digits`.
pub struct Client {
    engine: Engine,
    connection: Driver,
}

enum Driver {
    Postgres(PgConnection),
    Other(AnyConnection),
}

impl Client {
    pub async fn connect(engine: Engine, url: &str) -> sqlx::Result<Self> {
        let connection = if engine == Engine::Postgres {
            let options = url.parse::<PgConnectOptions>()?.extra_float_digits(None);
            // Without a cache, all statements are unnamed.
            Driver::Postgres(options.statement_cache_capacity(0).connect().await?)
        } else {
            Driver::Other(AnyConnection::connect(url).await?)
        };

        let mut client = Self { engine, connection };
        if engine == Engine::Sqlite {
            client.execute(super::SQLITE_SETUP).await?;
        }
        Ok(client)
    }

    /// Runs one or more statements without preparing them.
    pub async fn execute(&mut self, sql: &str) -> sqlx::Result<()> {
        let sql = self.engine.sql(sql);
        match &mut self.connection {
            Driver::Postgres(connection) => connection.execute(sql).await.map(drop),
            Driver::Other(connection) => connection.execute(sql).await.map(drop),
        }
    }

    /// Runs a statement with the placeholders of [`Engine::sql`], and returns its first column.
    ///
    /// On PostgreSQL, Parse and Bind are separate round trips, so behind a pooler this needs an
    /// open transaction.
    pub async fn query(&mut self, sql: &str, params: &[Option<&str>]) -> sqlx::Result<Vec<String>> {
        let sql = self.engine.sql(sql);
        let params = params.iter().map(|param| param.map(str::to_owned));

        match &mut self.connection {
            Driver::Postgres(connection) => {
                let query = params.fold(sqlx::query(sql), |query, param| query.bind(param));
                let rows = query.fetch_all(connection).await?;
                rows.iter().map(|row| row.try_get(0)).collect()
            }
            Driver::Other(connection) => {
                let query = params.fold(sqlx::query(sql), |query, param| query.bind(param));
                let rows = query.fetch_all(connection).await?;
                rows.iter().map(|row| row.try_get(0)).collect()
            }
        }
    }

    /// Prepares a statement without running it. On PostgreSQL, it becomes the unnamed statement.
    pub async fn prepare(&mut self, sql: &str) -> sqlx::Result<()> {
        let sql = self.engine.sql(sql).into_sql_str();
        match &mut self.connection {
            Driver::Postgres(connection) => connection.prepare(sql).await.map(drop),
            Driver::Other(connection) => connection.prepare(sql).await.map(drop),
        }
    }

    /// Ends the session, without the warning that a server logs for a dropped connection.
    pub async fn close(self) -> sqlx::Result<()> {
        match self.connection {
            Driver::Postgres(connection) => connection.close().await,
            Driver::Other(connection) => connection.close().await,
        }
    }
}
