//! Commits that no timeout ends. These tests wait for the relay's own timeout, so they are slow.

use test_support::{sql::SqlServer, store_test};

use crate::{
    connections::{start_two_relays, watch_stall},
    fixture::{Fixture, engine},
};

#[store_test(postgres)]
#[tokio::test]
async fn absent_synchronous_standby_does_not_exhaust_the_server() {
    let server = SqlServer::start(engine()).await;
    let mut fixture = Fixture::with_database(server.fresh_database().await).await;
    fixture.run(&["init"]).await;
    let (relays, user) = start_two_relays(&mut fixture).await;
    let require_standby = async |name: &str| {
        let alter = format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'");
        fixture.database.execute(&alter).await;
        fixture.database.execute("SELECT pg_reload_conf()").await;
    };
    require_standby("absent").await;
    watch_stall(&fixture, &relays, &user, "synchronous replica").await;
    require_standby("").await;
    fixture.insert("after").await;
    fixture.wait_drained().await;
}
