//! The `tail` command.

use clap::Args;
use serde::Serialize;
use toa_outbox_core::{
    error::{Error, Result},
    model::{extended_json, json::exact::ExactJson, row::Date},
    routing::component::Component,
    store::{
        DatabaseRef,
        feed::{InsertFeed, OutboxSet},
    },
};
use toa_outbox_relay::{admin::preview::written_json, registry::Registry};

use super::{
    failure::{CliError, CliResult, print_stderr},
    options::Options,
    output::{Output, or_dash},
    signals::Signals,
    target::Target,
};
use crate::app::{config::Config, outboxes::Outboxes};

/// Print rows as they are committed, until Ctrl-C.
///
/// Does not affect delivery.
#[derive(Args)]
#[command(after_help = "Example:
  toa-outbox tail --outbox tea.pots --state --json | jq .state.material")]
pub(super) struct Tail {
    #[command(flatten)]
    target: Target,
    /// Include each entity's new state, or the payload of a named event
    #[arg(long)]
    state: bool,
}

impl Tail {
    pub(super) async fn run(self, options: &Options) -> CliResult {
        let config = options.load_config()?;
        let database = config.connect().await?;

        let mut signals = Signals::new();
        tokio::select! {
            result = self.follow(&config, &database, Output::new(options.json)) => result,
            () = signals.next() => Ok(()),
        }
    }

    /// Prints each new row of the selected outboxes. Runs until it fails.
    async fn follow(
        &self,
        config: &Config,
        database: &DatabaseRef,
        mut output: Output,
    ) -> CliResult {
        let outboxes = Outboxes::find(database, config, &self.target.names).await?;
        outboxes.require_tenant(config, "--tenant")?;
        // If neither the configuration nor `--outbox` names any, also follow future outboxes.
        let watch_all = config.components.is_empty() && !self.target.is_filtered();

        let with_payloads = self.state;
        let mut stream = match RowTail::open(&outboxes, watch_all, with_payloads).await {
            Err(Error::Unsupported {
                database, problem, ..
            }) => {
                return Err(CliError::Failed(format!(
                    "cannot tail {database}: {problem}"
                )));
            }
            result => result?,
        };

        if watch_all {
            print_stderr(&format!("following every outbox of {}", database.name()));
        } else {
            let names: Vec<_> = outboxes
                .handles
                .iter()
                .map(|outbox| outboxes.names.get(outbox.name()).to_string())
                .collect();
            print_stderr(&format!("following {}", names.join(", ")));
        }

        loop {
            // `None` only means that this poll found no row.
            if let Some(row) = stream.next().await? {
                print_row(&mut output, &row)?;
            }
        }
    }
}

/// Follows the rows that are committed to some outboxes.
struct RowTail {
    stream: Box<dyn InsertFeed>,
    database: DatabaseRef,
    components: Vec<Component>,
    with_state: bool,
}

/// What `tail` prints for one row.
#[derive(Serialize)]
struct CommittedRow {
    id: String,
    component: String,
    lane: Option<i64>,
    pending: Option<Date>,
    /// The name of a named event.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// See [`RowSummary::key`](toa_outbox_core::store::inspect::RowSummary::key).
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The entity's new state or the named event's payload, if requested.
    state: Option<ExactJson>,
    /// The content type of `state`, if that is a binary payload.
    #[serde(rename = "contentType", skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
}

impl RowTail {
    /// Watches `outboxes` from now on or, with `watch_all`, every current and future outbox.
    async fn open(outboxes: &Outboxes, watch_all: bool, with_state: bool) -> Result<Self> {
        let database = &outboxes.database;
        let components: Vec<_> = outboxes
            .handles
            .iter()
            .map(|outbox| outbox.component.clone())
            .collect();
        let watched = if watch_all {
            OutboxSet::All
        } else {
            OutboxSet::Only(components.iter().map(Component::outbox_name).collect())
        };

        Ok(Self {
            stream: database.tail(&watched, with_state).await?,
            database: database.clone(),
            components,
            with_state,
        })
    }

    /// Returns the next row, or `None` if this poll yielded none. `None` does not end the stream.
    async fn next(&mut self) -> Result<Option<CommittedRow>> {
        let Some(inserted) = self.stream.next().await? else {
            return Ok(None);
        };

        let outbox = &*inserted.outbox;
        // `self.components` describes the outboxes known so far. The output names a row's outbox by
        // the id of its component, or by its table if the registry has no component for it.
        let declared = self
            .components
            .iter()
            .find(|component| component.outbox_name() == outbox);
        let component = match declared {
            Some(declared) => declared.id(),
            // The outbox was created after the stream opened. Look up its component, and cache it
            // for later rows.
            None if inserted.is_row => {
                let registry = Registry::new(&self.database).load().await?;
                let found = registry.component(outbox);
                self.components.extend(found.clone());
                found.map_or_else(|| outbox.to_owned(), |component| component.id())
            }
            // The collection is only named like an outbox, and this document is not an event.
            None => return Ok(None),
        };

        // The payload is included only on request, and only if the row can be decoded.
        let decoded = inserted.row.ok().filter(|_| self.with_state);
        let event = decoded.as_ref().map(|(row, _)| &row.event);
        let state = event.and_then(written_json).unwrap_or_else(|| {
            let payload = event.map(|event| event.payload_value());
            extended_json::relaxed(payload.unwrap_or_default()).into()
        });
        let content_type = event.and_then(|event| event.payload().content_type());

        let row = inserted.summary;
        Ok(Some(CommittedRow {
            id: row.id,
            component,
            lane: row.lane,
            pending: row.pending,
            name: row.name,
            key: row.key,
            state: self.with_state.then_some(state),
            content_type: content_type.map(str::to_owned),
        }))
    }
}

fn print_row(output: &mut Output, row: &CommittedRow) -> std::io::Result<()> {
    if output.is_json {
        return output.json(row);
    }

    let mut fields = vec![
        row.id.to_string(),
        row.component.to_string(),
        or_dash(row.lane),
        or_dash(row.pending),
        or_dash(row.name.as_ref()),
        or_dash(row.key.as_ref()),
    ];
    fields.extend(row.state.as_ref().map(ToString::to_string));
    fields.extend(row.content_type.as_ref().map(ToString::to_string));
    output.fields(&fields)
}
