//! `tail`: rows as they are written.

use clap::Args;
use mongodb::Database;

use super::{
    failure::{Failure, Outcome, say},
    options::Options,
    output::{Output, or_dash},
    run::Signals,
    target::Target,
};
use crate::{
    admin::{
        Collection, Outboxes,
        tail::{Committed, Live},
    },
    app::config::Configuration,
    store::server::Hello,
};

/// Follow rows live, from now on, until Ctrl-C.
///
/// Reads a change stream of its own: nothing is published, and nobody's work is touched.
#[derive(Args)]
#[command(after_help = "Example:
  toa-outbox tail --component tea.pots --state --json | jq .state.material")]
pub(super) struct Tail {
    #[command(flatten)]
    target: Target,
    /// With the new state of each entity, or the payload of a message by name
    #[arg(long)]
    state: bool,
}

impl Tail {
    pub(super) async fn run(self, options: &Options) -> Outcome {
        let configuration = options.configuration()?;
        let database = configuration.database().await?;
        if !Hello::ask(&database).await?.is_transactional() {
            return Err(Failure::Because(format!(
                "following {}: a standalone server has no change streams; run it as a replica set, one member is enough",
                database.name()
            )));
        }
        let mut signals = Signals::new();
        tokio::select! {
            ended = self.follow(&configuration, &database, Output::new(options.json)) => ended,
            () = signals.next() => Ok(()),
        }
    }

    async fn follow(
        &self,
        configuration: &Configuration,
        database: &Database,
        mut output: Output,
    ) -> Outcome {
        let outboxes =
            Outboxes::find(database, &configuration.topology(), &self.target.names).await?;
        let is_open = configuration.components.is_empty() && !self.target.is_narrowed();
        let names = outboxes.collections.iter().map(Collection::name);
        let names: Vec<&str> = names.collect();
        let mut live = Live::open(&outboxes, is_open, self.state).await?;
        say(&match is_open {
            true => format!("following every outbox collection of {}", database.name()),
            false => format!("following {}", names.join(", ")),
        });
        loop {
            if let Some(row) = live.next().await? {
                tell(&mut output, &row)?;
            }
        }
    }
}

fn tell(output: &mut Output, row: &Committed) -> std::io::Result<()> {
    let (lane, pending) = (or_dash(row.lane), or_dash(row.pending));
    let state = row.state.as_ref();
    let state = state.map(|state| format!("\t{state}")).unwrap_or_default();
    let text = format!("{}\t{}\t{lane}\t{pending}{state}", row.id, row.component);
    output.print(row, text)
}
