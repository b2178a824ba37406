//! Streaming standbys of a private PostgreSQL server, and switchovers to them.

use std::time::Duration;

use sqlx::Row;
use tokio::{process::Command, time::Instant};

use super::{Engine, SqlServer, TIMEOUT};
use crate::{eventually, servers::child_process};

/// How long a switchover waits for open transactions before it terminates their sessions.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

impl SqlServer {
    /// Starts a streaming hot standby of this PostgreSQL server, with the same arguments.
    pub async fn standby(&self) -> Self {
        assert_eq!(self.engine, Engine::Postgres);

        let dir = child_process::create_dir();
        let backup = Command::new(child_process::script_path("postgres.sh"))
            .arg(dir.join("data"))
            .args(["standby", &self.port.expect("a server").to_string()])
            .output()
            .await
            .expect("postgres.sh");
        let errors = String::from_utf8_lossy(&backup.stderr);
        assert!(backup.status.success(), "pg_basebackup failed: {errors}");

        Self::spawn(self.engine, dir, self.args.clone()).await
    }

    /// Promotes `standby` without losing a committed write.
    ///
    /// This server stays up and keeps its connections, but rejects writes with SQLSTATE 25006,
    /// also after a restart. It uses `default_transaction_read_only`, so `pg_is_in_recovery()`
    /// remains false, and its data is frozen.
    pub async fn switch_over_to(&self, standby: &Self) {
        self.stop_writes().await;

        // The switch also flushes asynchronous commits.
        self.query_text("SELECT pg_switch_wal()::text").await;
        let end = self
            .query_text("SELECT pg_current_wal_flush_lsn()::text")
            .await;
        let replayed = format!("pg_last_wal_replay_lsn() >= '{end}'");
        eventually(TIMEOUT, "the standby catches up", async || {
            standby.holds(&replayed).await
        })
        .await;

        assert!(standby.holds("pg_promote()").await, "promotion timed out");
    }

    /// Makes new transactions read-only, and waits for those that can still write.
    async fn stop_writes(&self) {
        let alter = self.run_admin("ALTER SYSTEM SET default_transaction_read_only = on".into());
        alter.await.expect("a new setting");
        assert!(self.holds("pg_reload_conf()").await);
        eventually(TIMEOUT, "the primary is read-only", async || {
            self.holds("current_setting('transaction_read_only')::bool")
                .await
        })
        .await;

        let now = self.query_text("SELECT now()::text").await;
        let writers = format!(
            "FROM pg_stat_activity WHERE backend_type = 'client backend' AND xact_start <= '{now}'"
        );
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        eventually(TIMEOUT, "open transactions end", async || {
            // After the deadline, counting the sessions also terminates them.
            let counted = if Instant::now() < deadline {
                "pid"
            } else {
                "pg_terminate_backend(pid)"
            };
            self.holds(&format!("count({counted}) = 0 {writers}")).await
        })
        .await;
    }

    /// Evaluates a boolean SQL expression, which may have a `FROM` clause.
    async fn holds(&self, condition: &str) -> bool {
        let query = format!("SELECT (SELECT {condition})::text");
        self.query_text(&query).await == "true"
    }

    async fn query_text(&self, query: &str) -> String {
        let rows = self.run_admin(query.to_owned()).await;
        rows.unwrap_or_else(|error| panic!("{error}: {query}"))[0].get(0)
    }
}
