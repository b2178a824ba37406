//! The `toa-outbox` binary: the sidecar and its operator commands.

#![forbid(unsafe_code)]

mod app;

use std::process::ExitCode;

/// Rows are allocated on one thread and freed on another, which glibc's allocator does slowly.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    app::main()
}
