//! A storm of endpoints: two sidecars deliver to 1,000 of 200 tenants, and are killed in turn.
//!
//! Some endpoints are slow, unreachable or refusing. Others are created, rotated or deleted under
//! load. The checks use only what the receiver has recorded. `SEED` repeats a run's steps.

use std::{
    collections::{HashMap, HashSet},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::json;
use test_support::{
    Endpoint, Fixture, PROJECT, Reply, Request, WebhookServer, eventually, now_millis, seed,
    store_test, tenant_event,
};
use tokio::{io::AsyncWriteExt, process::Command, time::sleep};

const ENDPOINTS: usize = 1000;
const TENANTS: usize = 200;
const STEPS: usize = 50;
const STEP: Duration = Duration::from_millis(400);
const EVENTS_PER_STEP: usize = 40;
const STEPS_PER_KILL: usize = 12;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);
const REFUSALS: [u16; 4] = [401, 403, 429, 500];

/// How long after a change a request may still use the former record.
const GRACE_MILLIS: i64 = 5000;

/// Verifies each request with the official library, and one of the secrets that it may have.
const VERIFY: &str = "
import json, sys
from standardwebhooks import Webhook, WebhookVerificationError
def is_signed(secret, headers, body):
    try:
        Webhook(secret).verify(body, headers)
    except WebhookVerificationError:
        return False
    return True
for secrets, headers, body in json.load(sys.stdin):
    assert any(is_signed(secret, headers, body) for secret in secrets), headers
";

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Healthy,
    Slow,
    /// Refuses connections until the end.
    Dead,
    /// Answers with errors until the end.
    Refusing,
    Created,
    Rotated,
    Deleted,
}

/// Every tenant's five endpoints are of different kinds.
fn kind_of(number: usize) -> Kind {
    match number % 21 {
        0 => Kind::Slow,
        1 => Kind::Dead,
        2 => Kind::Refusing,
        3 | 4 => Kind::Created,
        5 | 6 => Kind::Rotated,
        7 => Kind::Deleted,
        _ => Kind::Healthy,
    }
}

fn number_of(request: &Request) -> usize {
    request.header("toa-endpoint").parse().unwrap()
}

fn secret(number: usize, version: usize) -> String {
    format!(
        "whsec_{}",
        STANDARD.encode(format!("secret {version} of {number}"))
    )
}

/// An endpoint, and what has happened to it.
struct Subject {
    kind: Kind,
    endpoint: Endpoint,
    /// The step at which it is created, rotated or deleted.
    step: usize,
    changed_at: Option<i64>,
    /// The events that were committed after it.
    owed: Vec<String>,
}

impl Subject {
    fn new(shop: &Fixture, dead: &WebhookServer, number: usize, step: usize) -> Self {
        let kind = kind_of(number);
        let mut endpoint = shop.endpoint(&number.to_string(), &format!("t{}", number % TENANTS));
        endpoint.secrets = vec![secret(number, 0)];
        if kind == Kind::Dead {
            endpoint.url = dead.url(&format!("/{number}"));
        }
        Self {
            kind,
            endpoint,
            step,
            changed_at: None,
            owed: Vec::new(),
        }
    }

    async fn change(&mut self, shop: &Fixture, number: usize) {
        match self.kind {
            Kind::Created => shop.save_endpoint(&self.endpoint).await,
            Kind::Rotated => {
                self.endpoint.secrets = vec![secret(number, 1)];
                shop.save_endpoint(&self.endpoint).await;
            }
            Kind::Deleted => shop.delete_endpoint(&self.endpoint.id).await,
            _ => return,
        }
        self.changed_at = Some(now_millis());
    }

    fn is_owed_events(&self) -> bool {
        match self.kind {
            Kind::Created => self.changed_at.is_some(),
            kind => kind != Kind::Deleted,
        }
    }

    /// Returns the secrets of which one must have signed `request`, or none if it is too late.
    fn valid_secrets(&self, request: &Request) -> Vec<String> {
        let sent_at = request.header("webhook-timestamp").parse::<i64>().unwrap() * 1000;
        let is_late = self
            .changed_at
            .is_some_and(|at| sent_at > at + GRACE_MILLIS);
        let versions: &[usize] = match (self.kind, is_late) {
            (Kind::Deleted, true) => &[],
            (Kind::Rotated, true) => &[1],
            (Kind::Rotated, false) => &[0, 1],
            _ => &[0],
        };
        let to_secret = |&version| secret(number_of(request), version);
        versions.iter().map(to_secret).collect()
    }
}

#[store_test(mongodb, postgres, main_stores, nightly, serial, workers = 2)]
async fn each_endpoint_gets_exactly_the_events_of_its_tenant() {
    let mut random = StdRng::seed_from_u64(seed());
    let shop = Fixture::empty().await.with_endpoints("retry = 'backoff'");
    let shop = shop.with_short_lease().init().await;
    let dead = WebhookServer::start().await;
    dead.stop().await;
    let has_recovered = script_replies(&shop);

    let mut subjects: Vec<_> = (0..ENDPOINTS)
        .map(|number| Subject::new(&shop, &dead, number, random.random_range(0..STEPS)))
        .collect();
    let initial = subjects.iter().filter(|it| it.kind != Kind::Created);
    let initial: Vec<_> = initial.map(|it| it.endpoint.clone()).collect();
    shop.save_endpoints(&initial).await;

    let mut sidecars = vec![shop.start().ready().await, shop.start()];
    let mut tenant_of = HashMap::new();
    for step in 0..STEPS {
        for (number, subject) in subjects.iter_mut().enumerate() {
            if subject.step == step {
                subject.change(&shop, number).await;
            }
        }

        let tenants: Vec<_> = (0..EVENTS_PER_STEP)
            .map(|_| format!("t{}", random.random_range(0..TENANTS)))
            .collect();
        let rows = tenants.iter().map(|tenant| tenant_event(tenant, "placed"));
        for (id, tenant) in shop
            .insert_all(rows.collect())
            .await
            .into_iter()
            .zip(tenants)
        {
            let own = subjects
                .iter_mut()
                .filter(|it| it.endpoint.tenant == tenant);
            for subject in own.filter(|it| it.is_owed_events()) {
                subject.owed.push(id.clone());
            }
            tenant_of.insert(id, tenant);
        }

        sleep(STEP.mul_f64(random.random())).await;
        if step % STEPS_PER_KILL == STEPS_PER_KILL - 1 {
            sidecars.remove(0).kill();
            sidecars.push(shop.start());
        }
        sleep(STEP / 2).await;
    }

    let is_working = |it: &&Subject| !matches!(it.kind, Kind::Dead | Kind::Refusing);
    wait_owed(subjects.iter().filter(is_working), &[&shop.hook]).await;
    has_recovered.store(true, Relaxed);
    dead.restart().await;
    wait_owed(subjects.iter(), &[&shop.hook, &dead]).await;
    shop.fanout().wait_published().await;

    let requests = [shop.hook.requests(), dead.requests()].concat();
    println!("{} events, {} requests", tenant_of.len(), requests.len());
    for request in &requests {
        let endpoint = &subjects[number_of(request)].endpoint;
        assert!(
            request
                .request_line
                .contains(&format!(" /{} ", endpoint.id))
        );
        assert_eq!(tenant_of[request.header("toa-row")], endpoint.tenant);
        assert_eq!(request.json()["of"], *endpoint.tenant);
    }
    verify_signatures(&requests, &subjects).await;
}

/// Returns the flag that ends the refusals.
fn script_replies(shop: &Fixture) -> Arc<AtomicBool> {
    let has_recovered = Arc::new(AtomicBool::new(false));
    let flag = has_recovered.clone();
    shop.hook.respond_with(move |request| {
        let number = number_of(request);
        match kind_of(number) {
            Kind::Slow => Reply::Delayed(Duration::from_secs(2), Reply::status(204).into()),
            Kind::Refusing if !flag.load(Relaxed) => Reply::status(REFUSALS[number % 4]),
            _ => Reply::status(204),
        }
    });
    has_recovered
}

async fn wait_owed(subjects: impl Iterator<Item = &Subject> + Clone, servers: &[&WebhookServer]) {
    eventually(DRAIN_TIMEOUT, "each endpoint has its events", async || {
        let requests = servers.iter().flat_map(|server| server.requests());
        let refused = servers.iter().flat_map(|server| {
            REFUSALS
                .into_iter()
                .flat_map(|status| server.requests_with_status(status))
        });
        let name = |it: Request| format!("{} {}", it.header("toa-endpoint"), it.header("toa-row"));

        // A slow answer has no status yet, so subtract the refusals instead.
        let mut accepted: HashMap<String, isize> = HashMap::new();
        requests.for_each(|it| *accepted.entry(name(it)).or_default() += 1);
        refused.for_each(|it| *accepted.entry(name(it)).or_default() -= 1);

        let owed = subjects.clone().flat_map(|subject| {
            let name = |row| format!("{} {row}", subject.endpoint.id);
            subject.owed.iter().map(name)
        });
        let missing: HashSet<_> = owed
            .filter(|it| accepted.get(it).is_none_or(|n| *n < 1))
            .collect();
        let example = missing.iter().next();
        example.map_or(Ok(()), |it| {
            Err(format!("{} are missing, such as {it}", missing.len()))
        })
    })
    .await;
}

async fn verify_signatures(requests: &[Request], subjects: &[Subject]) {
    let cases = requests.iter().map(|request| {
        let secrets = subjects[number_of(request)].valid_secrets(request);
        json!([
            secrets,
            request.headers,
            String::from_utf8_lossy(&request.body)
        ])
    });
    let input = serde_json::to_vec(&cases.collect::<Vec<_>>()).unwrap();

    let mut python = Command::new("python3")
        .args(["-c", VERIFY])
        .env("PYTHONPATH", format!("{PROJECT}/.servers/python"))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    python
        .stdin
        .take()
        .unwrap()
        .write_all(&input)
        .await
        .unwrap();
    assert!(python.wait().await.unwrap().success());
}
