//! The search form of the Rows page.

use maud::{Markup, html};
use toa_outbox_core::{
    error::{Error, Result},
    store::inspect::StateFilter,
};
use toa_outbox_relay::registry::RegistrySnapshot;

use crate::app::{
    console::{
        Console,
        form::{Fields, tenant_input},
        search::Search,
    },
    outboxes::Outboxes,
};

/// The id of the element that says why the search is invalid.
const ERROR_ID: &str = "search-error";

/// The fields that are always shown.
const BASIC_FIELDS: [&str; 5] = ["state", "outbox", "sink", "event", "older_than"];

/// The fields that would reveal payloads, which the console may hide.
const PAYLOAD_FIELDS: [&str; 3] = ["key", "field", "value"];

/// An option of a dropdown, as a form value and a displayed text.
type Choice = (String, String);

pub(super) struct SearchForm {
    /// The parameters as they were given.
    given: Fields,
    /// The parameters in effect, which include the default state.
    applied: Fields,
    outboxes: Vec<Choice>,
    sinks: Vec<Choice>,
    has_endpoints: bool,
    show_payloads: bool,
    error: Option<FieldError>,
}

struct FieldError {
    /// The field to show it beside, or `None` if the form has none for the parameter.
    field: Option<String>,
    text: String,
}

impl SearchForm {
    pub(super) fn new(
        console: &Console,
        outboxes: &Outboxes,
        registry: &RegistrySnapshot,
        fields: &Fields,
    ) -> Self {
        let names = outboxes
            .handles
            .iter()
            .map(|outbox| outboxes.names.get(outbox.name()));
        let sinks = registry.sink_names().into_iter();

        // An invalid search has no state in effect, and offers that of a listing.
        let state = fields.get("state").unwrap_or(StateFilter::Backlog.as_str());

        Self {
            given: fields.clone(),
            applied: fields.with("state", state),
            outboxes: names
                .map(|name| (name.selector().to_owned(), name.to_string()))
                .collect(),
            sinks: sinks
                .map(|name| (name.to_owned(), name.to_owned()))
                .collect(),
            has_endpoints: outboxes.handles.iter().any(|it| it.component.is_fanout()),
            show_payloads: console.privacy.show_payloads,
            error: None,
        }
    }

    /// Selects the values that `search` has resolved.
    pub(super) fn showing(mut self, search: &Search) -> Self {
        self.applied = search.params().clone();
        self
    }

    /// Adds `error` to the form, or returns it if it is not about a parameter.
    pub(super) fn rejected(mut self, error: Error) -> Result<Self> {
        let Error::Setting { name, expected, .. } = &error else {
            return Err(error);
        };

        let name = if name == "until" { "older_than" } else { name };
        let has_field =
            BASIC_FIELDS.contains(&name) || (self.show_payloads && PAYLOAD_FIELDS.contains(&name));
        self.error = Some(FieldError {
            field: has_field.then(|| name.to_owned()),
            text: if has_field {
                expected.clone()
            } else {
                error.to_string()
            },
        });
        Ok(self)
    }

    /// Rarely used fields appear only if a link has set them, so that the next search keeps them.
    pub(super) fn render(&self) -> Markup {
        let param = |name| self.given.get(name);
        let states = StateFilter::VALUES.map(|state| {
            let name = state.as_str();
            (name.to_owned(), name[..1].to_uppercase() + &name[1..])
        });
        // Links carry the age as `until`, the fixed time that it was resolved to.
        let older_than = param("older_than").or(param("until"));

        html! {
            @if let Some(FieldError { field: None, text }) = &self.error {
                p.error role="alert" { (text) }
            }
            form.search action="/rows" {
                (tenant_input())
                // `Some("all")` adds an option that turns the filter off. The state has none.
                (self.dropdown("State", "state", None, &states))
                (self.dropdown("Outbox", "outbox", Some("all"), &self.outboxes))
                (self.dropdown("Sink", "sink", Some("all"), &self.sinks))
                @if self.has_endpoints || param("endpoint").is_some() {
                    (self.input("Endpoint", "endpoint", param("endpoint"), "ep_1", 10))
                }
                (self.input("Event", "event", param("event"), "order.paid", 10))
                @for event in self.given.get_all("event").skip(1) {
                    label { "Or event" input name="event" value=(event) size="10"; }
                }
                @for label in self.given.get_all("label") {
                    label { "Label" input name="label" value=(label) size="9"; }
                }
                (self.input("Older than", "older_than", older_than, "5m", 5))
                @if self.show_payloads {
                    (self.input("Key", "key", param("key"), "order-7", 10))
                    (self.input("Event field", "field", param("field"), "payload.orderId", 14))
                    (self.input("Equals", "value", param("value"), "42", 8))
                }
                @for id in self.given.get_all("id") {
                    label { "Row" input name="id" value=(id); }
                }
                @if let Some(reason) = param("reason") {
                    label.wide { "Reason" input name="reason" value=(reason); }
                }
                @if let Some(partition) = param("partition") {
                    label { "Exchange" input name="partition" value=(partition); }
                }
                button.primary { "Search" }
            }
        }
    }

    fn error_of(&self, name: &str) -> Option<&str> {
        let error = self.error.as_ref()?;
        (error.field.as_deref() == Some(name)).then_some(&*error.text)
    }

    /// Renders `control` with its title and, if it is invalid, the reason.
    fn labeled(&self, title: &str, name: &str, control: &Markup) -> Markup {
        html! {
            label {
                (title) (control)
                @if let Some(text) = self.error_of(name) {
                    span.field-error id=(ERROR_ID) role="alert" { (text) }
                }
            }
        }
    }

    fn input(
        &self,
        title: &str,
        name: &str,
        value: Option<&str>,
        example: &str,
        size: u8,
    ) -> Markup {
        let error = self.error_of(name);
        let input = html! {
            input name=(name) value=[value] placeholder=(example) size=(size)
                aria-invalid=[error.map(|_| "true")] aria-describedby=[error.map(|_| ERROR_ID)]
                autofocus[error.is_some()];
        };
        self.labeled(title, name, &input)
    }

    fn dropdown(
        &self,
        title: &str,
        name: &str,
        placeholder: Option<&str>,
        choices: &[Choice],
    ) -> Markup {
        let error = self.error_of(name);
        let current = self.applied.get(name);
        // A default is submitted as blank, so that entering a key widens the search to all states.
        let default = current.filter(|_| self.given.get(name).is_none());
        // A removed sink may still have dead letters. Keep it selected, or the next search would
        // silently cover all sinks.
        let unlisted = current.filter(|current| choices.iter().all(|(value, _)| value != current));

        let select = html! {
            select name=(name) aria-invalid=[error.map(|_| "true")] aria-describedby=[error.map(|_| ERROR_ID)] {
                @if let Some(placeholder) = placeholder { option value="" { (placeholder) } }
                @for (value, text) in choices {
                    @let submitted = if default == Some(value) { "" } else { value.as_str() };
                    option value=(submitted) selected[current == Some(value)] { (text) }
                }
                @if let Some(value) = unlisted { option value=(value) selected { (value) } }
            }
        };
        self.labeled(title, name, &select)
    }
}
