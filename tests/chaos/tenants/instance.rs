//! One of the two sidecars, across its restarts.

use std::os::unix::process::ExitStatusExt;

use rustix::process::Signal;
use test_support::{Fixture, Sidecar, TIMEOUT, eventually, features::health::metric};

pub struct Instance {
    /// Has the configuration of the next process.
    pub fixture: Fixture,
    pub sidecar: Sidecar,
    /// Kept so that a failed test prints their logs.
    former: Vec<Sidecar>,
}

impl Instance {
    pub fn start(fixture: Fixture) -> Self {
        Self {
            sidecar: fixture.start(),
            fixture,
            former: Vec::new(),
        }
    }

    pub async fn kill(&mut self) {
        self.sidecar.signal(Signal::KILL);
        let status = self.sidecar.wait().await;
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()), "{status}");
    }

    pub async fn stop(&mut self) {
        self.sidecar.signal(Signal::TERM);
        let status = self.sidecar.wait().await;
        assert!(status.success(), "{status}");
    }

    /// Replaces the process, which must have exited.
    pub fn restart(&mut self) {
        let former = std::mem::replace(&mut self.sidecar, self.fixture.start());
        self.former.push(former);
    }

    pub async fn wait_added_sink(&self) {
        eventually(TIMEOUT, "the added sink is active", async || {
            let lines = self.sidecar.logs("sink is active");
            lines.iter().any(|line| line.contains("added"))
        })
        .await;
    }

    /// Returns the number of tenants that it owns.
    pub async fn tenants(&self) -> f64 {
        let (_, metrics) = self.sidecar.get("/metrics").await;
        ["asleep", "awake"]
            .iter()
            .filter_map(|state| {
                metric(
                    &metrics,
                    &format!("toa_outbox_tenants{{state=\"{state}\"}}"),
                )
            })
            .sum()
    }

    /// Returns the lines that contain `text` in the logs of all its processes.
    pub fn logs(&self, text: &str) -> Vec<String> {
        let sidecars = self.former.iter().chain([&self.sidecar]);
        sidecars.flat_map(|sidecar| sidecar.logs(text)).collect()
    }
}
