//! The child process that runs relay instances. It reads its configuration from the environment and
//! commands from stdin, and prints membership logs as JSON lines.

use std::{io::BufRead, time::Duration};

use bson::doc;
use futures::future::join_all;
use serde_json::{Map, Value};
use sqlx::{MySql, Pool, Postgres};
use toa_outbox::{Amqp, BoxError, Component, Label, Outbox, Settings, SqlDatabase, SqlOutbox};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};
use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

use crate::leases::service::CREATED;

/// Environment variable with the component's namespace.
pub const NAMESPACE: &str = "TEST_NAMESPACE";
/// Environment variable with the number of instances to run in this process.
pub const INSTANCES: &str = "TEST_INSTANCES";
/// Environment variable with the space-separated labels.
pub const LABELS: &str = "TEST_LABELS";
/// Environment variable with the transaction timeout in seconds. Optional.
pub const TRANSACTION_TIMEOUT: &str = "TEST_TRANSACTION_TIMEOUT";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the entry point of a child process"]
async fn child_process() {
    // Installed first, because a test may stop an instance that is still starting.
    let mut sigterm = signal(SignalKind::terminate()).unwrap();
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(JsonLayer))
        .unwrap();
    let var = |name| std::env::var(name).unwrap();
    let mut settings = Settings::from_env().unwrap();
    if let Ok(seconds) = std::env::var(TRANSACTION_TIMEOUT) {
        settings.transaction_timeout = Duration::from_secs(seconds.parse().unwrap());
    }
    let labels = var(LABELS);
    let component =
        Component::new(var(NAMESPACE), "pots").labels(labels.split_whitespace().map(label));
    let amqp = Amqp::start(&settings).unwrap();
    let url = &var("TOA_OUTBOX_STORE");
    // The outboxes of the stores have these methods in common, but no trait.
    macro_rules! serve {
        ($outbox:ident, $database:expr, $write:expr) => {{
            let (database, mut outboxes) = ($database, Vec::new());
            for _ in 0..var(INSTANCES).parse().unwrap() {
                let builder = $outbox::builder(&database, component.clone(), settings.clone());
                outboxes.push(builder.amqp(&amqp).open().await.unwrap());
            }
            let first = outboxes[0].clone();
            let writer = tokio::spawn(write_loop(move || $write(first.clone(), database.clone())));
            sigterm.recv().await;
            writer.abort();
            join_all(outboxes.iter().map($outbox::shutdown)).await
        }};
    }
    let reports = match url.split_once(':').unwrap().0 {
        "postgres" => serve!(
            SqlOutbox,
            Pool::<Postgres>::connect(url).await.unwrap(),
            emit
        ),
        "mysql" => serve!(SqlOutbox, Pool::<MySql>::connect(url).await.unwrap(), emit),
        _ => {
            let client = mongodb::Client::with_uri_str(url).await.unwrap();
            serve!(Outbox, client.default_database().unwrap(), create)
        }
    };
    println!(
        "{}",
        serde_json::json!({ "shutdown": format!("{reports:?}") })
    );
}

async fn create(outbox: Outbox, _: mongodb::Database) -> Result<(), BoxError> {
    outbox.create(doc! { "material": "iron" }, doc! {}).await?;
    Ok(())
}

async fn emit<DB: SqlDatabase>(outbox: SqlOutbox<DB>, pool: Pool<DB>) -> Result<(), BoxError> {
    let mut transaction = pool.begin().await?;
    let event = toa_outbox::Event::named(CREATED, doc! { "material": "iron" });
    outbox.emit(&mut transaction, event).await?;
    transaction.commit().await?;
    outbox.nudge();
    Ok(())
}

fn label(name: &str) -> Label {
    let system = Label::defaults()
        .into_iter()
        .find(|label| label.name() == name);
    system.unwrap_or_else(|| Label::new(name.to_owned()))
}

/// Handles `write <rate>`, which sets the writes per second. Exits the process when stdin closes.
fn read_commands(rate: &watch::Sender<u32>) {
    for line in std::io::stdin().lock().lines() {
        let line = line.unwrap_or_default();
        match line.strip_prefix("write ") {
            Some(number) => rate.send_replace(number.parse().unwrap()),
            None => panic!("unknown command {line:?}"),
        };
    }
    std::process::exit(3);
}

async fn write_loop<F>(write: impl Fn() -> F)
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let (sender, mut rate) = watch::channel(0);
    std::thread::spawn(move || read_commands(&sender));
    let mut writes = JoinSet::new();
    loop {
        let per_second = *rate.borrow_and_update();
        if per_second == 0 {
            while writes.join_next().await.is_some() {}
            println!("{}", serde_json::json!({ "message": "writes stopped" }));
            if rate.changed().await.is_err() {
                return;
            }
            continue;
        }
        let write = write();
        writes.spawn(async move {
            // Tests count stored rows, so a commit with an unknown result needs no special
            // handling.
            if let Err(error) = write.await {
                tracing::warn!(target: "toa_outbox::test_writer", %error, "test write failed");
            }
        });
        tokio::time::sleep(Duration::from_secs(1) / per_second).await;
    }
}

/// Prints membership events from debug level, and the crate's other events from warn level.
struct JsonLayer;

impl<S: Subscriber> Layer<S> for JsonLayer {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let target = metadata.target();
        let is_membership = [
            "toa_outbox_core::lease",
            "toa_outbox_relay::upkeep::rebalance",
        ]
        .iter()
        .any(|module| target.starts_with(module));
        let max_level = if is_membership {
            LevelFilter::DEBUG
        } else {
            LevelFilter::WARN
        };
        metadata.is_event() && target.starts_with("toa_outbox") && *metadata.level() <= max_level
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = JsonVisitor(Map::new());
        line.0
            .insert("level".into(), event.metadata().level().to_string().into());
        event.record(&mut line);
        println!("{}", Value::Object(line.0));
    }
}

struct JsonVisitor(Map<String, Value>);

impl Visit for JsonVisitor {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.0
            .insert(field.name().into(), format!("{value:?}").into());
    }
}
