//! The other schemas of a PostgreSQL database, as tenants.
//!
//! An insert advances the sequence of its outbox, and one query reads a thousand of those. That is
//! far cheaper than a query for each table.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    model::sink::endpoint::FANOUT_SUFFIX,
    routing::tenant::Tenant,
    store::{
        DatabaseRef,
        tenants::{Hint, HintFeed, TenantHost},
    },
};
use tokio::time::{Instant, sleep};

use crate::connection::{
    driver::{NO_PARAMS, list},
    handle::SqlHandle,
};

/// How often to read the sequences that have advanced within [`ACTIVE_PERIOD`].
const ACTIVE_POLL_DELAY: Duration = Duration::from_millis(100);
const ACTIVE_PERIOD: Duration = Duration::from_secs(30);

/// How often to read all sequences. That happens twice as often while any is active, because a
/// tenant takes longer to wake beside busy ones.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often to look for new outboxes, which scans the catalog.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// Each sequence takes an entry in the server's lock table until the query ends.
const MAX_SEQUENCES: usize = 1000;

const SEQUENCE_SUFFIX: &str = "_id_seq";

const IS_OTHER_SCHEMA: &str = "nspname <> current_schema() AND nspname <> 'information_schema' \
    AND nspname NOT LIKE 'pg\\_%'";

#[async_trait]
impl TenantHost for SqlHandle {
    async fn list_databases(&self) -> Result<Vec<String>> {
        let sql = format!("SELECT nspname::text FROM pg_namespace WHERE {IS_OTHER_SCHEMA}");
        self.catalog(NO_PARAMS, &sql).await
    }

    fn open_tenant(&self, tenant: &Tenant) -> DatabaseRef {
        Arc::new(self.for_tenant(tenant))
    }

    async fn watch_databases(&self) -> Result<Box<dyn HintFeed>> {
        let mut feed = SequenceFeed {
            home: self.prioritized(),
            sequences: HashMap::new(),
            listed_at: Instant::now(),
            polled_at: Instant::now(),
        };
        feed.list().await?;

        // The feed starts now, so it ignores what these values say about the past.
        feed.poll(|_| true).await?;
        for sequence in feed.sequences.values_mut() {
            sequence.advanced_at = None;
        }
        Ok(Box::new(feed))
    }
}

struct SequenceFeed {
    home: SqlHandle,
    /// By OID.
    sequences: HashMap<i64, Sequence>,
    listed_at: Instant,
    /// When all sequences were last read.
    polled_at: Instant,
}

struct Sequence {
    hint: Hint,
    /// `None` until it is first used.
    value: Option<i64>,
    advanced_at: Option<Instant>,
    is_readable: bool,
}

impl Sequence {
    fn is_active(&self) -> bool {
        self.advanced_at
            .is_some_and(|advanced_at| advanced_at.elapsed() < ACTIVE_PERIOD)
    }
}

#[async_trait]
impl HintFeed for SequenceFeed {
    async fn next(&mut self) -> Result<BTreeSet<Hint>> {
        sleep(ACTIVE_POLL_DELAY).await;
        let full_interval = if self.sequences.values().any(Sequence::is_active) {
            FULL_POLL_INTERVAL / 2
        } else {
            FULL_POLL_INTERVAL
        };
        if self.polled_at.elapsed() < full_interval {
            return self.poll(Sequence::is_active).await;
        }

        self.polled_at = Instant::now();
        if self.listed_at.elapsed() >= LIST_INTERVAL {
            self.list().await?;
        }
        self.poll(|_| true).await
    }

    fn forbidden(&self) -> BTreeSet<Hint> {
        let forbidden = self.sequences.values().filter(|it| !it.is_readable);
        forbidden.map(|sequence| sequence.hint.clone()).collect()
    }
}

impl SequenceFeed {
    /// Adds the sequences of new outboxes, and forgets those of dropped ones.
    async fn list(&mut self) -> Result<()> {
        // No index helps with a suffix.
        let sql = format!(
            "SET LOCAL enable_seqscan = on; \
             SELECT c.oid::bigint, nspname::text, relname::text, \
               coalesce(has_sequence_privilege(c.oid, 'SELECT, USAGE'), true)::int::bigint \
             FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE relkind = 'S' AND {IS_OTHER_SCHEMA} AND (relname LIKE '%outbox{SEQUENCE_SUFFIX}' \
               OR relname LIKE '%{FANOUT_SUFFIX}{SEQUENCE_SUFFIX}')"
        );
        let records = self.home.query("listing sequences", "*", &sql, NO_PARAMS);

        let mut listed = HashMap::new();
        for record in records.await? {
            let oid = record.int(0)?;
            let name = record.text(2)?;
            let hint = Hint {
                database: record.text(1)?.to_owned(),
                outbox: name
                    .strip_suffix(SEQUENCE_SUFFIX)
                    .unwrap_or(name)
                    .to_owned(),
            };

            // A renamed schema is a new tenant.
            let known = self
                .sequences
                .remove(&oid)
                .filter(|known| known.hint == hint);
            let mut sequence = known.unwrap_or(Sequence {
                hint,
                value: None,
                advanced_at: None,
                is_readable: true,
            });
            sequence.is_readable = record.int(3)? == 1;
            listed.insert(oid, sequence);
        }

        self.sequences = listed;
        self.listed_at = Instant::now();
        Ok(())
    }

    /// Reads the selected sequences, and returns a hint for each that has changed.
    async fn poll(&mut self, is_selected: fn(&Sequence) -> bool) -> Result<BTreeSet<Hint>> {
        let oids: Vec<i64> = self
            .sequences
            .iter()
            .filter(|(_, sequence)| is_selected(sequence))
            .map(|(oid, _)| *oid)
            .collect();

        let mut hints = BTreeSet::new();
        for oids in oids.chunks(MAX_SEQUENCES) {
            // One sequence that is dropped, locked or forbidden would fail or delay the query.
            let sql = format!(
                "SELECT id::bigint, pg_sequence_last_value(id) FROM unnest('{{{}}}'::oid[]) id \
                 WHERE has_sequence_privilege(id, 'SELECT, USAGE') AND id NOT IN ( \
                   SELECT relation FROM pg_locks WHERE relation IS NOT NULL \
                   AND mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock'))",
                list(oids)
            );

            for record in self
                .home
                .query("reading sequences", "*", &sql, NO_PARAMS)
                .await?
            {
                let value = record.int_opt(1)?;
                if let Some(sequence) = self.sequences.get_mut(&record.int(0)?)
                    && sequence.value != value
                {
                    sequence.value = value;
                    sequence.advanced_at = Some(Instant::now());
                    hints.insert(sequence.hint.clone());
                }
            }
        }
        Ok(hints)
    }
}
