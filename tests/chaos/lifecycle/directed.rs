//! Short schedules that each aim at one way to lose events.

use test_support::{sql::Engine, store_test};

use crate::lifecycle::{
    config::{Config, LARGE, NARROWED, Name, ORDERED, STARTS_NOW, UNQUALIFIED},
    database::Loss,
    receiver::Fault,
    run::Run,
    schedule::{
        ABSENCE_WRITES,
        Step::{self, *},
        abandon_and_return,
    },
};

/// The minimum number of expected messages, below which a run proves too little to pass.
const MIN_EXPECTED: usize = 20;

async fn run(steps: Vec<Step>) {
    Run::new(0).await.execute(steps, MIN_EXPECTED).await;
}

/// Deploys a discovering sidecar that has the same name as its only sink.
fn discover(name: Name) -> Step {
    Deploy(name, Config::discovering().sink(name, &["*"]))
}

/// Fails if the completer ignores a stopped sidecar's registration for all outboxes.
#[store_test(mongodb, nightly, workers = 2)]
async fn stopped_sink_gets_new_outbox() {
    run(vec![
        discover("running"),
        discover("stopped"),
        Stop("stopped"),
        CreateOutbox("pots"),
        CreateOutbox("cups"),
        Write(60),
    ])
    .await;
}

/// Fails if a sink loses its registration or its backlog because it has not run for a long time.
#[store_test(mongodb, postgres, nightly, workers = 2)]
async fn sink_returns_after_long_absence() {
    let declared = Config::declaring("pots").sink(ORDERED, &["*"]);
    let mut steps = vec![
        CreateOutbox("pots"),
        discover("witness"),
        discover("discovering"),
        Deploy(ORDERED, declared),
        Write(10),
    ];

    let absent = ["discovering", ORDERED];
    steps.extend(absent.map(Stop));
    steps.extend(absent.map(Backdate));
    steps.extend([Write(ABSENCE_WRITES), Audit]);

    steps.extend(absent.map(Start));
    steps.extend(absent.map(AwaitCaughtUp));
    run(steps).await;
}

/// Fails if `start = "now"` goes by the timestamp in a row's id or `pending`.
#[store_test(mongodb, nightly, workers = 2)]
async fn start_now_ignores_writer_clocks() {
    run(vec![
        SkewClock(-3600),
        CreateOutbox("pots"),
        Write(10),
        discover(STARTS_NOW),
        Write(25),
        CreateOutbox("cups"),
        Write(25),
        Audit,
        // A restart must not skip the backlog again.
        Kill(STARTS_NOW),
        Write(20),
        Start(STARTS_NOW),
        Write(10),
    ])
    .await;
}

/// Fails if a row starts to expire while it has a dead letter: when that is its last result, when
/// another sink delivers it later, or when another sink's dead letter is discarded or replayed.
#[store_test(mongodb, nightly, workers = 2)]
async fn dead_letters_survive_retention() {
    run(vec![
        CreateOutbox("pots"),
        discover("strict"),
        discover("other"),
        Fail("strict", Fault::Rejects),
        AwaitDead("strict"),
        Stop("other"),
        Write(25),
        Audit,
        Start("other"),
        Write(20),
        Fail("other", Fault::Rejects),
        AwaitDead("other"),
        Write(20),
        Discard("other"),
        Audit,
        // Longer than the retention.
        Write(50),
    ])
    .await;
}

/// Fails if a running instance does not restore the registration of a stopped sink.
#[store_test(mongodb, nightly, workers = 2)]
async fn deleted_registration_is_restored() {
    let declared = Config::declaring("pots").sink("declared", &["*"]);
    run(vec![
        CreateOutbox("pots"),
        discover("discovering"),
        Deploy("declared", declared),
        discover("witness"),
        Write(25),
        Stop("discovering"),
        Stop("declared"),
        DeleteRegistration {
            sink: "discovering",
            frozen: None,
        },
        DeleteRegistration {
            sink: "declared",
            frozen: Some("witness"),
        },
        Write(30),
    ])
    .await;
}

/// Fails if only the owner of an ordered sink's cursor delivers, although it lacks a label.
#[store_test(mongodb, nightly, workers = 2)]
async fn ordered_sink_gets_every_label() {
    let with_label = |label| Config {
        labels: ["created", label].into(),
        ..Config::declaring("pots").sink(ORDERED, &["*"])
    };
    run(vec![
        CreateOutbox("pots"),
        Deploy("old", with_label("updated")),
        Deploy("new", with_label(LARGE)),
        Write(100),
    ])
    .await;
}

/// Fails if a name or a retention is derived again after the database has changed under the
/// relays, or if a relay applies what it remembers about an erased row to a new one.
#[store_test(mongodb, sql, main_stores, nightly, workers = 2)]
async fn operator_steps_lose_nothing() {
    let engine = Engine::current();
    let config = Config::discovering()
        .sink("selective", &["tea.cups.placed"])
        .sink(ORDERED, &["*"]);
    let is_online = !matches!(engine, Some(Engine::MySql | Engine::MariaDb));
    let mut steps = vec![
        CreateOutbox(UNQUALIFIED),
        Deploy("relay", config),
        CopyOutbox,
        RestoreAs("tea_restored"),
    ];
    for step in [
        LoseMetadata(Loss::Emptied),
        LoseMetadata(Loss::Dropped),
        Truncate(UNQUALIFIED),
        Restore { is_online },
    ] {
        steps.extend([Write(15), AwaitProgress, BackUp, SlowDown, Write(8)]);
        steps.extend([step, Write(15), Recover]);
    }
    run(steps).await;
}

/// Fails if a backlog stays behind with its old patterns or its old outbox, or if the rows that
/// were skipped for an abandoned handler cannot be replayed.
#[store_test(mongodb, postgres, nightly, workers = 2)]
async fn backlog_survives_reconfiguration() {
    let relay = |patterns| {
        let sinks = NARROWED.into_iter();
        let config = sinks.fold(Config::discovering(), |it, sink| it.sink(sink, patterns));
        Deploy("relay", config)
    };
    let mut steps = vec![CreateOutbox(UNQUALIFIED), relay(&["*"]), Write(10)];
    steps.extend(NARROWED.map(|sink| Fail(sink, Fault::Outage)));
    steps.extend([Write(20), Rotate, relay(&["*.placed"]), Write(8), Recover]);
    steps.extend(NARROWED.map(AwaitReceived));
    steps.extend(abandon_and_return(Engine::current()));
    run(steps).await;
}
