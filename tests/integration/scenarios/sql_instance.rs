//! The service on a SQL store. It keeps pots as JSON in the table `pots`, and emits a named event
//! for each change, with the state as its payload and the pot's id as its key.

use bson::Document;
use sqlx::{
    Database, MySql, Pool, Postgres, Sqlite, Transaction, pool::PoolOptions,
    sqlite::SqliteConnectOptions,
};
use test_support::sql::{Engine, TestDatabase};
use toa_outbox::{Error, Event, Result, SqlOutbox};

use super::{
    instance::{Operation, assert_conflict},
    json,
    world::{TIMEOUT, TestWorld},
};

/// Evaluates the same code for each variant, which avoids sqlx's generic bounds.
macro_rules! on_engine {
    ($type:ident, $value:expr, |$outbox:pat_param, $handle:pat_param| $body:expr) => {
        match $value {
            $type::Postgres($outbox, $handle) => $body,
            $type::MySql($outbox, $handle) => $body,
            $type::Sqlite($outbox, $handle) => $body,
        }
    };
}
pub(super) use on_engine;

#[derive(Clone)]
pub enum SqlInstance {
    Postgres(SqlOutbox<Postgres>, Pool<Postgres>),
    MySql(SqlOutbox<MySql>, Pool<MySql>),
    Sqlite(SqlOutbox<Sqlite>, Pool<Sqlite>),
}

/// Builds a [`SqlInstance`] from a new pool and the outbox that `$open` creates with it.
macro_rules! connect {
    ($database:expr, |$pool:ident| $open:expr) => {
        match $database.engine {
            Engine::Postgres => {
                let $pool = server_pool::<Postgres>($database);
                SqlInstance::Postgres($open, $pool)
            }
            Engine::MySql | Engine::MariaDb => {
                let $pool = server_pool::<MySql>($database);
                SqlInstance::MySql($open, $pool)
            }
            Engine::Sqlite => {
                let $pool = sqlite_pool($database);
                SqlInstance::Sqlite($open, $pool)
            }
        }
    };
}

fn server_pool<DB: Database>(database: &TestDatabase) -> Pool<DB> {
    let options = PoolOptions::new().test_before_acquire(false);
    options.connect_lazy(&database.url).unwrap()
}

fn sqlite_pool(database: &TestDatabase) -> Pool<Sqlite> {
    let options: SqliteConnectOptions = database.url.parse().unwrap();
    // SQLite has one writer at a time, and waiting for the pool is cheaper than for its lock.
    PoolOptions::new()
        .max_connections(2)
        .test_before_acquire(false)
        .connect_lazy_with(options.busy_timeout(TIMEOUT))
}

impl SqlInstance {
    pub async fn open(w: &TestWorld) -> Result<Self> {
        Ok(connect!(w.fixture.sql(), |pool| {
            let builder = SqlOutbox::builder(&pool, w.component(), w.settings.clone());
            w.add_sinks(builder).await?.open().await?
        }))
    }

    /// Opens the outbox without a relay.
    pub async fn writer(w: &TestWorld) -> Result<Self> {
        Ok(connect!(w.fixture.sql(), |pool| {
            SqlOutbox::writer(&pool, w.component(), w.settings.clone()).await?
        }))
    }

    pub fn event(name: &str, state: &Document) -> Event {
        Event::named(name, state).key(state.get_str("_id").unwrap())
    }

    pub fn nudge(&self) {
        on_engine!(Self, self, |outbox, _| outbox.nudge());
    }

    pub async fn begin(&self) -> SqlTransaction {
        match self.clone() {
            Self::Postgres(outbox, pool) => {
                SqlTransaction::Postgres(outbox, pool.begin().await.unwrap())
            }
            Self::MySql(outbox, pool) => SqlTransaction::MySql(outbox, pool.begin().await.unwrap()),
            Self::Sqlite(outbox, pool) => {
                SqlTransaction::Sqlite(outbox, pool.begin().await.unwrap())
            }
        }
    }

    pub async fn transaction(&self, operations: Vec<Operation>) -> Result<()> {
        let mut tx = self.begin().await;
        for operation in operations {
            tx.apply(operation).await?;
        }
        tx.commit().await;
        self.nudge();
        Ok(())
    }

    /// Sets `fields` on a pot and emits the event `name`.
    pub async fn update(&self, name: &str, pot: &str, fields: Document) -> Result<()> {
        let mut tx = self.begin().await;
        tx.update(name, pot, |state| state.extend(fields)).await?;
        tx.commit().await;
        self.nudge();
        Ok(())
    }
}

pub enum SqlTransaction {
    Postgres(SqlOutbox<Postgres>, Transaction<'static, Postgres>),
    MySql(SqlOutbox<MySql>, Transaction<'static, MySql>),
    Sqlite(SqlOutbox<Sqlite>, Transaction<'static, Sqlite>),
}

impl SqlTransaction {
    pub async fn apply(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Create(state) => {
                let insert = "INSERT INTO pots (state, id) VALUES (?, ?)";
                self.save(insert, "created", &state).await
            }
            Operation::Increment(pot) => {
                let increment =
                    |state: &mut Document| *state.get_i32_mut("temperature").unwrap() += 1;
                self.update("updated", &pot, increment).await
            }
            Operation::Emit(event) => self.emit(event).await,
            Operation::EmitConflict(event) => {
                assert_conflict(self.emit(event).await);
                Ok(())
            }
            Operation::Fail => Err(Error::abort("out of clay")),
            Operation::Panic => panic!("the pot was dropped"),
        }
    }

    pub async fn commit(self) {
        on_engine!(Self, self, |_, tx| tx.commit().await.unwrap());
    }

    pub async fn rollback(self) {
        on_engine!(Self, self, |_, tx| tx.rollback().await.unwrap());
    }

    async fn emit(&mut self, event: Event) -> Result<()> {
        on_engine!(Self, self, |outbox, tx| outbox.emit(tx, event).await?);
        Ok(())
    }

    async fn update(
        &mut self,
        name: &str,
        pot: &str,
        change: impl FnOnce(&mut Document),
    ) -> Result<()> {
        // Locks the pot on every engine. SQLite has no `FOR UPDATE`.
        self.query("UPDATE pots SET state = state WHERE id = ?", &[pot])
            .await?;
        let found = self
            .query("SELECT state FROM pots WHERE id = ?", &[pot])
            .await?;
        let mut state = json::document(&found[0]);
        change(&mut state);
        self.save("UPDATE pots SET state = ? WHERE id = ?", name, &state)
            .await
    }

    /// Runs `statement` with the pot's state and id, then emits the event `name`.
    async fn save(&mut self, statement: &str, name: &str, state: &Document) -> Result<()> {
        let text = json::relaxed(state.clone()).to_string();
        self.query(statement, &[&text, state.get_str("_id").unwrap()])
            .await?;
        self.emit(SqlInstance::event(name, state)).await
    }

    /// Returns the first column of the result.
    async fn query(&mut self, statement: &str, values: &[&str]) -> Result<Vec<String>> {
        let engine = match self {
            Self::Postgres(..) => Engine::Postgres,
            Self::MySql(..) => Engine::MySql,
            Self::Sqlite(..) => Engine::Sqlite,
        };
        let result = on_engine!(Self, self, |_, tx| {
            let mut query = sqlx::query_scalar(engine.sql(statement));
            for value in values {
                query = query.bind(*value);
            }
            query.fetch_all(&mut **tx).await
        });
        result.map_err(|error| match error.as_database_error() {
            // Each engine words this error differently.
            Some(cause) if cause.is_unique_violation() => Error::abort("duplicate key"),
            _ => Error::abort(error),
        })
    }
}
