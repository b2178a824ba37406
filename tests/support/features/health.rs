//! Helpers for the tests in `health`.

use crate::Fixture;

/// Runs SQL that changes the schema.
pub async fn execute(fixture: &Fixture, sql: &str) {
    if fixture.store.is_sqlite() {
        // The query makes the connection reload a schema that another one has changed.
        let sql = format!("SELECT count(*) FROM sqlite_master; {sql}");
        fixture.execute(&sql).await;
    } else {
        fixture.execute(sql).await;
    }
}

/// Returns the value of the first series in Prometheus text that starts with `prefix`.
pub fn metric(metrics: &str, prefix: &str) -> Option<f64> {
    let line = metrics.lines().find(|line| line.starts_with(prefix))?;
    line.rsplit_once(' ')?.1.parse().ok()
}
