//! The `demo` command: runs a writer, a flaky webhook, the relay and the console on SQLite.

use std::{collections::HashSet, error, fs, io, path::Path, sync::Arc, time::Duration};

use axum::{http::StatusCode, routing::post};
use futures::{FutureExt, StreamExt, TryFutureExt, try_join};
use serde_json::{Value, json};
use sqlx::{Sqlite, SqlitePool, sqlite::SqliteConnectOptions};
use tokio::{net::TcpListener, sync::watch, time};
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult},
    log,
    options::Options,
    output::Output,
    run::{self, SighupListener, Signals},
};
use crate::{
    app::config::Config,
    client::{event::Event, sql::SqlOutbox},
    model::settings::{Settings, layer::Layer},
    routing::component::Component,
};

const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const REPORT_EVERY: usize = 20;
const ROLL_BACK_EVERY: u64 = 10;
const FAIL_EVERY: u64 = 7;

type Result<T> = std::result::Result<T, Box<dyn error::Error>>;

/// Order numbers, as the writer and the webhook saw them.
#[derive(Default)]
struct Orders {
    committed: HashSet<u64>,
    rolled_back: HashSet<u64>,
    delivered: HashSet<u64>,
    failed: HashSet<u64>,
}

impl Orders {
    fn summary(&self) -> String {
        let (committed, rolled_back) = (self.committed.len(), self.rolled_back.len());
        let (delivered, failed) = (self.delivered.len(), self.failed.len());
        format!(
            "committed {committed}, rolled back {rolled_back}, delivered {delivered}, \
             failed attempts {failed}"
        )
    }
}

pub(super) async fn run(events: Option<usize>, options: &Options) -> CliResult {
    let result = run_demo(events.unwrap_or(usize::MAX), options).await;
    result.map_err(|error| match error.downcast::<CliError>() {
        Ok(error) => *error,
        Err(error) => CliError::Failed(format!("the demo failed: {error}")),
    })
}

async fn run_demo(events: usize, options: &Options) -> Result<()> {
    let mut signals = Signals::new();
    let dir = tempfile::tempdir()?;
    let (path, orders) = (dir.path().join("shop.db"), watch::Sender::default());
    let config = configure(&path, &start_webhook(orders.clone()).await?, options)?;
    log::init(&config.process);
    let database = SqliteConnectOptions::new().filename(&path);
    let pool = SqlitePool::connect_with(database.create_if_missing(true)).await?;
    let create = sqlx::query("CREATE TABLE orders (number integer PRIMARY KEY)");
    create.execute(&pool).await?;
    let component = Component::new("shop", "orders");
    let outbox = SqlOutbox::writer(&pool, component, Settings::default()).await?;

    let listener = run::listen(&config).await?.ok_or("no console address")?;
    let (path, address) = (path.display(), listener.local_addr()?);
    print(&format!(
        "A writer stores each order and its event in one transaction, and rolls back 1 in \
         {ROLL_BACK_EVERY}.\nThe relay sends the events to a webhook that fails 1 in {FAIL_EVERY} \
         at first. Press Ctrl-C to stop.\n\nStore:   sqlite:{path}\nConsole: http://{address}/\n"
    ))?;

    // Ctrl-C stops only the writer, so that the relay can deliver what is outstanding.
    let done = CancellationToken::new();
    let mut stop = Signals(done.clone().cancelled_owned().into_stream().boxed());
    let relay = run::start(&config, Some(listener), &mut stop, SighupListener::new());
    try_join!(relay.err_into(), async {
        let _stop_relay = done.drop_guard();
        write_orders(&pool, &outbox, &orders, events, &mut signals).await?;
        print("Waiting for the outstanding deliveries.")?;
        let mut updates = orders.subscribe();
        let drained = updates.wait_for(|orders| orders.committed.is_subset(&orders.delivered));
        tokio::select! {
            _ = time::timeout(DRAIN_TIMEOUT, drained) => Result::Ok(()),
            () = signals.second() => Err("interrupted with deliveries outstanding".into()),
        }
    })?;

    let orders = orders.borrow();
    let lost = orders.committed.difference(&orders.delivered).count();
    print(&format!("\nTotal: {}, lost {lost}", orders.summary()))?;
    if lost > 0 {
        Err("events did not arrive; if you use an HTTP proxy, set NO_PROXY=127.0.0.1".into())
    } else if orders.delivered != orders.committed {
        Err("the webhook received an event that was not committed".into())
    } else {
        Ok(())
    }
}

/// Takes only `--listen` from the user, so that the demo cannot reach a real store or sink.
fn configure(database: &Path, url: &str, options: &Options) -> Result<Arc<Config>> {
    let file = database.with_extension("toml");
    let sink = format!("[[sink]]\nname = 'webhook'\nkind = 'http'\nurl = '{url}'");
    fs::write(&file, sink)?;
    let mut flags = Layer::default();
    for (key, value) in [
        ("config", file.display().to_string()),
        ("store", format!("sqlite:{}", database.display())),
        ("listen", options.listen.as_deref().unwrap_or("0").into()),
        ("interval", "1s".into()),
        ("log_level", "error".into()),
    ] {
        flags.insert(key, value, &format!("--{key}"), "command line");
    }
    let config = Config::load_with_env(flags, Layer::default());
    Ok(config.map_err(CliError::from)?.into())
}

/// Starts a webhook that fails the first attempt for some orders, and returns its URL.
async fn start_webhook(orders: watch::Sender<Orders>) -> io::Result<String> {
    let receive = move |body: String| async move {
        let payload: Value = serde_json::from_str(&body).unwrap_or_default();
        let Some(number) = payload["order"].as_u64() else {
            return StatusCode::BAD_REQUEST;
        };
        let is_flaky = number.is_multiple_of(FAIL_EVERY);
        if is_flaky && orders.send_if_modified(|orders| orders.failed.insert(number)) {
            return StatusCode::INTERNAL_SERVER_ERROR;
        }
        orders.send_if_modified(|orders| orders.delivered.insert(number));
        StatusCode::OK
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, post(receive)).into_future());
    Ok(url)
}

/// Writes orders until `events` of them are committed or a signal arrives.
async fn write_orders(
    pool: &SqlitePool,
    outbox: &SqlOutbox<Sqlite>,
    orders: &watch::Sender<Orders>,
    events: usize,
    signals: &mut Signals,
) -> Result<()> {
    let mut number = 0_u64;
    while orders.borrow().committed.len() < events {
        if time::timeout(WRITE_INTERVAL, signals.next()).await.is_ok() {
            break;
        }
        number += 1;
        let mut tx = pool.begin().await?;
        let insert = sqlx::query("INSERT INTO orders VALUES (?)").bind(number.cast_signed());
        insert.execute(&mut *tx).await?;
        let event = Event::named("placed", json!({ "order": number }));
        outbox.emit(&mut tx, event).await?;
        if number.is_multiple_of(ROLL_BACK_EVERY) {
            tx.rollback().await?;
            orders.send_if_modified(|orders| orders.rolled_back.insert(number));
            continue;
        }
        tx.commit().await?;
        orders.send_if_modified(|orders| orders.committed.insert(number));
        if orders.borrow().committed.len().is_multiple_of(REPORT_EVERY) {
            let summary = orders.borrow().summary();
            print(&summary)?;
        }
    }
    Ok(())
}

fn print(text: &str) -> CliResult {
    Ok(Output::new(false).line(text)?)
}
