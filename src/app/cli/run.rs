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
    failure::{CliError, CliResult, describe_error},
    log,
    options::Options,
};
use crate::{
    app::{
        config::Config,
        console::Console,
        health::{self, Health, ping_loop},
        sidecar::{Connections, Sidecar},
    },
    error::Error,
    model::sink::AMQP,
    sink::amqp::Amqp,
    telemetry::metrics::prometheus,
};

/// How long after a signal the same may arrive again.
const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(300);

pub(super) async fn run(options: &Options) -> CliResult {
    let mut signals = Signals::new();
    let config = Arc::new(options.load_config()?);
    log::init(&config.process);
    let result = start(&config, &mut signals).await;
    result.map_err(|error| {
        if config.process.json_logs {
            // Not a line of text among documents.
            error.log()
        } else {
            error
        }
    })
}

async fn start(config: &Arc<Config>, signals: &mut Signals) -> CliResult {
    config.require_sink()?;
    // First of all: handles of metrics that were made before it count nothing.
    let http = prepare_http(config).await?;
    let broker = if config.settings.amqp.is_empty() {
        None
    } else {
        Some(Amqp::start(&config.settings)?)
    };
    let broker_health = broker.as_ref();
    let broker_health = broker_health.map(|broker| (broker.state(), broker.exchange_issues()));
    let health = Health::new(broker_health);
    let shutdown = CancellationToken::new();
    let server = http.map(|(listener, metrics, console)| {
        health::serve(listener, health.clone(), metrics, console, shutdown.clone())
    });
    let relay = run_relay(config, broker, &health, signals, server.is_some());
    let relay = relay.inspect(|_| shutdown.cancel());
    let (result, _) = join!(relay, OptionFuture::from(server));
    result
}

/// Connects, and says why MongoDB does not answer if it does not soon: the sidecar waits longer for it.
async fn connect(config: &Config) -> Result<Connections, Error> {
    let (rows, membership) = try_join!(config.connect_lazy(), config.connect_lazy())?;
    let mut sinks = config.sinks.iter();
    let streams = if sinks.any(|sink| sink.options.order.is_some()) {
        config.connect_streams().await?
    } else {
        // Nobody uses them.
        rows.clone()
    };
    if let Err(error) = config.connect().await {
        tracing::warn!("{}", describe_error(&error));
    }
    Ok(Connections {
        rows,
        membership,
        streams,
    })
}

/// From the first look at the database to the last mark.
async fn run_relay(
    config: &Arc<Config>,
    broker: Option<Amqp>,
    health: &Health,
    signals: &mut Signals,
    has_metrics: bool,
) -> CliResult {
    let connections = tokio::select! {
        result = connect(config) => result?,
        () = signals.next() => return Ok(()),
    };
    let database = connections.rows.clone();
    let (version, name) = (env!("CARGO_PKG_VERSION"), database.name());
    let configured = config.sinks.iter().map(|sink| sink.name.as_str());
    let sinks: Vec<&str> = broker.iter().map(|_| AMQP).chain(configured).collect();
    let sinks = sinks.join(" ");
    tracing::info!(version, database = name, sinks, "toa-outbox");
    let relay = async {
        let config = config.clone();
        let open = Sidecar::open(&connections, config, broker, health, has_metrics);
        let sidecar = tokio::select! {
            result = open => result?,
            () = signals.next() => return Ok(()),
        };
        run_until_signal(&sidecar, health, signals).await
    };
    tokio::select! {
        result = relay => result,
        // It never ends by itself.
        () = ping_loop(&database, health) => Ok(()),
    }
}

/// Runs it until it is told to stop, and drains it.
async fn run_until_signal(sidecar: &Sidecar, health: &Health, signals: &mut Signals) -> CliResult {
    let result = tokio::select! {
        () = sidecar.run() => Ok(()),
        () = sidecar.report_health() => Err(CliError::Failed(
            "a loop of the relay died, the log says how; rows are left to other replicas and to the next start".into(),
        )),
        () = signals.next() => {
            tracing::info!("stopping; a second signal ends it at once");
            Ok(())
        }
    };
    health.set_draining();
    tokio::select! {
        _ = sidecar.shutdown() => result,
        () = signals.second() => Err(CliError::Failed("ended by a second signal".into())),
    }
}

/// Takes the address to be asked at, if there is one, and makes what is shown there: the metrics and the console.
async fn prepare_http(
    config: &Arc<Config>,
) -> Result<Option<(TcpListener, PrometheusHandle, Router)>, CliError> {
    let Some(address) = config.process.listen else {
        return Ok(None);
    };
    let listener = bind(config, address).await?;
    let to_error =
        |error: &dyn std::fmt::Display| CliError::Failed(format!("setting up metrics: {error}"));
    let recorder = prometheus::recorder().map_err(|error| to_error(&error))?;
    let metrics = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|error| to_error(&error))?;
    prometheus::describe();
    if let Ok(address) = listener.local_addr() {
        tracing::info!(%address, "shows /livez, /readyz and /metrics");
    }
    let database = config.connect_fail_fast().await?;
    let console = Console::new(&database, config.clone(), address).router();
    Ok(Some((listener, metrics, console)))
}

/// Takes the address to be asked at. A port that another process has may be free later, so that is no mistake of the
/// settings.
pub(super) async fn bind(config: &Config, address: SocketAddr) -> Result<TcpListener, CliError> {
    let result = TcpListener::bind(address).await;
    result.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => CliError::Failed(format!(
            "listening on {address}: {error}; end who has that port, or choose another by --listen, 0 for any"
        )),
        // The address of a VPN may come later.
        io::ErrorKind::AddrNotAvailable => CliError::Failed(format!(
            "listening on {address}: {error}; choose an address of this machine by --listen, if it does not come by itself"
        )),
        _ => {
            let problem = format!("cannot listen there: {error}; choose an address of this machine");
            config.setting_error("listen", address.to_string(), problem).into()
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
        let deadline = Instant::now() + SIGNAL_DEBOUNCE;
        while timeout_at(deadline, self.next()).await.is_ok() {}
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
