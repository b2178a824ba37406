//! How a command ends other than well.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use mongodb::error::ErrorKind;

use crate::{
    admin::AdminError,
    error::{Error, MAX_TIME_EXPIRED, code},
};

/// What a command ends with.
pub(super) type CliResult = Result<(), CliError>;

#[derive(Debug, thiserror::Error)]
pub(super) enum CliError {
    /// The crate said why.
    #[error("{}", describe_error(.0))]
    Outbox(#[from] Error),
    /// What was found cannot be written to standard output.
    #[error("writing to standard output: {0}")]
    Output(#[from] io::Error),
    /// A reason of the command's own.
    #[error("{0}")]
    Failed(String),
    /// The user has read the reason already, in the output or in the log. Only the exit code is left to give.
    #[error("it has been said")]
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
    /// Says it on standard error, and what the program ends with.
    pub(super) fn report(self) -> ExitCode {
        match &self {
            Self::Reported(_) => {}
            // Nobody reads on: what was asked for has been had.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return ExitCode::SUCCESS;
            }
            error => print_stderr(&error.to_string()),
        }
        self.exit_code()
    }

    /// Says it as an event of the log, for whoever reads nothing else. Where errors are not logged, it is left to
    /// [`report`](Self::report).
    pub(super) fn log(self) -> Self {
        if !tracing::enabled!(tracing::Level::ERROR) {
            return self;
        }
        tracing::error!("{self}");
        Self::Reported(self.exit_code())
    }

    /// 2 for what the user can mend in the call or the settings, 1 for what failed.
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Reported(code) => *code,
            Self::Outbox(Error::Setting { .. } | Error::Component { .. }) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }
}

/// The error and, where it is the server's and says nothing of it, the remedy.
pub(super) fn describe_error(error: &Error) -> String {
    let Error::Store { source, .. } = error else {
        return error.to_string();
    };
    let remedy = remedy_for(source);
    match source.kind.as_ref() {
        // The message does not say what was attempted: that has nothing to do with the fault.
        ErrorKind::ServerSelection { message, .. } => {
            let servers = server_errors(message);
            format!("MongoDB cannot be reached: {servers}{remedy}")
        }
        _ => format!("{error}{remedy}"),
    }
}

/// The address and error of each server in the driver's message; the whole message if it names none.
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
            "; check hosts, replicaSet and tls in TOA_OUTBOX_MONGODB, and that MongoDB runs there"
        }
        ErrorKind::Authentication { .. } => {
            "; check user, password and authSource in TOA_OUTBOX_MONGODB"
        }
        ErrorKind::InvalidTlsConfig { .. } => {
            "; check tlsCAFile and tlsCertificateKeyFile in TOA_OUTBOX_MONGODB: PEM files that can be read"
        }
        _ => match code(error) {
            Some(MAX_TIME_EXPIRED) => {
                "; ask for less: one --component, a lane, or rows by what an index has: _id, or published: false"
            }
            _ => "",
        },
    }
}

/// A line on standard error, if that can be written to.
pub(super) fn print_stderr(text: &str) {
    let _ = writeln!(io::stderr(), "toa-outbox: {text}");
}
