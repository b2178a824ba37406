//! Opens the library on a [`Fixture`].

use std::{ops::Deref, time::Duration};

use sqlx::Pool;
use test_support::{Fixture, Store, TestConsumer, amqp_uri, sql::Engine};
use toa_outbox::{Amqp, Component, Label, Outbox, Settings, SqlOutbox};

use super::{AnyBuilder, Service};

/// A fixture with the component `DATABASE.pots`, and the settings of a service that opens it.
#[derive(Clone)]
pub struct Library {
    pub base: Fixture,
    /// It has the default labels.
    pub component: Component,
    /// They have a poll interval of 100 ms, and no broker.
    pub settings: Settings,
}

impl Deref for Library {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.base
    }
}

impl Library {
    /// Uses the shared server of the store under test. Opening creates the outbox.
    pub async fn new() -> Self {
        Self::on(&Fixture::empty().await)
    }

    pub fn on(base: &Fixture) -> Self {
        let mut settings = Settings::default();
        settings.interval = Duration::from_millis(100);

        Self {
            base: base.sibling(&format!("{}_pots_outbox", base.name)),
            component: Component::new(&base.name, "pots").labels(Label::defaults()),
            settings,
        }
    }

    /// Adds the default sink, on the shared RabbitMQ.
    pub async fn with_broker(self) -> Self {
        self.with_broker_at(&amqp_uri().await).await
    }

    pub async fn with_broker_at(mut self, uri: &str) -> Self {
        self.base = self.base.with("AMQP", uri);
        self.settings.amqp = vec![uri.to_owned()];
        self
    }

    /// Lengthens the lease, so that a stall of a few seconds does not abort and repeat the sends in
    /// flight.
    pub fn with_long_lease(mut self) -> Self {
        self.settings.heartbeat = Duration::from_secs(5);
        self
    }

    /// Returns a library for the same outbox whose service only writes.
    pub fn without_sinks(&self) -> Self {
        let mut library = self.clone();
        let variable = format!("TOA_EVENTS_{}_POTS", self.name).to_uppercase();
        library.settings.amqp.clear();
        library.settings.events.insert(variable, Vec::new());
        library
    }

    /// Returns the component without any labels.
    pub fn bare_component(&self) -> Component {
        Component::new(&self.name, "pots")
    }

    /// Binds a consumer to the exchange of `name`, on the broker of the settings.
    pub async fn consumer(&self, name: &str) -> TestConsumer {
        TestConsumer::bind(&self.settings.amqp[0], &self.exchange(name)).await
    }

    pub fn builder(&self) -> AnyBuilder {
        let component = self.component.clone();
        let settings = self.settings.clone();

        macro_rules! sql {
            ($variant:ident, $url:expr) => {{
                let pool = Pool::connect_lazy($url).unwrap();
                AnyBuilder::$variant(SqlOutbox::builder(&pool, component, settings), pool)
            }};
        }

        match &self.store {
            Store::Mongo(database) => {
                AnyBuilder::Mongo(Outbox::builder(database, component, settings))
            }
            Store::Sql(database) => match database.engine {
                Engine::Postgres => sql!(Postgres, &database.url),
                Engine::MySql | Engine::MariaDb => sql!(MySql, &database.url),
                Engine::Sqlite => sql!(Sqlite, &database.url),
            },
        }
    }

    /// Returns a builder with a connected broker, whose polls are an hour apart.
    pub async fn builder_without_polls(&mut self) -> AnyBuilder {
        self.settings.interval = Duration::from_secs(3600);
        let amqp = Amqp::start(&self.settings).unwrap();
        amqp.connected().await;
        self.builder().amqp(&amqp)
    }

    /// Opens the outbox with only the default sink.
    pub async fn open(&self) -> Service {
        self.builder().open().await.unwrap()
    }

    /// Like [`open`](Self::open), for the API that only MongoDB has.
    pub async fn open_mongo(&self) -> Outbox {
        self.open().await.mongo().clone()
    }
}

/// Calls a generic function with a new [`Library`] and a pool of the SQL store under test.
macro_rules! with_pool {
    ($test:ident) => {{
        use test_support::sql::Engine;

        let fixture = $crate::common::Library::new().await;
        let url = &fixture.url;
        match fixture.sql().engine {
            Engine::Postgres => $test(&fixture, sqlx::PgPool::connect_lazy(url).unwrap()).await,
            Engine::Sqlite => $test(&fixture, sqlx::SqlitePool::connect_lazy(url).unwrap()).await,
            _ => $test(&fixture, sqlx::MySqlPool::connect_lazy(url).unwrap()).await,
        }
    }};
}

pub(crate) use with_pool;
