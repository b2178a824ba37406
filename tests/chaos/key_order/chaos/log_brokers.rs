//! The randomized runs with Kafka or NATS as the broker, whose leader is killed and frozen. Each
//! test runs one seed, unless `SEEDS` is set.

use test_support::{
    LogBroker, ReplicaSet, seeds,
    sql::{Engine, SqlServer},
    store_test,
};

use super::{Broker, Faults, sql};

#[cfg(feature = "kafka")]
mod kafka {
    use test_support::kafka::Kafka;

    use super::*;

    #[store_test(mongodb, postgres, rotating, workers = 2)]
    async fn single_node_keeps_order() {
        run(async || LogBroker::Kafka(Kafka::start().await)).await;
    }

    #[store_test(mongodb, rotating, workers = 2)]
    async fn cluster_keeps_order() {
        run(async || LogBroker::Kafka(Kafka::start_with(3, &[]).await)).await;
    }
}

#[cfg(feature = "nats")]
mod nats {
    use test_support::nats::Nats;

    use super::*;

    #[store_test(mongodb, postgres, rotating, workers = 2)]
    async fn single_node_keeps_order() {
        run(async || LogBroker::Nats(Nats::start().await)).await;
    }

    #[store_test(mongodb, rotating, workers = 2)]
    async fn cluster_keeps_order() {
        run(async || LogBroker::Nats(Nats::cluster().await)).await;
    }
}

async fn run(start: impl AsyncFn() -> LogBroker) {
    for seed in seeds(1) {
        let broker = start().await;
        let broker = Broker::Log(&broker);
        match Engine::current() {
            None => super::run(&ReplicaSet::start(1).await, broker, seed, Faults::Broker).await,
            Some(engine) => sql::run(SqlServer::start_with(engine, &[]).await, broker, seed).await,
        }
    }
}
