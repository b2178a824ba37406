//! The `toa-outbox` binary: the sidecar and its operator commands.

#![forbid(unsafe_code)]

mod app;

use std::process::ExitCode;

fn main() -> ExitCode {
    app::main()
}
