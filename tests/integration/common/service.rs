//! The library's builder and outbox, on any store.

use futures::{FutureExt, future::BoxFuture};
use sqlx::{MySql, Pool, Postgres, Sqlite};
use test_support::TIMEOUT;
use toa_outbox::{
    Amqp, BoxError, Builder, Error, Event, HealthReport, Message, Outbox, Result, ShutdownReport,
    Sink, SinkOptions, SqlOutbox, admin::Admin,
};

/// A [`Builder`], with the application's pool.
pub enum AnyBuilder {
    Mongo(Builder<mongodb::Database>),
    Postgres(Builder<Pool<Postgres>>, Pool<Postgres>),
    MySql(Builder<Pool<MySql>>, Pool<MySql>),
    Sqlite(Builder<Pool<Sqlite>>, Pool<Sqlite>),
}

macro_rules! map_builder {
    ($any:expr, $builder:ident => $body:expr) => {
        match $any {
            Self::Mongo($builder) => Self::Mongo($body),
            Self::Postgres($builder, pool) => Self::Postgres($body, pool),
            Self::MySql($builder, pool) => Self::MySql($body, pool),
            Self::Sqlite($builder, pool) => Self::Sqlite($body, pool),
        }
    };
}

impl AnyBuilder {
    pub fn amqp(self, amqp: &Amqp) -> Self {
        map_builder!(self, builder => builder.amqp(amqp))
    }

    pub fn amqp_options(self, options: SinkOptions) -> Self {
        map_builder!(self, builder => builder.amqp_options(options))
    }

    pub fn sink(self, name: &str, patterns: &[&str], sink: impl Sink) -> Self {
        let options = sink.default_options();
        self.sink_with(name, patterns, sink, options)
    }

    pub fn sink_with(
        self,
        name: &str,
        patterns: &[&str],
        sink: impl Sink,
        options: SinkOptions,
    ) -> Self {
        let patterns = patterns.iter().copied();
        map_builder!(self, builder => builder.sink_with(name, patterns, sink, options))
    }

    pub fn consume<F>(
        self,
        name: &str,
        pattern: &str,
        handler: impl Fn(Message) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        // One type for all handlers saves compiling the library's generic code for each.
        let handler: Handler = Box::new(move |message| handler(message).boxed());
        map_builder!(self, builder => builder.consume(name, pattern, handler))
    }

    pub fn handler_options(self, name: &str, options: SinkOptions) -> Self {
        map_builder!(self, builder => builder.handler_options(name, options))
    }

    pub fn open(self) -> BoxFuture<'static, Result<Service>> {
        Box::pin(async {
            Ok(match self {
                Self::Mongo(builder) => Service::Mongo(builder.open().await?),
                Self::Postgres(builder, pool) => Service::Postgres(builder.open().await?, pool),
                Self::MySql(builder, pool) => Service::MySql(builder.open().await?, pool),
                Self::Sqlite(builder, pool) => Service::Sqlite(builder.open().await?, pool),
            })
        })
    }
}

type Handler = Box<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// An open outbox, with the application's pool.
#[derive(Clone)]
pub enum Service {
    Mongo(Outbox),
    Postgres(SqlOutbox<Postgres>, Pool<Postgres>),
    MySql(SqlOutbox<MySql>, Pool<MySql>),
    Sqlite(SqlOutbox<Sqlite>, Pool<Sqlite>),
}

macro_rules! with_outbox {
    ($service:expr, $outbox:ident => $body:expr) => {
        match $service {
            Self::Mongo($outbox) => $body,
            Self::Postgres($outbox, _) => $body,
            Self::MySql($outbox, _) => $body,
            Self::Sqlite($outbox, _) => $body,
        }
    };
}

impl Service {
    /// Panics on a SQL store.
    #[track_caller]
    pub fn mongo(&self) -> &Outbox {
        match self {
            Self::Mongo(outbox) => outbox,
            _ => panic!("expected MongoDB"),
        }
    }

    pub fn admin(&self) -> Admin {
        with_outbox!(self, outbox => outbox.admin())
    }

    pub fn health(&self) -> HealthReport {
        with_outbox!(self, outbox => outbox.health())
    }

    pub fn wake(&self) {
        with_outbox!(self, outbox => outbox.wake());
    }

    pub async fn subscribe(&self, pattern: &str) -> Result<toa_outbox::Subscription> {
        with_outbox!(self, outbox => outbox.subscribe(pattern).await)
    }

    pub async fn run_once(&self) -> Result<()> {
        with_outbox!(self, outbox => outbox.run_once().await)
    }

    /// Panics if the shutdown takes longer than [`TIMEOUT`].
    pub async fn shutdown(&self) -> ShutdownReport {
        let shutdown = async { with_outbox!(self, outbox => outbox.shutdown().await) };
        let report = tokio::time::timeout(TIMEOUT, shutdown).await;
        report.expect("timed out waiting for the shutdown")
    }

    /// Emits `events` in one transaction.
    pub async fn commit(&self, events: Vec<Event>) -> Result<()> {
        macro_rules! commit_sql {
            ($outbox:expr, $pool:expr) => {{
                let mut tx = $pool.begin().await.unwrap();
                for event in events {
                    $outbox.emit(&mut tx, event).await?;
                }
                tx.commit().await.unwrap();
                $outbox.nudge();
                Ok(())
            }};
        }

        match self {
            Self::Mongo(outbox) => {
                let write = outbox.transaction(async move |tx| {
                    for event in events.clone() {
                        tx.emit(event).await?;
                    }
                    Ok::<_, Error>(())
                });
                write.await
            }
            Self::Postgres(outbox, pool) => commit_sql!(outbox, pool),
            Self::MySql(outbox, pool) => commit_sql!(outbox, pool),
            Self::Sqlite(outbox, pool) => commit_sql!(outbox, pool),
        }
    }
}
