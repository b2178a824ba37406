//! Short schedules that each aim at one way to lose events.

use crate::{
    config::{Config, LARGE, Name, ORDERED, STARTS_NOW},
    receiver::Fault,
    schedule::Step::{self, *},
};

pub fn schedules() -> [(&'static str, Vec<Step>); 5] {
    [
        ("stopped_sink_gets_new_outbox", stopped_sink()),
        ("start_now_ignores_writer_clocks", start_now()),
        ("dead_letters_survive_retention", dead_letters()),
        ("deleted_registration_is_restored", deleted_registration()),
        ("ordered_sink_gets_every_label", split_labels()),
    ]
}

/// Deploys a discovering sidecar that has the same name as its only sink.
fn discover(name: Name) -> Step {
    Deploy(name, Config::discovering().sink(name, &["*"]))
}

/// Fails if the completer ignores a stopped sidecar's registration for all outboxes.
fn stopped_sink() -> Vec<Step> {
    vec![
        discover("running"),
        discover("stopped"),
        Stop("stopped"),
        CreateOutbox("pots"),
        CreateOutbox("cups"),
        Write(60),
    ]
}

/// Fails if `start = "now"` goes by the timestamp in a row's id or `pending`.
fn start_now() -> Vec<Step> {
    vec![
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
    ]
}

/// Fails if a row starts to expire while it has a dead letter: when that is its last result, when
/// another sink delivers it later, or when another sink's dead letter is discarded or replayed.
fn dead_letters() -> Vec<Step> {
    vec![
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
    ]
}

/// Fails if a running instance does not restore the registration of a stopped sink.
fn deleted_registration() -> Vec<Step> {
    let declared = Config::declaring("pots").sink("declared", &["*"]);
    vec![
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
    ]
}

/// Fails if only the owner of an ordered sink's cursor delivers, although it lacks a label.
fn split_labels() -> Vec<Step> {
    let with_label = |label| Config {
        labels: ["created", label].into(),
        ..Config::declaring("pots").sink(ORDERED, &["*"])
    };
    vec![
        CreateOutbox("pots"),
        Deploy("old", with_label("updated")),
        Deploy("new", with_label(LARGE)),
        Write(100),
    ]
}
