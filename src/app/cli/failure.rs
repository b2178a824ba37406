//! Command errors, their messages and their exit codes.

use std::{io, process::ExitCode};

use toa_outbox_core::{error::Error, telemetry::log::Escaped};

use super::log;
use crate::app::connect::describe_error;

/// The exit code for invalid arguments or configuration.
pub(super) const USAGE_EXIT_CODE: u8 = 2;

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
            Self::Outbox(Error::Setting { .. } | Error::Component { .. }) => {
                ExitCode::from(USAGE_EXIT_CODE)
            }
            _ => ExitCode::FAILURE,
        }
    }
}

/// Says that a command needs `--yes`, and returns the error that exits as for a wrong argument.
pub(super) fn unconfirmed(reason: &str) -> CliError {
    print_stderr(&format!("{reason}; pass --yes to confirm"));
    CliError::Reported(ExitCode::from(USAGE_EXIT_CODE))
}

/// Prints a line to stderr, ignoring write errors.
pub(super) fn print_stderr(text: &str) {
    log::write_line(&format!("toa-outbox: {}\n", Escaped(text)));
}
