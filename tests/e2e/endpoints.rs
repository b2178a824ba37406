//! Webhooks that customers register.

mod delivery;
mod failures;
mod operations;
mod safety;

use std::time::Duration;

use test_support::{Fixture, Reply, Request, TIMEOUT, eventually};

/// Returns an outbox, and the tables of the sink `customers`, which has these `options`.
async fn shop(options: &str) -> Fixture {
    Fixture::empty().await.with_endpoints(options).init().await
}

async fn register(shop: &Fixture, id: &str, tenant: &str) {
    shop.save_endpoint(&shop.endpoint(id, tenant)).await;
}

fn is_for(request: &Request, endpoint: &str) -> bool {
    request.header("toa-endpoint") == endpoint
}

/// Makes `endpoint` answer with `reply`, and all others accept.
fn answer(shop: &Fixture, endpoint: &'static str, reply: Reply) {
    shop.hook.respond_with(move |request| {
        if is_for(request, endpoint) {
            reply.clone()
        } else {
            Reply::status(204)
        }
    });
}

fn slowly(delay: Duration) -> Reply {
    Reply::Delayed(delay, Reply::status(204).into())
}

fn count_requests(shop: &Fixture, endpoint: &str) -> usize {
    let requests = shop.hook.requests();
    requests.iter().filter(|it| is_for(it, endpoint)).count()
}

/// Waits until `endpoint` has a delivery that waits with an error which contains `text`.
async fn wait_error(shop: &Fixture, endpoint: &str, text: &str) {
    eventually(TIMEOUT, "the delivery has failed", async || {
        let rows = shop.list(&format!("--endpoint {endpoint}")).await;
        let has_error = rows.iter().any(|row| row.to_string().contains(text));
        has_error.then_some(()).ok_or(format!("{rows:?}"))
    })
    .await;
}
