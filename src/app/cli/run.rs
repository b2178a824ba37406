//! `run`: the sidecar.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use futures::{
    FutureExt,
    future::{OptionFuture, select_all},
    join, try_join,
};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    failure::{Failure, Outcome, told},
    log,
    options::Options,
};
use crate::{
    app::{
        config::Configuration,
        console::Console,
        health::{self, Health, pulse},
        sidecar::{Connections, Sidecar},
    },
    error::Error,
    model::sink::AMQP,
    sink::amqp::Amqp,
    telemetry::metrics::prometheus,
};

/// How long after a signal the same may arrive again.
const ECHO: Duration = Duration::from_millis(300);

pub(super) async fn run(options: &Options) -> Outcome {
    let mut signals = Signals::new();
    let configuration = Arc::new(options.configuration()?);
    log::show(&configuration.program);
    let ended = sidecar(&configuration, &mut signals).await;
    ended.map_err(|failure| match configuration.program.logs_json {
        // Not a line of text among documents.
        true => failure.logged(),
        false => failure,
    })
}

async fn sidecar(configuration: &Arc<Configuration>, signals: &mut Signals) -> Outcome {
    configuration.wants_sink()?;
    // First of all: handles of metrics that were made before it count nothing.
    let shown = http_pages(configuration).await?;
    let broker = match configuration.settings.amqp.is_empty() {
        true => None,
        false => Some(Amqp::start(&configuration.settings)?),
    };
    let watched = broker.as_ref();
    let watched = watched.map(|broker| (broker.state(), broker.troubles()));
    let health = Health::new(watched);
    let over = CancellationToken::new();
    let showing = shown.map(|(listener, metrics, console)| {
        health::serve(listener, health.clone(), metrics, console, over.clone())
    });
    let work = work(configuration, broker, &health, signals, showing.is_some());
    let work = work.inspect(|_| over.cancel());
    let (worked, _) = join!(work, OptionFuture::from(showing));
    worked
}

/// Connects, and says why MongoDB does not answer if it does not soon: the sidecar waits longer for it.
async fn connected(configuration: &Configuration) -> Result<Connections, Error> {
    let (rows, groups) = try_join!(configuration.unasked(), configuration.unasked())?;
    let mut sinks = configuration.sinks.iter();
    let streams = match sinks.any(|sink| sink.options.order.is_some()) {
        true => configuration.streams().await?,
        // Nobody uses them.
        false => rows.clone(),
    };
    if let Err(error) = configuration.database().await {
        tracing::warn!("{}", told(&error));
    }
    Ok(Connections {
        rows,
        groups,
        streams,
    })
}

/// From the first look at the database to the last mark.
async fn work(
    configuration: &Arc<Configuration>,
    broker: Option<Amqp>,
    health: &Health,
    signals: &mut Signals,
    is_watched: bool,
) -> Outcome {
    let connections = tokio::select! {
        connected = connected(configuration) => connected?,
        () = signals.next() => return Ok(()),
    };
    let database = connections.rows.clone();
    let (version, name) = (env!("CARGO_PKG_VERSION"), database.name());
    let fed = configuration.sinks.iter().map(|sink| sink.name.as_str());
    let sinks: Vec<&str> = broker.iter().map(|_| AMQP).chain(fed).collect();
    let sinks = sinks.join(" ");
    tracing::info!(version, database = name, sinks, "toa-outbox");
    let work = async {
        let configuration = configuration.clone();
        let open = Sidecar::open(&connections, configuration, broker, health, is_watched);
        let sidecar = tokio::select! {
            open = open => open?,
            () = signals.next() => return Ok(()),
        };
        publish(&sidecar, health, signals).await
    };
    tokio::select! {
        worked = work => worked,
        // It never ends by itself.
        () = pulse(&database, health) => Ok(()),
    }
}

/// Runs it until it is told to stop, and drains it.
async fn publish(sidecar: &Sidecar, health: &Health, signals: &mut Signals) -> Outcome {
    let ended = tokio::select! {
        () = sidecar.run() => Ok(()),
        () = sidecar.tell() => Err(Failure::Because(
            "a loop of the relay died, the log says how; rows are left to other replicas and to the next start".into(),
        )),
        () = signals.next() => {
            tracing::info!("stopping; a second signal ends it at once");
            Ok(())
        }
    };
    health.draining();
    tokio::select! {
        _ = sidecar.shutdown() => ended,
        () = signals.second() => Err(Failure::Because("ended by a second signal".into())),
    }
}

/// Takes the address to be asked at, if there is one, and makes what is shown there: the metrics and the console.
async fn http_pages(
    configuration: &Arc<Configuration>,
) -> Result<Option<(TcpListener, PrometheusHandle, Router)>, Failure> {
    let Some(address) = configuration.program.listen else {
        return Ok(None);
    };
    let listener = listen(configuration, address).await?;
    let failed =
        |error: &dyn std::fmt::Display| Failure::Because(format!("setting up metrics: {error}"));
    let recorder = prometheus::recorder().map_err(|error| failed(&error))?;
    let metrics = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|error| failed(&error))?;
    prometheus::describe();
    if let Ok(address) = listener.local_addr() {
        tracing::info!(%address, "shows /livez, /readyz and /metrics");
    }
    let database = configuration.impatient().await?;
    let console = Console::new(&database, configuration.clone(), address).router();
    Ok(Some((listener, metrics, console)))
}

/// Takes the address to be asked at. A port that another process has may be free later, so that is no mistake of the
/// settings.
pub(super) async fn listen(
    configuration: &Configuration,
    address: SocketAddr,
) -> Result<TcpListener, Failure> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => Failure::Because(format!(
            "listening on {address}: {error}; end who has that port, or choose another by --listen, 0 for any"
        )),
        // The address of a VPN may come later.
        io::ErrorKind::AddrNotAvailable => Failure::Because(format!(
            "listening on {address}: {error}; choose an address of this machine by --listen, if it does not come by itself"
        )),
        _ => {
            let problem = format!("cannot listen there: {error}; choose an address of this machine");
            configuration.refuse("listen", address.to_string(), problem).into()
        }
    })
}

/// SIGTERM and SIGINT.
pub(super) struct Signals(Vec<Signal>);

impl Signals {
    /// Where the system has no more room for one, the process goes as it would without.
    pub(super) fn new() -> Self {
        let kinds = [SignalKind::terminate(), SignalKind::interrupt()];
        Self(kinds.into_iter().flat_map(signal).collect())
    }

    /// One that somebody sends after the first. Under `npx`, a single Ctrl-C arrives twice.
    pub(super) async fn second(&mut self) {
        let echo = Instant::now() + ECHO;
        while timeout_at(echo, self.next()).await.is_ok() {}
        self.next().await;
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) {
        if self.0.is_empty() {
            std::future::pending::<()>().await;
        }
        let signals = self.0.iter_mut().map(|signal| Box::pin(signal.recv()));
        select_all(signals).await;
    }
}
