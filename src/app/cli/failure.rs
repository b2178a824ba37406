//! How a command ends other than well.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use mongodb::error::ErrorKind;

use crate::{
    admin::Problem,
    error::{Error, TOO_LONG, code},
};

/// What a command ends with.
pub(super) type Outcome = Result<(), Failure>;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The crate said why.
    #[error("{}", told(.0))]
    Error(#[from] Error),
    /// What was found cannot be written to standard output.
    #[error("writing to standard output: {0}")]
    Output(#[from] io::Error),
    /// A reason of the command's own.
    #[error("{0}")]
    Because(String),
    /// The user has read the reason already, in the output or in the log. Only the exit code is left to give.
    #[error("it has been said")]
    Said(ExitCode),
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        match problem {
            Problem::Error(error) => Self::Error(error),
            Problem::Because(reason) => Self::Because(reason),
        }
    }
}

impl Failure {
    /// Says it on standard error, and what the program ends with.
    pub(super) fn report(self) -> ExitCode {
        match &self {
            Self::Said(_) => {}
            // Nobody reads on: what was asked for has been had.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return ExitCode::SUCCESS;
            }
            failure => say(&failure.to_string()),
        }
        self.exit_code()
    }

    /// Says it as an event of the log, for whoever reads nothing else. Where errors are not logged, it is left to
    /// [`report`](Self::report).
    pub(super) fn logged(self) -> Self {
        if !tracing::enabled!(tracing::Level::ERROR) {
            return self;
        }
        tracing::error!("{self}");
        Self::Said(self.exit_code())
    }

    /// 2 for what the user can mend in the call or the settings, 1 for what failed.
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Said(code) => *code,
            Self::Error(Error::Setting { .. } | Error::Component { .. }) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }
}

/// The error and, where it is the server's and says nothing of it, the remedy.
pub(super) fn told(error: &Error) -> String {
    let Error::Store { source, .. } = error else {
        return error.to_string();
    };
    let remedy = remedy(source);
    match source.kind.as_ref() {
        // The message does not say what was attempted: that has nothing to do with the fault.
        ErrorKind::ServerSelection { message, .. } => {
            let servers = unreachable(message);
            format!("MongoDB cannot be reached: {servers}{remedy}")
        }
        _ => format!("{error}{remedy}"),
    }
}

/// The address and error of each server in the driver's message; the whole message if it names none.
fn unreachable(said: &str) -> String {
    let server = |said: &str| {
        let (address, rest) = said.split_once(',')?;
        let (_, reason) = rest.split_once("Error: Kind: ")?;
        let reason = reason.split(", labels:").next()?;
        let reason = reason.strip_prefix("I/O error: ").unwrap_or(reason);
        Some(format!("{address}: {reason}"))
    };
    let servers: Vec<String> = said.split("Address: ").skip(1).filter_map(server).collect();
    match servers.is_empty() {
        true => said.to_owned(),
        false => servers.join("; "),
    }
}

fn remedy(error: &mongodb::error::Error) -> &'static str {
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
            Some(TOO_LONG) => {
                "; ask for less: one --component, a lane, or rows by what an index has: _id, or published: false"
            }
            _ => "",
        },
    }
}

/// A line on standard error, if that can be written to.
pub(super) fn say(text: &str) {
    let _ = writeln!(io::stderr(), "toa-outbox: {text}");
}
