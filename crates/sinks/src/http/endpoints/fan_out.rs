//! The sink that writes a row for each event and each endpoint that subscribes to it.

use std::{borrow::Cow, collections::HashMap, mem, sync::Arc};

use toa_outbox_core::{
    error::Result,
    model::sink::endpoint::{EndpointRecord, fanout_outbox},
    routing::{encoding::Encoding, format::Format, message::Message, tenant::Tenant},
    sink::{BatchError, Limits, Outcome, Sink},
    store::{
        Database,
        endpoints::{DerivedRow, EndpointQuery},
    },
};

use super::{Source, row::Template, to_batch_error};

const NO_TENANT: &str = "the event has no tenant; emit it with one, which is text in the header \
    toa-tenant, or leave it out of the sink's `events`";

const BATCH_SIZE: usize = 500;
const CONCURRENCY: usize = 2;

/// An insert ends with the row that reaches one of these.
const MAX_INSERT_ROWS: usize = 1000;
const MAX_INSERT_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct FanOut {
    pub(super) source: Arc<Source>,
    pub(super) encoding: Encoding,
    pub(super) forwarded: Vec<String>,
}

impl FanOut {
    /// Reads the endpoints now, which is after their events, so it misses none that precedes one.
    async fn fan_out(&self, database: &dyn Database, batch: &[Message]) -> Result<Vec<Outcome>> {
        let table = &self.source.table;
        let mut tenants: Vec<_> = batch.iter().filter_map(Message::tenant).collect();
        tenants.sort_unstable();
        tenants.dedup();

        let query = EndpointQuery::Tenants(&tenants);
        let records = database.find_endpoints(table, query).await?;
        let mut by_tenant: HashMap<&str, Vec<&EndpointRecord>> = HashMap::new();
        for record in &records {
            by_tenant.entry(&record.tenant).or_default().push(record);
        }

        let mut inserts = Inserts::new(database, table);
        let mut outcomes = Vec::with_capacity(batch.len());
        for message in batch {
            let Some(tenant) = message.tenant() else {
                outcomes.push(Outcome::unsendable(NO_TENANT.into()));
                continue;
            };
            let template = match Template::new(message, &self.forwarded) {
                Ok(template) => template,
                Err(error) => {
                    outcomes.push(Outcome::unsendable(error.to_string()));
                    continue;
                }
            };

            let name = message.full_name();
            for record in by_tenant.get(tenant).into_iter().flatten() {
                if record.subscribes(tenant, &name) {
                    let row = template.row(&record.id);
                    inserts.push(row, message.body().len()).await?;
                }
            }
            outcomes.push(Outcome::Delivered);
        }

        inserts.flush().await?;
        Ok(outcomes)
    }
}

impl Sink for FanOut {
    fn kind(&self) -> &'static str {
        "fanout"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let database = self.source.open(self.source.tenant_of(&batch[0]))?;
        self.fan_out(&*database, batch)
            .await
            .map_err(to_batch_error)
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.batch_size = BATCH_SIZE;
        limits.concurrency = CONCURRENCY;
        limits.reports_unroutable = false;
        limits
    }

    fn format(&self) -> Format {
        Format::default().encoding(self.encoding)
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        let tenant = self.source.tenant_of(message);
        tenant.map_or("", Tenant::as_str).into()
    }
}

/// Inserts rows in batches, so that memory does not grow with the number of a tenant's endpoints.
struct Inserts<'a> {
    database: &'a dyn Database,
    outbox: String,
    rows: Vec<DerivedRow>,
    bytes: usize,
}

impl<'a> Inserts<'a> {
    fn new(database: &'a dyn Database, table: &str) -> Self {
        Self {
            database,
            outbox: fanout_outbox(table),
            rows: Vec::new(),
            bytes: 0,
        }
    }

    async fn push(&mut self, row: DerivedRow, bytes: usize) -> Result<()> {
        self.rows.push(row);
        self.bytes += bytes;
        if self.rows.len() >= MAX_INSERT_ROWS || self.bytes >= MAX_INSERT_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        self.bytes = 0;
        let rows = mem::take(&mut self.rows);
        self.database.insert_missing(&self.outbox, rows).await
    }
}
