//! Events that belong to a tenant.

mod commands;
mod fairness;
mod identity;
mod isolation;
mod lifecycle;
mod migration;
mod privileges;
mod registry;

use test_support::{Fixture, Sidecar, TIMEOUT, eventually, features::health::metric};

/// Returns a home without outboxes, whose sink `hook` takes all events.
async fn home() -> Fixture {
    Fixture::empty().await.with_tenants().with_sink("hook", "")
}

/// Writes `count` events in `tenant`, and waits until `hook` has them under the tenant's name.
async fn assert_delivers(tenant: &Fixture, count: usize) {
    let ids = tenant.qualify(&tenant.write(count).await);
    tenant.wait_received("hook", &ids).await;
    tenant.wait_published().await;
}

/// Waits until the sidecar has this many tenants that are asleep, and this many that are awake.
async fn wait_tenants(sidecar: &Sidecar, asleep: u32, awake: u32) {
    eventually(TIMEOUT, "the tenants are counted", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let count = |state| {
            metric(
                &metrics,
                &format!("toa_outbox_tenants{{state=\"{state}\"}}"),
            )
        };
        let found = [count("asleep"), count("awake")];
        let is_expected = found == [Some(asleep.into()), Some(awake.into())];
        is_expected.then_some(()).ok_or(format!("found {found:?}"))
    })
    .await;
}
