//! The migration runner, with a migration that exists only in tests.

use toa_outbox_core::store::{DdlOptions, migration::FUTURE_MIGRATION};
use toa_outbox_sql::{connection::url::dialect, schema::ddl};

use super::*;

const COUNT_NOTES: &str = "SELECT count(*) FROM tea_pots_outbox_notes";

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn migration_is_repeatable_and_keeps_the_rows() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(2).await;
    let schema = &fixture.store;

    for _ in 0..2 {
        let options = InitOptions {
            migrations: &[FUTURE_MIGRATION],
            ..INIT
        };
        schema.init(options).await.unwrap();
    }

    if let Some(database) = fixture.sql() {
        assert_eq!(database.count(COUNT_NOTES).await, 0);
    }
    assert_eq!(fixture.due().await, ids);
}

#[store_test(sql, quick, every_store)]
async fn migration_is_printed_alone() {
    let fixture = Fixture::new().await;
    let database = fixture.sql().unwrap();
    let options = DdlOptions {
        endpoints: &[],
        migrations: &[FUTURE_MIGRATION],
        ordered: true,
        key_index: false,
        inbox: Some("inbox"),
        name: None,
        retention: None,
    };

    let dialect = dialect(&database.url).unwrap();
    let statements = ddl::statements(dialect, None, &[OUTBOX.into()], &options).unwrap();
    assert_eq!(statements.len(), 1, "{statements:?}");

    database.execute(&statements[0]).await;
    assert_eq!(database.count(COUNT_NOTES).await, 0);
}
