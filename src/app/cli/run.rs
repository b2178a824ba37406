//! The `run` command: runs the sidecar.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use futures::{
    FutureExt, StreamExt,
    future::OptionFuture,
    join,
    stream::{self, BoxStream},
    try_join,
};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult},
    log,
    options::Options,
};
use crate::{
    app::{
        config::Config,
        console::Console,
        health::{self, Health, ping_loop},
        privacy::Privacy,
        sidecar::{Connections, Sidecar, outlast_outage},
    },
    error::Error,
    relay::pipeline::worker::{Worker, Workers},
    store::{connect::url_kind, database::Purpose},
    telemetry::{metrics::prometheus, trace::export},
    util::task::spawn,
};

const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(300);

pub(super) async fn run(options: &Options) -> CliResult {
    let mut signals = Signals::new();
    let sighup = SighupListener::new();

    let mut config = options.load_config()?;
    config.process.may_create = config.settings.auto_migrate && !config.components.is_empty();
    let config = Arc::new(config);
    log::init(&config.process);

    let result = async {
        config.require_sink()?;
        config.check_takeovers()?;
        export::init(config.sinks.iter().map(|it| (&*it.name, it.kind.name)));
        start(&config, listen(&config).await?, &mut signals, sighup).await?;
        tokio::select! {
            () = export::flush() => {}
            () = signals.second() => {}
        }
        Ok::<_, CliError>(())
    };

    match result.await {
        // Keep stderr valid JSON Lines.
        Err(error) if config.process.json_logs => Err(error.log()),
        result => result,
    }
}

/// Runs the relay until a signal arrives. Serves the console, probes and metrics on `listener`.
pub(super) async fn start(
    config: &Arc<Config>,
    listener: Option<TcpListener>,
    signals: &mut Signals,
    sighup: SighupListener,
) -> CliResult {
    // Install the recorder first: metric handles created before it are no-ops.
    let http = tokio::select! {
        result = prepare_http(config, listener) => result?,
        () = signals.next() => return Ok(()),
    };

    let mut workers = Workers::default();
    for sink in &config.sinks {
        let started = sink
            .target
            .start()
            .map_err(|error| config.layer.locate(&sink.table, error))?;
        workers.add(&sink.name, started, sink.options.clone(), &config.settings);
    }

    let privacy = Privacy::new(config.process.console_payloads);
    let kind = url_kind(config.process.store.as_deref().unwrap_or_default());
    let health = Health::new(workers.workers.clone(), privacy, kind);
    spawn(sighup.reload(workers.workers.clone()));

    let shutdown = CancellationToken::new();
    let server = http.map(|(listener, metrics, console)| {
        health::serve(listener, health.clone(), metrics, console, shutdown.clone())
    });
    let relay = run_relay(config, workers, &health, signals, server.is_some())
        .inspect(|_| shutdown.cancel());
    let (result, _) = join!(relay, OptionFuture::from(server));
    result
}

/// Waits until a server responds, and creates the connection pools.
async fn connect(config: &Config, health: &Health) -> Result<Connections, Error> {
    let has_cursor = config.sinks.iter().any(|it| it.options.order.has_cursor());
    let purpose = if has_cursor {
        Purpose::OrderedRelay
    } else {
        Purpose::General
    };

    let connect = async || {
        config.connect_fail_fast().await?.probe().await?;
        let (rows, membership) = try_join!(config.connect_for(purpose), config.connect_lazy())?;
        Ok(Connections { rows, membership })
    };
    outlast_outage(|error| health.set_database(Err(error)), connect).await
}

async fn run_relay(
    config: &Arc<Config>,
    workers: Workers,
    health: &Health,
    signals: &mut Signals,
    has_metrics: bool,
) -> CliResult {
    let connections = tokio::select! {
        result = connect(config, health) => result?,
        () = signals.next() => return Ok(()),
    };

    let database = connections.rows.clone();
    let version = env!("CARGO_PKG_VERSION");
    let name = database.name();
    let sinks: Vec<&str> = config.sinks.iter().map(|sink| &*sink.name).collect();
    let sinks = sinks.join(" ");
    tracing::info!(version, database = name, sinks, "starting toa-outbox");

    let relay = async {
        let config = config.clone();
        let open = Sidecar::open(&connections, config, workers, health, has_metrics);
        let sidecar = tokio::select! {
            result = open => result?,
            () = signals.next() => return Ok(()),
        };
        run_until_signal(&sidecar, health, signals).await
    };
    tokio::select! {
        result = relay => result,
        // Never completes.
        () = ping_loop(&database, health) => Ok(()),
    }
}

async fn run_until_signal(sidecar: &Sidecar, health: &Health, signals: &mut Signals) -> CliResult {
    let result = tokio::select! {
        () = sidecar.run() => Ok(()),
        () = sidecar.report_health() => Err(CliError::Failed(
            "a relay task stopped unexpectedly (see the log); outstanding rows will be delivered by another instance or after a restart".into(),
        )),
        () = signals.next() => {
            tracing::info!("shutting down; send a second signal to exit immediately");
            Ok(())
        }
    };

    health.set_draining();
    tokio::select! {
        _ = sidecar.shutdown() => result,
        () = signals.second() => Err(CliError::Failed("shutdown aborted by a second signal".into())),
    }
}

/// Binds the `listen` address, if it is set.
pub(super) async fn listen(config: &Config) -> Result<Option<TcpListener>, CliError> {
    let listener = config.process.listen.map(|address| bind(config, address));
    OptionFuture::from(listener).await.transpose()
}

/// If there is a listener, installs the metrics recorder and builds the console router.
async fn prepare_http(
    config: &Arc<Config>,
    listener: Option<TcpListener>,
) -> Result<Option<(TcpListener, PrometheusHandle, Router)>, CliError> {
    let Some((listener, address)) = listener.zip(config.process.listen) else {
        return Ok(None);
    };

    let to_error = |error: &dyn std::fmt::Display| {
        CliError::Failed(format!("failed to set up metrics: {error}"))
    };
    let recorder = prometheus::recorder().map_err(|error| to_error(&error))?;
    let metrics = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|error| to_error(&error))?;
    prometheus::init();

    if let Ok(address) = listener.local_addr() {
        tracing::info!(%address, "serving /livez, /readyz and /metrics");
    }

    // A `mongodb+srv` URL is resolved here.
    let database = outlast_outage(drop, async || config.connect_fail_fast().await).await?;
    let console = Console::new(&database, config.clone(), address).router();
    Ok(Some((listener, metrics, console)))
}

/// Binds `address`. Errors that may be transient exit with 1, not as configuration errors.
pub(super) async fn bind(config: &Config, address: SocketAddr) -> Result<TcpListener, CliError> {
    let result = TcpListener::bind(address).await;
    result.map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => CliError::Failed(format!(
            "failed to listen on {address}: {error}; free the port, or choose another with --listen (0 for any free port)"
        )),
        // The interface, such as a VPN, may come up later.
        io::ErrorKind::AddrNotAvailable => CliError::Failed(format!(
            "failed to listen on {address}: {error}; wait for the interface to come up, or pass a local address to --listen"
        )),
        _ => {
            let problem = format!("failed to listen: {error}; choose a local address");
            config.layer.error("listen", &address.to_string(), problem).into()
        }
    })
}

/// Receives SIGHUP, which would otherwise terminate the process.
pub(super) struct SighupListener(Option<Signal>);

impl SighupListener {
    pub(super) fn new() -> Self {
        Self(signal(SignalKind::hangup()).ok())
    }

    /// Makes the sinks read their credential files again on each signal.
    pub(super) async fn reload(self, workers: Vec<Arc<Worker>>) {
        let Some(mut signal) = self.0 else { return };
        while signal.recv().await.is_some() {
            let sinks = workers.len();
            tracing::info!(sinks, "received SIGHUP, reloading credential files");
            workers.iter().for_each(|worker| worker.driver.reload());
        }
    }
}

/// Requests to shut down.
pub(super) struct Signals(pub(super) BoxStream<'static, ()>);

impl Signals {
    /// A signal whose handler cannot be installed keeps its default action.
    pub(super) fn new() -> Self {
        let kinds = [SignalKind::terminate(), SignalKind::interrupt()];
        let signals = kinds.into_iter().flat_map(signal);
        let streams = signals.map(|mut signal| stream::poll_fn(move |cx| signal.poll_recv(cx)));
        Self(stream::select_all(streams).boxed())
    }

    /// Waits for a second signal. Debounces, because under `npx` a single Ctrl-C arrives twice.
    pub(super) async fn second(&mut self) {
        let deadline = Instant::now() + SIGNAL_DEBOUNCE;
        while timeout_at(deadline, self.next()).await.is_ok() {}
        self.next().await;
    }

    /// Waits for SIGTERM or SIGINT. Cancel safe.
    pub(super) async fn next(&mut self) {
        if self.0.next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}
