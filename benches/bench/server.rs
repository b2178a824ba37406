//! A private server of any store, for the benchmarks that use the tests' fixture.

use test_support::{
    Fixture, ReplicaSet,
    sql::{Engine, SqlServer},
};

pub enum Server {
    Mongo(ReplicaSet),
    Sql(SqlServer),
}

impl Server {
    /// Starts MongoDB if there is no `engine`.
    pub async fn start(engine: Option<Engine>) -> Self {
        match engine {
            None => Self::Mongo(ReplicaSet::start(1).await),
            Some(engine) => Self::Sql(SqlServer::start(engine).await),
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Mongo(_) => "mongodb",
            Self::Sql(server) => server.engine().name(),
        }
    }

    /// Returns an empty database, with default settings.
    pub async fn fixture(&self) -> Fixture {
        let fixture = match self {
            Self::Mongo(server) => Fixture::on_mongo(&server.uri()).await,
            Self::Sql(server) => Fixture::on_sql_server(server).await,
        };
        fixture.with_default_timers()
    }
}
