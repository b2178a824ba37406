//! The `toa-outbox` binary: the sidecar and its operator commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    toa_outbox::app::main()
}
