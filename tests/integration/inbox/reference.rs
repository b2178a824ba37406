//! The inbox is stored as `docs/reference/row-format.md` says.

use bson::{Document, doc};
use sqlx::Pool;
use test_support::{Fixture, sql::Engine, store_test};
use toa_outbox::{Error, Inbox, SqlDatabase, SqlInbox};

use crate::common::{Library, with_pool};

const PAGE: &str = include_str!("../../../docs/reference/row-format.md");

/// The component, row id and label of the page's example.
const MESSAGE: (&str, &str, &str) = ("shop.orders", "order 7", "placed");

/// Returns the text under `heading`, up to the next one.
fn section(heading: &str) -> &'static str {
    let (_, rest) = PAGE.split_once(&format!("\n### {heading}\n")).unwrap();
    rest.split("\n#").next().unwrap()
}

/// Returns the cells of a section's table, without its header and without backticks.
fn table(heading: &str) -> Vec<Vec<&'static str>> {
    let rows = section(heading).lines().filter(|it| it.starts_with("| `"));
    let cells = |row: &'static str| row.split('|').skip(1).map(|it| it.trim_matches([' ', '`']));
    rows.map(|row| cells(row).collect()).collect()
}

fn example_key() -> &'static str {
    let mut spans = section("Inbox key").split('`');
    spans.find(|span| span.starts_with("billing/")).unwrap()
}

#[store_test(sql, every_store)]
async fn table_is_as_documented() {
    async fn test<DB: SqlDatabase>(fixture: &Library, pool: Pool<DB>) {
        let (database, inbox) = (fixture.sql(), SqlInbox::open(&pool).await.unwrap());
        // The page's column for this database, and a query of the names and types.
        let (index, columns) = match database.engine {
            Engine::Postgres => (
                1,
                "SELECT attname AS name, \
                 replace(format_type(atttypid, atttypmod), 'character varying', 'varchar') AS type \
                 FROM pg_attribute WHERE attrelid = 'inbox'::regclass AND attnum > 0",
            ),
            Engine::MySql | Engine::MariaDb => (
                1,
                "SELECT column_name AS name, replace(column_type, 'bigint(20)', 'bigint') AS type \
                 FROM information_schema.columns \
                 WHERE table_schema = database() AND table_name = 'inbox'",
            ),
            Engine::Sqlite => (
                2,
                "SELECT name, lower(type) AS type FROM pragma_table_info('inbox')",
            ),
        };
        let (all, documented) = (
            format!("SELECT count(*) FROM ({columns}) AS c"),
            table("Inbox table"),
        );
        assert_eq!(database.count(&all).await, documented.len() as i64);
        for row in documented {
            let query = format!(
                "{all} WHERE name = '{}' AND type = '{}'",
                row[0], row[index]
            );
            assert_eq!(database.count(&query).await, 1, "{row:?}");
        }

        let key = example_key();
        let insert = format!("INSERT INTO inbox (message_key) VALUES ('{key}')");
        database.execute(&insert).await;
        let mut tx = pool.begin().await.unwrap();
        assert!(!inbox.claim(&mut tx, "billing", &MESSAGE).await.unwrap());
    }
    with_pool!(test);
}

#[store_test(mongodb, core)]
async fn collection_is_as_documented() {
    let fixture = Fixture::empty().await;
    let inbox = Inbox::open(fixture.mongo()).await.unwrap();
    let handled = inbox.once("billing", &MESSAGE, async |_| Ok::<_, Error>(()));
    handled.await.unwrap();

    let records = fixture.mongo().collection::<Document>("inbox");
    let record = records.find_one(doc! { "_id": example_key() }).await;
    let record = record.unwrap().expect("a record with the documented key");
    let documented = Vec::from_iter(table("Inbox collection").iter().map(|row| row[0]));
    assert_eq!(Vec::from_iter(record.keys()), documented);
}
