//! The `demo` command: stages an incident on SQLite, which the visitor resolves in the console.

mod incident;
mod shop;
mod warehouse;

use std::{error, fs, path::Path, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, TryFutureExt, try_join};
use toa_outbox_core::{model::retry::RetryPolicy, settings::layer::Layer, util::text::plural};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult},
    log,
    options::Options,
    output::Output,
    run,
    signals::{SighupListener, Signals},
};
use crate::app::config::Config;
use incident::Incident;
use shop::Shop;
use warehouse::Warehouse;

/// The events of 21 orders.
const DEFAULT_EVENTS: usize = 60;

/// Long enough that a blocked key waits for the visitor.
const RETRY_DELAY: Duration = Duration::from_hours(6);

type Result<T> = std::result::Result<T, Box<dyn error::Error>>;

/// Runs unattended if the number of `events` is given.
pub(super) async fn run(events: Option<usize>, options: &Options) -> CliResult {
    run_demo(events, options)
        .await
        .map_err(|error| match error.downcast::<CliError>() {
            Ok(error) => *error,
            Err(error) => CliError::Failed(format!("the demo failed: {error}")),
        })
}

/// Runs the demo on a temporary SQLite database: a shop writes events, and the relay delivers them
/// to a warehouse that fails some. With a `count` of events, the demo resolves the failures itself.
/// Otherwise it guides the user through the console.
async fn run_demo(count: Option<usize>, options: &Options) -> Result<()> {
    let mut signals = Signals::new();
    let is_unattended = count.is_some();

    let dir = tempfile::tempdir()?;
    let path = dir.path().join("shop.db");
    let events = shop::events(count.unwrap_or(DEFAULT_EVENTS));
    let warehouse = watch::Sender::new(Warehouse::new(&events));

    let webhook_url = warehouse::serve(warehouse.clone()).await?;
    let mut config = configure(&path, &webhook_url, options)?;
    let link = config.process.generate_console_link("visitor".into());
    let config = Arc::new(config);
    log::init(&config.process);

    let shop = Shop::create(&path).await?;
    let listener = run::listen(&config).await?.ok_or("no console address")?;
    let console = run::console_url(listener.local_addr()?);
    print(&format!(
        "Store:   sqlite:{}\nConsole: {console}\n",
        path.display()
    ))?;

    // The relay stops when the scenario ends. Real signals only interrupt the scenario.
    let done = CancellationToken::new();
    let mut stop = Signals(done.clone().cancelled_owned().into_stream().boxed());
    let relay = run::start(&config, Some(listener), &mut stop, SighupListener::new());

    let mut rolled_back = 0;
    let scenario = async {
        // The shop also rolls some transactions back, whose events must never arrive.
        rolled_back = shop.write(&events).await?;
        // Wait until the relay has recorded every failure, and then fix the warehouse.
        let incident = Incident::stage(&config, &events, &warehouse).await?;
        print(&incident.describe())?;
        if is_unattended {
            incident.resolve().await
        } else {
            incident.guide(&format!("{console}{link}")).await
        }
    };

    try_join!(relay.err_into(), async {
        // Dropping the guard cancels `done`, however this block ends.
        let _stop_relay = done.drop_guard();
        tokio::select! {
            result = scenario => result,
            () = signals.next() => {
                // Ctrl-C is the normal end of the guided demo, but cuts an unattended one short.
                if is_unattended { Err("interrupted".into()) } else { Ok(()) }
            }
        }
    })?;

    conclude(
        &warehouse.borrow(),
        events.len(),
        rolled_back,
        is_unattended,
    )
}

/// Prints the totals. Fails if the warehouse has seen something that the relay must never do.
fn conclude(
    warehouse: &Warehouse,
    committed: usize,
    rolled_back: usize,
    is_unattended: bool,
) -> Result<()> {
    let delivered = warehouse.delivered();
    let missing = warehouse.missing();
    if missing > 0 {
        print(&format!(
            "\nStopped with {} undelivered. Run the demo again to start over.",
            plural(missing, "event")
        ))?;
    } else {
        print(&format!(
            "\nTotal: committed {committed}, rolled back {rolled_back}, delivered {delivered}, \
             failed attempts {}, lost {missing}",
            warehouse.failed_attempts,
        ))?;
    }

    if warehouse.unexpected > 0 {
        Err("the webhook received an event that was not committed".into())
    } else if is_unattended && warehouse.out_of_order > 0 {
        Err("events arrived out of order".into())
    } else {
        Ok(())
    }
}

/// Returns the configuration of a relay from `database` to the webhook at `url`. Takes only
/// `--listen` from the user, so that the demo cannot reach a real store or sink.
fn configure(database: &Path, url: &str, options: &Options) -> Result<Config> {
    let file = database.with_extension("toml");
    let sink = "name = 'warehouse'\nkind = 'http'\norder = 'key'\ncapture_response = true";
    fs::write(&file, format!("[[sink]]\n{sink}\nurl = '{url}'"))?;

    let mut flags = Layer::default();
    for (key, value) in [
        ("config", file.display().to_string()),
        ("store", format!("sqlite:{}", database.display())),
        // Port 0 picks any free port.
        ("listen", options.listen.as_deref().unwrap_or("0").into()),
        ("interval", "1s".into()),
        // The relay would log each dead letter as an error.
        (
            "log_level",
            "error,toa_outbox_relay::pipeline::worker=off".into(),
        ),
    ] {
        flags.insert(key, value, &format!("--{key}"), "command line");
    }

    let mut config = Config::load_with_env(flags, Layer::default()).map_err(CliError::from)?;
    // Retry only after hours, so that a failed event stays blocked until the visitor retries it.
    for sink in &mut config.sinks {
        sink.options.retry = RetryPolicy::schedule([RETRY_DELAY]);
    }
    Ok(config)
}

fn print(text: &str) -> CliResult {
    Ok(Output::text().verbatim(text)?)
}
