//! The storm with Kafka or NATS as the broker. `SEEDS` sets the number of runs.
//!
//! The broker gets an unordered and a commit-ordered sink, and the leader of each sink's log is
//! killed and frozen.

use test_support::{
    LogBroker, ReplicaSet, seeds,
    sql::{Engine, SqlServer},
    store_test,
};

use crate::storm::{
    FULL,
    broker::Broker,
    instance::INSTANCES,
    run::Run,
    servers::Servers,
    topology::{self, Topology},
};

#[cfg(feature = "kafka")]
mod kafka {
    use test_support::kafka::Kafka;

    use super::*;

    #[store_test(mongodb, postgres, rotating, serial, workers = 2)]
    async fn single_node_loses_nothing() {
        run(async || LogBroker::Kafka(Kafka::start().await)).await;
    }

    #[store_test(mongodb, rotating, serial, workers = 2)]
    async fn cluster_loses_nothing() {
        run(async || LogBroker::Kafka(Kafka::start_with(3, &[]).await)).await;
    }
}

#[cfg(feature = "nats")]
mod nats {
    use test_support::nats::Nats;

    use super::*;

    #[store_test(mongodb, postgres, rotating, serial, workers = 2)]
    async fn single_node_loses_nothing() {
        run(async || LogBroker::Nats(Nats::start().await)).await;
    }

    #[store_test(mongodb, rotating, serial, workers = 2)]
    async fn cluster_loses_nothing() {
        run(async || LogBroker::Nats(Nats::cluster().await)).await;
    }
}

async fn run(start: impl AsyncFn() -> LogBroker) {
    for seed in seeds(1) {
        let broker = Broker::log(start().await).await;
        let servers = match Engine::current() {
            None => Servers::mongo(ReplicaSet::start(1).await, broker).await,
            Some(engine) => {
                let args = topology::server_args(engine);
                let args = Vec::from_iter(args.iter().map(String::as_str));
                let server = SqlServer::start_with(engine, &args).await;
                Servers::sql(Topology::Direct(server), broker).await
            }
        };
        Run::new(servers, &[FULL; INSTANCES], seed).execute().await;
    }
}
