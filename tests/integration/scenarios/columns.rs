//! Steps that write and inspect the columns of a SQL outbox.

use std::collections::BTreeMap;

use bson::doc;
use cucumber::{gherkin::Step, given, then, when};

use super::world::TestWorld;

/// Inserts only `name` and `payload`, plus `assignments` such as `lane = 5 and msg_key = 'a'`.
#[given(regex = r#"^a plain INSERT for the pot "(\w+)"(?:, with (.+?))?(, expecting an error)?$"#)]
#[when(regex = r#"^a plain INSERT for the pot "(\w+)"(?:, with (.+?))?(, expecting an error)?$"#)]
async fn insert(w: &mut TestWorld, pot: String, assignments: String, fails: String) {
    w.create_tables().await;
    let payload = format!(r#"'{{"_id": "{pot}"}}'"#);
    let mut columns = BTreeMap::from([("name", "'created'"), ("payload", &payload)]);
    let assignments = assignments.split_terminator(" and ");
    columns.extend(assignments.map(|text| text.split_once(" = ").expect("an assignment")));
    let (names, values): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
    let (names, values) = (names.join(", "), values.join(", "));

    let (database, outbox) = (w.fixture.sql(), &w.fixture.outbox);
    let insert = format!("INSERT INTO {outbox} ({names}) VALUES ({values})");
    let insert = sqlx::raw_sql(database.engine.sql(&insert));
    let result = insert.execute(&database.pool).await;
    if w.check_result(result, &fails).is_some() {
        let row = w.latest_row(&pot).await.expect("a row");
        w.seeds.insert(pot, row);
    }
}

#[then("the row satisfies:")]
async fn assert_columns(w: &mut TestWorld, step: &Step) {
    for line in &step.table.as_ref().expect("a table").rows {
        let condition = &line[0];
        assert_eq!(
            w.count_rows(doc! {}, condition).await,
            1,
            "{condition}: {:?}",
            w.fixture.rows().await
        );
    }
}
