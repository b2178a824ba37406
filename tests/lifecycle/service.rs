//! The child process that embeds the library.
//!
//! It prints a line once its outbox is open. It then writes each event that it reads from stdin,
//! and prints whether the transaction committed.

use std::{process::ExitCode, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use toa_outbox::{
    BoxError, Builder, Component, Error, Http, Label, Message, Outbox, Outcome, Retention,
    RetryPolicy, Settings, Sink, SinkOptions,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use crate::{
    config::{
        Config, HANDLER, HEARTBEAT_MS, INTERVAL_MS, LARGE, MAX_ATTEMPTS, ORDERED, RETENTION_SECS,
        SECRET, STARTS_NOW,
    },
    writers::Event,
};

/// The environment variable that holds the [`Launch`] as JSON.
pub const LAUNCH: &str = "TEST_SERVICE";

#[derive(Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'static"))]
pub struct Launch {
    pub config: Config,
    pub mongodb: String,
    pub receiver: String,
    /// Whether a sidecar sends batches. A service always sends single messages.
    pub is_batched: bool,
}

#[tokio::main(worker_threads = 2)]
pub async fn run(launch: &'static str) -> ExitCode {
    let mut sigterm = signal(SignalKind::terminate()).unwrap();
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr);
    log.with_ansi(false).with_env_filter("info").init();
    let (sender, mut events) = mpsc::unbounded_channel::<Event>();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let _ = sender.send(serde_json::from_str(line.leak()).unwrap());
        }
        // The test process has exited.
        std::process::exit(3);
    });
    let builder = configure(serde_json::from_str(launch).unwrap()).await;
    let outbox = builder.open().await.unwrap();
    println!("open");
    loop {
        tokio::select! {
            _ = sigterm.recv() => break,
            Some(event) = events.recv() => println!("{}", write(&outbox, event).await.is_ok()),
        }
    }
    outbox.shutdown().await;
    ExitCode::SUCCESS
}

async fn configure(launch: Launch) -> Builder {
    let config = launch.config;
    let client = mongodb::Client::with_uri_str(launch.mongodb).await.unwrap();
    let labels = config.labels.iter().map(|&label| match label {
        "created" => Label::created(),
        "updated" => Label::updated(),
        LARGE => Label::new(LARGE)
            .when(move |change| Ok(change.state.get_i32("size")? >= config.large_from)),
        _ => Label::new(label),
    });
    let component = Component::new("tea", *config.components.first().unwrap()).labels(labels);
    let settings = Settings {
        interval: Duration::from_millis(INTERVAL_MS),
        heartbeat: Duration::from_millis(HEARTBEAT_MS),
        retention: Some(Retention::For(Duration::from_secs(RETENTION_SECS))),
        // Otherwise, a service without sinks would publish to the default broker.
        events: [(events_variable(&config), Vec::new())].into(),
        ..Settings::default()
    };
    let mut builder = Outbox::builder(&client.default_database().unwrap(), component, settings);
    for (name, patterns) in config.sinks {
        let http = Http::builder(format!("{}{name}", launch.receiver));
        let http = http.secret(SECRET).build().unwrap();
        if name == HANDLER {
            let http = Arc::new(http);
            for pattern in patterns {
                let http = http.clone();
                builder =
                    builder.consume(name, pattern, move |message| forward(http.clone(), message));
            }
            continue;
        }
        let options = match name {
            STARTS_NOW => SinkOptions::new().start_now(),
            ORDERED => SinkOptions::commit_order(),
            _ => SinkOptions::new(),
        };
        let retry = RetryPolicy::backoff().max_attempts(MAX_ATTEMPTS);
        builder = builder.sink_with(name, patterns, http, options.retry(retry));
    }
    builder
}

fn events_variable(config: &Config) -> String {
    format!("TOA_EVENTS_TEA_{}", config.components.first().unwrap()).to_uppercase()
}

/// Handles a message by posting it to the receiver, whose log outlives this process.
async fn forward(http: Arc<Http>, message: Message) -> Result<(), BoxError> {
    match http.send(&[message]).await?.as_slice() {
        [Outcome::Delivered] => Ok(()),
        outcomes => Err(format!("{outcomes:?}").into()),
    }
}

async fn write(outbox: &Outbox, event: Event) -> toa_outbox::Result<()> {
    let emitted = match event.name {
        "created" => toa_outbox::Event::created(event.body()),
        "updated" => toa_outbox::Event::changed(event.body(), event.body()),
        name => toa_outbox::Event::named(name, event.body()),
    };
    let emitted = emitted.id(event.row_id());
    outbox
        .transaction(async move |tx| {
            tx.emit(emitted.clone()).await?;
            if event.rolls_back {
                return Err(Error::abort("the test rolls this transaction back"));
            }
            Ok(())
        })
        .await
}
