//! An outbox keeps its rows, name, retention and format version through restores, copies, renames
//! and upgrades.

mod copies;
mod names;

use bson::doc;
use test_support::{
    Fixture, Store,
    sql::{Dump, Engine, SqlServer},
};

/// Moves or copies everything to a database with another name. No relay may be running.
async fn move_elsewhere(fixture: &mut Fixture) {
    let target = Fixture::empty().await;
    let (from, to, names) = (&fixture.name, &target.name, fixture.store.tables().await);
    match &fixture.store {
        Store::Mongo(source) => {
            for name in names {
                let [from, to] = [from, to].map(|database| format!("{database}.{name}"));
                let admin = source.client().database("admin");
                let rename = doc! { "renameCollection": from, "to": to };
                admin.run_command(rename).await.unwrap();
            }
        }
        Store::Sql(source) => match source.engine {
            Engine::Sqlite => {
                let path = target.url.strip_prefix("sqlite:").unwrap();
                source.execute(&format!("VACUUM INTO '{path}'")).await;
            }
            Engine::Postgres => {
                source.pool.close().await;
                let server = SqlServer::shared(source.engine).await;
                let admin = server.fresh_database().await;
                admin.execute(&format!("DROP DATABASE {to}")).await;
                let rename = format!("ALTER DATABASE {from} RENAME TO {to}");
                admin.execute(&rename).await;
            }
            // A table with triggers cannot be renamed into another database.
            Engine::MySql | Engine::MariaDb => {
                Dump::take(source, "").await.restore(target.sql()).await;
            }
        },
    }
    (fixture.store, fixture.name, fixture.url) = (target.store, target.name, target.url);
}
