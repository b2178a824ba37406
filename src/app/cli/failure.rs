//! Command errors, their messages and their exit codes.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use mongodb::error::ErrorKind;

use crate::{
    admin::AdminError,
    error::{Error, MAX_TIME_EXPIRED, code},
};

pub(super) type CliResult = Result<(), CliError>;

#[derive(Debug, thiserror::Error)]
pub(super) enum CliError {
    #[error("{}", describe_error(.0))]
    Outbox(#[from] Error),
    #[error("failed to write to stdout: {0}")]
    Output(#[from] io::Error),
    #[error("{0}")]
    Failed(String),
    /// The error was already printed or logged, so only the exit code remains.
    #[error("error already reported")]
    Reported(ExitCode),
}

impl From<AdminError> for CliError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Outbox(error) => Self::Outbox(error),
            AdminError::Failed(reason) => Self::Failed(reason),
        }
    }
}

impl CliError {
    /// Prints the error to stderr and returns the exit code.
    pub(super) fn report(self) -> ExitCode {
        match &self {
            Self::Reported(_) => {}
            // The reader closed the pipe, as `head` does. That is not a failure.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return ExitCode::SUCCESS;
            }
            error => print_stderr(&error.to_string()),
        }
        self.exit_code()
    }

    /// Logs the error. If error logging is disabled, leaves it to [`report`](Self::report).
    pub(super) fn log(self) -> Self {
        if !tracing::enabled!(tracing::Level::ERROR) {
            return self;
        }
        tracing::error!("{self}");
        Self::Reported(self.exit_code())
    }

    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Reported(code) => *code,
            Self::Outbox(Error::Setting { .. } | Error::Component { .. }) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }
}

/// Formats `error`, adding a remedy for common MongoDB errors.
pub(super) fn describe_error(error: &Error) -> String {
    let Error::Store { source, .. } = error else {
        return error.to_string();
    };
    let remedy = remedy_for(source);
    match source.kind.as_ref() {
        // Omit the operation, which is irrelevant when no server is reachable.
        ErrorKind::ServerSelection { message, .. } => {
            let servers = server_errors(message);
            format!("cannot reach MongoDB: {servers}{remedy}")
        }
        _ => format!("{error}{remedy}"),
    }
}

/// Extracts each server's address and error from the driver's message, or returns it unchanged.
fn server_errors(message: &str) -> String {
    let parse_server = |message: &str| {
        let (address, rest) = message.split_once(',')?;
        let (_, reason) = rest.split_once("Error: Kind: ")?;
        let reason = reason.split(", labels:").next()?;
        let reason = reason.strip_prefix("I/O error: ").unwrap_or(reason);
        Some(format!("{address}: {reason}"))
    };
    let servers: Vec<String> = message
        .split("Address: ")
        .skip(1)
        .filter_map(parse_server)
        .collect();
    if servers.is_empty() {
        message.to_owned()
    } else {
        servers.join("; ")
    }
}

fn remedy_for(error: &mongodb::error::Error) -> &'static str {
    match error.kind.as_ref() {
        ErrorKind::ServerSelection { .. } | ErrorKind::DnsResolve { .. } | ErrorKind::Io(_) => {
            "; check hosts, replicaSet and tls in TOA_OUTBOX_MONGODB, and that MongoDB is running"
        }
        ErrorKind::Authentication { .. } => {
            "; check user, password and authSource in TOA_OUTBOX_MONGODB"
        }
        ErrorKind::InvalidTlsConfig { .. } => {
            "; check that tlsCAFile and tlsCertificateKeyFile in TOA_OUTBOX_MONGODB are readable PEM files"
        }
        _ => match code(error) {
            Some(MAX_TIME_EXPIRED) => "; narrow the query, for example with --component or row ids",
            _ => "",
        },
    }
}

/// Prints a line to stderr, ignoring write errors.
pub(super) fn print_stderr(text: &str) {
    let _ = writeln!(io::stderr(), "toa-outbox: {text}");
}
