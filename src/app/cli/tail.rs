//! The `tail` command.

use clap::Args;

use super::{
    failure::{CliError, CliResult, print_stderr},
    options::Options,
    output::{Output, or_dash},
    run::Signals,
    target::Target,
};
use crate::{
    app::{
        config::Config,
        outboxes::Outboxes,
        tail::{CommittedRow, RowTail},
    },
    error::Error,
    store::DatabaseRef,
};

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

    async fn follow(
        &self,
        config: &Config,
        database: &DatabaseRef,
        mut output: Output,
    ) -> CliResult {
        let outboxes = Outboxes::find(database, config, &self.target.names).await?;
        let watch_all = config.components.is_empty() && !self.target.is_filtered();
        let names = outboxes
            .handles
            .iter()
            .map(|it| outboxes.names.get(it.name()).to_string());
        let names: Vec<String> = names.collect();
        let mut stream = match RowTail::open(&outboxes, watch_all, self.state).await {
            Err(Error::Unsupported { database, problem }) => {
                return Err(CliError::Failed(format!(
                    "cannot tail {database}: {problem}"
                )));
            }
            result => result?,
        };
        print_stderr(&if watch_all {
            format!("following every outbox of {}", database.name())
        } else {
            format!("following {}", names.join(", "))
        });
        loop {
            if let Some(row) = stream.next().await? {
                print_row(&mut output, &row)?;
            }
        }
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
