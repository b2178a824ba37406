//! Lane ownership tests. Real processes are killed, paused and partitioned, and no lane may ever
//! have two owners.
//!
//! Each instance re-executes this binary, so it uses a custom test harness.

#[path = "../support/mod.rs"]
mod support;

mod child;
mod fixture;
mod process;
mod timeline;

mod churn;
mod clocks;
mod degraded;
mod evict;
mod handover;
mod lease;
mod membership;
mod suspend;
mod takeover;

use std::{
    process::ExitCode,
    sync::{PoisonError, RwLock},
};

use libtest_mimic::{Arguments, Trial};

fn main() -> ExitCode {
    if child::is_child() {
        return child::run();
    }
    let mut arguments = Arguments::from_args();
    // Limit parallelism, because each test starts up to a dozen processes.
    arguments.test_threads.get_or_insert(3);
    let groups = [
        clocks::tests(),
        churn::tests(),
        membership::tests(),
        lease::tests(),
        evict::tests(),
        handover::tests(),
        degraded::tests(),
        suspend::tests(),
        takeover::tests(),
    ];
    libtest_mimic::run(&arguments, groups.into_iter().flatten().collect()).exit_code()
}

/// Creates a test named after its function. Timing-sensitive tests are marked `exclusive`, and run
/// alone.
macro_rules! trial {
    ($test:ident) => {
        $crate::make_trial(stringify!($test), false, $test)
    };
    ($test:ident, exclusive) => {
        $crate::make_trial(stringify!($test), true, $test)
    };
}
pub(crate) use trial;

/// Exclusive tests take the write lock, and all others a read lock.
static SERIAL_LOCK: RwLock<()> = RwLock::new(());

fn make_trial<F: Future<Output = ()>>(
    name: &str,
    exclusive: bool,
    test: impl FnOnce() -> F + Send + 'static,
) -> Trial {
    Trial::test(name, move || {
        // Ignore poisoning: a failed test does not affect the others.
        let (_exclusive, _shared);
        if exclusive {
            _exclusive = SERIAL_LOCK.write().unwrap_or_else(PoisonError::into_inner);
        } else {
            _shared = SERIAL_LOCK.read().unwrap_or_else(PoisonError::into_inner);
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        runtime.block_on(test());
        Ok(())
    })
}

/// Returns `soak` if the `SOAK` variable is set, and `normal` otherwise.
fn scale<T>(normal: T, soak: T) -> T {
    match std::env::var_os("SOAK") {
        Some(_) => soak,
        None => normal,
    }
}
