//! Steps that configure the component, its labels and the broker sink.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bson::{Bson, doc};
use cucumber::{given, when};
use toa_outbox::{Amqp, BoxError, Change, Component, Encoding, Label, Redact, Result};

use super::world::TestWorld;

/// Configuration from which the component `tea.pots` and its broker sink are built.
pub struct ComponentSpec {
    pub labels: Vec<Label>,
    /// Once set, the payload functions that were scripted to fail succeed instead.
    fixed: Arc<AtomicBool>,
    encoding: Encoding,
    header: Option<(String, String)>,
    redact: Vec<Redact>,
    /// Exchange name template.
    exchange: String,
}

impl Default for ComponentSpec {
    fn default() -> Self {
        Self {
            labels: Vec::new(),
            fixed: Arc::default(),
            encoding: Encoding::Json,
            header: None,
            redact: Vec::new(),
            exchange: "{namespace}.{name}.{label}".into(),
        }
    }
}

impl ComponentSpec {
    pub fn component(&self, namespace: &str) -> Component {
        Component::new(namespace, "pots")
            .labels(self.labels.clone())
            .redact(self.redact.clone())
    }

    pub fn configure(&self, amqp: Amqp) -> Result<Amqp> {
        let amqp = amqp
            .encoding(self.encoding)
            .exchange(self.exchange.parse()?);
        Ok(match &self.header {
            Some((name, value)) => amqp.header(name, value.parse()?),
            None => amqp,
        })
    }

    /// Expands the exchange name template independently of the code under test.
    pub fn exchange_name(&self, namespace: &str, label: &str) -> String {
        let template = self.exchange.replace("{namespace}", namespace);
        template.replace("{name}", "pots").replace("{label}", label)
    }
}

#[given(regex = r"^the field (\w+) of the (state|payload) is redacted$")]
fn redact_field(w: &mut TestWorld, field: String, parent: String) {
    let path = format!("{parent}.{field}");
    w.spec.redact.push(Redact::remove(path));
}

/// Returns the built-in label called `name`, or else a custom label.
fn label(name: &str) -> Label {
    match name {
        "created" => Label::created(),
        "updated" => Label::updated(),
        "deleted" => Label::deleted(),
        "sync" => Label::sync(),
        custom => Label::new(custom.to_owned()),
    }
}

/// Parses a list of the form `a, b and c`.
fn parse_list(list: &str) -> Vec<String> {
    list.replace(" and ", ", ")
        .split(", ")
        .map(str::to_owned)
        .collect()
}

#[given(regex = r"^a pots component with the labels? (.+)$")]
fn set_labels(w: &mut TestWorld, list: String) {
    w.spec.labels = parse_list(&list).iter().map(|name| label(name)).collect();
}

#[given(regex = r#"^a label "(\w+)"$"#)]
fn add_label(w: &mut TestWorld, name: String) {
    w.spec.labels.push(label(&name));
}

#[given(regex = r#"^a label "(\w+)" whose payload is the whole event$"#)]
fn add_full_event_label(w: &mut TestWorld, name: String) {
    let payload = |change: &Change| {
        Ok(Bson::from(doc! {
            "origin": change.origin.clone(),
            "state": change.state.clone(),
            "trailers": change.trailers.clone(),
            "input": change.input.clone(),
        }))
    };
    w.spec.labels.push(Label::new(name).payload(payload));
}

#[given(
    regex = r#"^a label "(\w+)" for pots of at least (\d+) degrees, whose payload is the input$"#
)]
fn add_conditional_label(w: &mut TestWorld, name: String, degrees: i32) {
    let is_hot = move |change: &Change| {
        Ok(change
            .state
            .get_i32("temperature")
            .is_ok_and(|actual| actual >= degrees))
    };
    let input = |change: &Change| Ok(change.input.clone());
    w.spec
        .labels
        .push(Label::new(name).when(is_hot).payload(input));
}

#[given(regex = r#"^a label "(\w+)" whose (payload|condition) (fails|panics)$"#)]
fn add_failing_label(w: &mut TestWorld, name: String, part: String, fault: String) {
    let fixed = w.spec.fixed.clone();
    let label = Label::new(name);
    w.spec.labels.push(match part.as_str() {
        "payload" => label.payload(move |event| {
            inject_fault(&fixed, &fault)?;
            Ok(event.state.clone().into())
        }),
        _ => label.when(move |_| inject_fault(&fixed, &fault).map(|()| true)),
    });
}

fn inject_fault(fixed: &Arc<AtomicBool>, fault: &str) -> Result<(), BoxError> {
    match (fixed.load(Relaxed), fault) {
        (true, _) => Ok(()),
        (false, "panics") => panic!("the price list is missing"),
        (false, _) => Err("the price list is missing".into()),
    }
}

#[when(regex = r#"^"\w+" can be rendered$"#)]
fn fix_labels(w: &mut TestWorld) {
    w.spec.fixed.store(true, Relaxed);
}

#[given(regex = r#"^the exchange is named "(.+)"$"#)]
fn set_exchange(w: &mut TestWorld, template: String) {
    w.spec.exchange = template;
}

#[given(regex = r#"^a header "(\w+)" set to "(.+)"$"#)]
fn set_header(w: &mut TestWorld, name: String, value: String) {
    w.spec.header = Some((name, value));
}

#[given(regex = r"^bodies are encoded as (.+)$")]
fn set_encoding(w: &mut TestWorld, name: String) {
    w.spec.encoding = match name.as_str() {
        "JSON" => Encoding::Json,
        "relaxed Extended JSON" => Encoding::RelaxedJson,
        "canonical Extended JSON" => Encoding::CanonicalJson,
        "MessagePack" => Encoding::MessagePack,
        "BSON" => Encoding::Bson,
        other => panic!("unknown encoding {other}"),
    };
}
