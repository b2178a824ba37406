//! The `run` command: runs the sidecar.

use std::{
    io::{self, IsTerminal},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use axum::Router;
use futures::{FutureExt, future::OptionFuture, join, try_join};
use metrics_exporter_prometheus::PrometheusHandle;
use toa_outbox_core::{
    error::Result, settings::keys::BACKLOG_LIMIT_HINT, store::database::Purpose, util::task::spawn,
};
use toa_outbox_relay::pipeline::worker::Workers;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{
    failure::{CliError, CliResult, print_stderr},
    log,
    options::Options,
    signals::{SighupListener, Signals},
};
use crate::app::{
    config::Config,
    connect::url_kind,
    console::Site,
    health::{self, Health, ping_loop},
    sidecar::{Connections, Sidecar, outlast_outage},
    telemetry::{prometheus, traces},
};

/// What the listener serves besides the health checks.
struct Http {
    listener: TcpListener,
    metrics: PrometheusHandle,
    port: u16,
}

/// Signs in the user who has started this process. They may write, as they can with the CLI.
pub(super) struct SignInLink(String);

impl SignInLink {
    /// Makes the console accept a link, unless a token file is set or stderr is not a terminal. A
    /// file or a pipe would show the link to whoever reads the logs.
    pub(super) fn generate(config: &mut Config) -> Option<Self> {
        let has_file = config.layer.values.contains_key("console_tokens");
        if has_file || !io::stderr().is_terminal() {
            return None;
        }

        let user = std::env::var("USER").unwrap_or_else(|_| "operator".into());
        Some(Self(config.process.generate_console_link(user)))
    }

    /// Prints the link to the console that listens on `address`.
    pub(super) fn print(self, address: SocketAddr) {
        let url = console_url(address);
        print_stderr(&format!("sign in to the console at {url}{}", self.0));
    }
}

/// Loads the configuration, sets up logging and telemetry, and runs the relay until a signal
/// arrives. A second signal skips the final flush of the telemetry.
pub(super) async fn run(options: &Options) -> CliResult {
    let mut signals = Signals::new();
    // Listen at once, since SIGHUP would otherwise end the process. It reloads credential files.
    let sighup = SighupListener::new();

    let mut config = options.load_config()?;
    // Create a missing SQLite file only if the relay will also create declared outboxes in it.
    config.process.may_create = config.settings.auto_migrate && !config.components.is_empty();
    let link = SignInLink::generate(&mut config);
    let config = Arc::new(config);
    log::init(&config.process);
    // This is not an error, because a service may share its environment with its sidecar.
    if config.settings.backlog_limit.is_some() {
        tracing::warn!("ignoring the backlog limit: {BACKLOG_LIMIT_HINT}");
    }

    let result = async {
        config.require_sink()?;
        config.require_all_tenants()?;
        // If the relay replaces the Toa framework as the publisher of a component, fail unless some
        // sink still sends its events to the services that consumed them from Toa.
        config.check_takeovers()?;
        // Set up the export of traces.
        traces::init(
            config
                .sinks
                .iter()
                .map(|sink| (&*sink.name, sink.kind.name)),
        );

        let listener = listen(&config).await?;
        if let (Some(link), Some(listener)) = (link, &listener) {
            link.print(listener.local_addr()?);
        }

        start(&config, listener, &mut signals, sighup).await?;
        tokio::select! {
            () = traces::flush() => {}
            () = signals.second() => {}
        }
        Ok::<_, CliError>(())
    };

    match result.await {
        // Log the error instead of printing it as text, so that stderr stays valid JSON Lines.
        Err(error) if config.process.json_logs => Err(error.log()),
        result => result,
    }
}

/// Runs the relay until a signal arrives. Serves the console, health checks and metrics on
/// `listener`.
pub(super) async fn start(
    config: &Arc<Config>,
    listener: Option<TcpListener>,
    signals: &mut Signals,
    sighup: SighupListener,
) -> CliResult {
    // `prepare_http` installs the metrics recorder, so it must come first: metric handles created
    // before that are no-ops. It returns `None` if there is no listener.
    let http = prepare_http(config, listener)?;

    // Start each sink with its worker. Errors point at the sink's table in the configuration.
    let mut workers = Workers::default();
    for sink in &config.sinks {
        let started = sink
            .target
            .start()
            .map_err(|error| config.layer.locate(&sink.table, error))?;
        workers.add(&sink.name, started, sink.options.clone(), &config.settings);
    }

    let kind = url_kind(config.process.store.as_deref().unwrap_or_default());
    let health = Health::new(workers.workers.clone(), kind);
    // On each SIGHUP, the sinks read their credential files again.
    spawn(sighup.reload(workers.workers.clone()));

    // The server keeps answering health checks until the relay has drained.
    let shutdown = CancellationToken::new();
    let server = http.map(|http| {
        health::serve(
            http.listener,
            health.clone(),
            http.metrics,
            open_console(config, http.port),
            shutdown.clone(),
        )
    });
    let relay = run_relay(config, workers, &health, signals, server.is_some())
        .inspect(|_| shutdown.cancel());
    let (result, _) = join!(relay, OptionFuture::from(server));
    result
}

/// Waits until a server responds, and creates the connection pools.
async fn connect(config: &Config, health: &Health) -> Result<Connections> {
    let has_cursor = config
        .sinks
        .iter()
        .any(|sink| sink.options.order.has_cursor());
    let purpose = if has_cursor {
        Purpose::OrderedRelay
    } else if config.process.tenants.is_some() {
        Purpose::TenantRelay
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

/// Connects, and then runs the sidecar while pinging the database. A signal ends either step.
///
/// The pings keep the database's state in `health` current. `has_metrics` says whether an HTTP
/// server exposes metrics.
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
    let sinks: Vec<&str> = config.sinks.iter().map(|sink| &*sink.name).collect();
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        database = database.name(),
        sinks = sinks.join(" "),
        "starting toa-outbox"
    );

    let relay = async {
        let open = Sidecar::open(&connections, config.clone(), workers, health, has_metrics);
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

/// Runs `sidecar` until a signal arrives or one of its tasks dies, and then drains it.
async fn run_until_signal(sidecar: &Sidecar, health: &Health, signals: &mut Signals) -> CliResult {
    let result = tokio::select! {
        () = sidecar.run() => Ok(()),
        () = sidecar.report_health() => Err(CliError::Failed(
            "a relay task stopped unexpectedly (see the log); the backlog will be delivered by another instance or after a restart".into(),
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
    match config.process.listen {
        Some(address) => bind(config, address).await.map(Some),
        None => Ok(None),
    }
}

/// If there is a listener, installs the metrics recorder.
fn prepare_http(config: &Config, listener: Option<TcpListener>) -> Result<Option<Http>, CliError> {
    let Some(listener) = listener else {
        tracing::info!("for the console, pass --listen 9464, or run `toa-outbox console`");
        return Ok(None);
    };

    let to_error = |error: &dyn std::fmt::Display| {
        CliError::Failed(format!("failed to set up metrics: {error}"))
    };
    let recorder = prometheus::recorder().map_err(|error| to_error(&error))?;
    let metrics = recorder.handle();
    metrics::set_global_recorder(recorder).map_err(|error| to_error(&error))?;
    prometheus::init();

    let address = listener.local_addr()?;
    tracing::info!(%address, "serving /livez, /readyz and /metrics");
    tracing::info!("{}", describe_console(config, address));

    Ok(Some(Http {
        listener,
        metrics,
        port: address.port(),
    }))
}

/// Returns the console's routes, once the name in a `mongodb+srv` URL resolves.
async fn open_console(config: &Arc<Config>, port: u16) -> Result<Router> {
    let database = outlast_outage(drop, async || config.connect_fail_fast().await).await?;
    Ok(Site::new(&database, config.clone(), port)?.router())
}

/// Says where to open the console that listens on `address`.
pub(super) fn describe_console(config: &Config, address: SocketAddr) -> String {
    let url = console_url(address);
    if config.process.console_tokens.is_empty() {
        format!("console listening on {url} (set --console-tokens to sign in)")
    } else {
        format!("console listening on {url}")
    }
}

pub(super) fn console_url(mut address: SocketAddr) -> String {
    // Browsers refuse to open the unspecified address.
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    format!("http://{address}/")
}

/// Binds `address`. Errors that may be transient exit with 1, not as configuration errors.
pub(super) async fn bind(config: &Config, address: SocketAddr) -> Result<TcpListener, CliError> {
    TcpListener::bind(address).await.map_err(|error| match error.kind() {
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
