//! Global command-line options.

use clap::Args;
use serde::Serialize;
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    settings::{
        keys::{KEYS, flag_name},
        layer::Layer,
    },
};
use toa_outbox_relay::admin::audit::Actor;

use super::{failure::print_stderr, output::format_plain};
use crate::app::{
    config::{Config, sinks::validate_files},
    connect,
};

const CONNECTION: &str = "Connection options";
const RELAY: &str = "Relay options";
const GENERAL: &str = "General options";

/// Global options. Each also has an environment variable and a configuration file key: --log-level
/// is TOA_OUTBOX_LOG_LEVEL and log_level.
#[derive(Args, Serialize)]
#[command(mut_args(|option| option.global(true)))]
pub(super) struct Options {
    /// URL of the database that holds the outboxes [TOA_OUTBOX_STORE]
    #[arg(long, value_name = "URL", help_heading = CONNECTION)]
    store: Option<String>,
    /// File that contains the database URL; changes take effect without a restart
    /// [TOA_OUTBOX_STORE_FILE]
    #[arg(long, value_name = "PATH", help_heading = CONNECTION)]
    store_file: Option<String>,
    /// Database name; defaults to the one in the connection string [TOA_OUTBOX_DATABASE]
    #[arg(long, value_name = "NAME", help_heading = CONNECTION)]
    database: Option<String>,
    /// SQL schema of the outbox tables; defaults to the connection's [TOA_OUTBOX_SCHEMA]
    #[arg(long, value_name = "NAME", help_heading = CONNECTION, hide_short_help = true)]
    schema: Option<String>,
    /// Patterns for the databases or schemas to serve as tenants, such as `tenant_*`; one that
    /// starts with `!` excludes [TOA_OUTBOX_TENANTS]
    #[arg(long, value_name = "PATTERN", help_heading = CONNECTION, hide_short_help = true)]
    tenants: Option<Vec<String>>,
    /// With `tenants`, the tenant that a command applies to; otherwise the tenant that the database
    /// belongs to [TOA_OUTBOX_TENANT]
    #[arg(long, value_name = "NAME", help_heading = CONNECTION, hide_short_help = true)]
    tenant: Option<String>,
    /// Maximum connections to a SQL database, 2 to 100; default 4 [TOA_OUTBOX_MAX_CONNECTIONS]
    #[arg(long, value_name = "COUNT", help_heading = CONNECTION, hide_short_help = true)]
    max_connections: Option<String>,
    /// RabbitMQ URI; give several for failover, separated by spaces [TOA_OUTBOX_AMQP]
    #[arg(long, value_name = "URI", help_heading = CONNECTION)]
    amqp: Option<Vec<String>>,
    /// File that contains the RabbitMQ URIs [TOA_OUTBOX_AMQP_FILE]
    #[arg(long, value_name = "PATH", help_heading = CONNECTION)]
    amqp_file: Option<String>,
    /// PEM file with the CA certificates that verify RabbitMQ [TOA_OUTBOX_AMQP_CA]
    #[arg(long, value_name = "PATH", help_heading = CONNECTION, hide_short_help = true)]
    amqp_ca: Option<String>,
    /// PEM file with the client certificate for RabbitMQ [TOA_OUTBOX_AMQP_CERT]
    #[arg(long, value_name = "PATH", help_heading = CONNECTION, hide_short_help = true)]
    amqp_cert: Option<String>,
    /// PEM file with the private key of the client certificate [TOA_OUTBOX_AMQP_KEY]
    #[arg(long, value_name = "PATH", help_heading = CONNECTION, hide_short_help = true)]
    amqp_key: Option<String>,

    /// Retry messages that no queue is bound for as backlog, or with false skip them; by default
    /// they wait for a queue outside the backlog [TOA_OUTBOX_MANDATORY]
    #[arg(long, value_name = "BOOL", help_heading = RELAY, hide_short_help = true,
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    mandatory: Option<String>,
    /// How often to poll for due rows; default 5s [TOA_OUTBOX_INTERVAL]
    #[arg(long, value_name = "DURATION", help_heading = RELAY, hide_short_help = true)]
    interval: Option<String>,
    /// Maximum rows per query; default 2000 [TOA_OUTBOX_BATCH]
    #[arg(long, value_name = "ROWS", help_heading = RELAY, hide_short_help = true)]
    batch: Option<String>,
    /// Maximum rows in flight per sink; default 1000 to 4000 [TOA_OUTBOX_MAX_IN_FLIGHT]
    #[arg(long, value_name = "ROWS", help_heading = RELAY, hide_short_help = true)]
    max_in_flight: Option<String>,
    /// Memory budget per sink for rows in flight; default 16MiB [TOA_OUTBOX_MAX_IN_FLIGHT_BYTES]
    #[arg(long, value_name = "SIZE", help_heading = RELAY, hide_short_help = true)]
    max_in_flight_bytes: Option<String>,
    /// Retention of delivered rows, or `forever`; default 1d if not yet set [TOA_OUTBOX_RETENTION]
    #[arg(long, value_name = "DURATION", help_heading = RELAY, hide_short_help = true)]
    retention: Option<String>,
    /// Deliver only by polling, not on commit; default false [TOA_OUTBOX_DEFER]
    #[arg(long, value_name = "BOOL", help_heading = RELAY, hide_short_help = true,
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    defer: Option<String>,
    /// Heartbeat interval; leases expire after three misses; default 2s [TOA_ATOMICITY_INTERVAL]
    #[arg(long, value_name = "DURATION", help_heading = RELAY, hide_short_help = true)]
    heartbeat: Option<String>,
    /// Create outboxes and indexes at startup; default true [TOA_OUTBOX_AUTO_MIGRATE]
    #[arg(long, value_name = "BOOL", help_heading = RELAY, hide_short_help = true)]
    auto_migrate: Option<String>,
    /// Identity, version and deletion fields of entities; default "_id _version _deleted"
    /// [TOA_OUTBOX_ENTITY_FIELDS]
    #[arg(long, value_name = "NAMES", help_heading = RELAY, hide_short_help = true)]
    entity_fields: Option<String>,

    /// Configuration file; default toa-outbox.toml, if it exists [TOA_OUTBOX_CONFIG]
    #[arg(long, value_name = "PATH", help_heading = GENERAL)]
    config: Option<String>,
    /// Address for the console, probes and metrics; a bare port uses loopback [TOA_OUTBOX_LISTEN]
    #[arg(long, value_name = "ADDR:PORT", help_heading = GENERAL)]
    pub(super) listen: Option<String>,
    /// Console token file; each line is a name, `read` or `write`, and a token
    /// [TOA_OUTBOX_CONSOLE_TOKENS]
    #[arg(long, value_name = "PATH", help_heading = GENERAL, hide_short_help = true)]
    console_tokens: Option<String>,
    /// Show event and message payloads in the console; default true [TOA_OUTBOX_CONSOLE_PAYLOADS]
    #[arg(long, value_name = "BOOL", help_heading = GENERAL, hide_short_help = true)]
    console_payloads: Option<String>,
    /// Print JSON, one document per line
    #[arg(long, help_heading = GENERAL)]
    pub(super) json: bool,
    /// Log format, text or json; default text [TOA_OUTBOX_LOG_FORMAT]
    #[arg(long, value_name = "FORMAT", help_heading = GENERAL)]
    log_format: Option<String>,
    /// Log level (off, error, warn, info, debug, trace) or a filter such as warn,toa_outbox=debug;
    /// default info [TOA_OUTBOX_LOG_LEVEL]
    #[arg(long, value_name = "FILTER", help_heading = GENERAL)]
    log_level: Option<String>,
}

/// Returns `true` if the global `option` has an effect on `command`.
pub(super) fn uses(command: &str, option: &str) -> bool {
    match (command, option) {
        ("completions", _) => false,
        ("demo", _) => option == "listen",
        ("run" | "console", "json") => false,
        ("run" | "config", _) => true,
        (_, "config" | "store" | "store_file" | "database" | "schema" | "json") => true,
        (_, "tenant" | "tenants") => true,
        ("init" | "check", "retention") => true,
        ("status" | "check", _) if option.starts_with("amqp") => true,
        ("check", "listen") => true,
        ("show" | "replay" | "console", "entity_fields") => true,
        ("console", "listen" | "max_connections") => true,
        ("console", _) => option.starts_with("console_") || option.starts_with("log_"),
        _ => false,
    }
}

/// Returns the user who runs this command, for the audit log.
pub(super) fn actor() -> Actor {
    let user = std::env::var("USER").unwrap_or_else(|_| account_name());
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    Actor {
        name: format!("{user}@{host} (CLI)").into(),
        warn: print_stderr,
    }
}

/// Returns the name of this process's user, or else its id. Containers do not set `USER`.
fn account_name() -> String {
    let uid = rustix::process::getuid().as_raw().to_string();
    let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    accounts
        .lines()
        .find(|account| account.split(':').nth(2) == Some(&uid))
        .and_then(|account| account.split(':').next())
        .map_or(uid, str::to_owned)
}

impl Options {
    /// Loads the configuration and validates its URIs without connecting.
    pub(super) fn load_config(&self) -> Result<Config> {
        let mut config = Config::load(self.layer()?)?;
        if let Some(url) = &config.process.store {
            connect::validate_url(url, &mut config.process.schema)
                .map_err(|error| config.connect_error(error))?;
            config.resolve_outboxes(connect::url_kind(url))?;
        }
        Ok(config)
    }

    /// Like [`load_config`](Self::load_config), but also requires the sinks' credential files,
    /// and sinks for the events that were taken over from Toa.
    pub(super) fn load_relay_config(&self) -> Result<Config> {
        let config = self.load_config()?;
        validate_files(&config.sinks, &config.layer)?;
        config.check_takeovers()?;
        config.check_route_limit()?;
        Ok(config)
    }

    /// Returns the options that were given, as the top layer of the configuration.
    fn layer(&self) -> Result<Layer> {
        let options = json!(self);
        let mut layer = Layer::default();
        for key in KEYS.into_iter().filter(|key| !options[key].is_null()) {
            layer.insert(
                key,
                format_plain(&options[key]).trim().into(),
                &flag_name(key),
                "command line",
            );
        }
        layer.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::settings::keys::KEYS;

    const BEGIN: &str = "cargo test --bins documentation -->\n";
    const END: &str = "<!-- end -->";

    /// Renders the help text of every setting as a Markdown table.
    fn table() -> String {
        let command = Options::augment_args(clap::Command::new("toa-outbox"));
        let row = |argument: &clap::Arg| {
            let name = KEYS.into_iter().find(|key| argument.get_id() == key)?;
            let help = argument.get_help()?.to_string().replace('|', "\\|");
            let (description, _) = help.rsplit_once(" [")?;
            let variable = toa_outbox_core::settings::keys::var_name(name);
            Some(format!("| `{name}` | `{variable}` | {description} |\n"))
        };

        let rows: String = command.get_arguments().filter_map(row).collect();
        format!("\n| setting | variable | meaning |\n| --- | --- | --- |\n{rows}\n")
    }

    #[test]
    fn documentation_lists_every_setting() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/docs/reference/configuration.md"
        );
        let page = std::fs::read_to_string(path).unwrap();
        let (before, rest) = page.split_once(BEGIN).unwrap();
        let (actual, after) = rest.split_once(END).unwrap();
        let table = table();

        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, format!("{before}{BEGIN}{table}{END}{after}")).unwrap();
        } else {
            assert_eq!(
                actual, table,
                "docs/reference/configuration.md is out of date; rerun with UPDATE_DOCS=1"
            );
        }
    }
}
