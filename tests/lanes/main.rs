//! Replicas that agree on their lanes: real processes, killed, paused and cut off, and never two owners.
//!
//! The tests start this very program again for each replica, hence no usual harness.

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
    // Each test has a dozen processes of its own.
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

/// A test by the name of its function. `exclusive`: no other runs beside it, because it needs the whole machine to keep its times.
macro_rules! trial {
    ($test:ident) => {
        $crate::named(stringify!($test), false, $test)
    };
    ($test:ident, exclusive) => {
        $crate::named(stringify!($test), true, $test)
    };
}
pub(crate) use trial;

/// A test holds this for reading while it runs, and one that runs exclusive holds it for writing.
static SERIAL_LOCK: RwLock<()> = RwLock::new(());

fn make_trial<F: Future<Output = ()>>(
    name: &str,
    exclusive: bool,
    test: impl FnOnce() -> F + Send + 'static,
) -> Trial {
    Trial::test(name, move || {
        // A test that failed leaves the lock poisoned, and the machine as good as before.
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

/// The first in a normal run, the second in a long one.
fn scale<T>(normal: T, soak: T) -> T {
    match std::env::var_os("SOAK") {
        Some(_) => soak,
        None => normal,
    }
}
