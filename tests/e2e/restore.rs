//! An outbox keeps its rows, name, retention and format version through restores, copies, renames
//! and upgrades.

mod derived;
mod formats;
mod postgres;
mod retention;
mod reused_ids;
mod rotation;
mod unconfirmed;

use bson::doc;
use test_support::{Fixture, Store, sql::Engine};

/// Empties the outbox and restarts its ids. Leaves its deliveries where the database allows it.
async fn truncate(fixture: &Fixture) {
    let Store::Sql(database) = &fixture.store else {
        fixture.collection().delete_many(doc! {}).await.unwrap();
        return;
    };
    let statement = match database.engine {
        Engine::Postgres => {
            "ALTER TABLE orders_outbox_deliveries
                 DROP CONSTRAINT orders_outbox_deliveries_row_id_fkey;
             TRUNCATE orders_outbox RESTART IDENTITY"
        }
        Engine::MySql | Engine::MariaDb => {
            "SET foreign_key_checks = 0; TRUNCATE orders_outbox; SET foreign_key_checks = 1"
        }
        Engine::Sqlite => {
            "CREATE TEMP TABLE kept AS SELECT * FROM orders_outbox_deliveries;
             DELETE FROM orders_outbox; DELETE FROM sqlite_sequence;
             INSERT INTO orders_outbox_deliveries SELECT * FROM kept"
        }
    };
    database.execute(statement).await;
}
