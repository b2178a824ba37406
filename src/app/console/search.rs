//! The row filter that lists, confirmation pages and actions share.

use toa_outbox_core::{
    error::Result,
    model::{route::RouteId, row::Date, sink::endpoint::endpoints_of},
    store::{
        endpoints::EndpointQuery,
        inspect::{RowQuery, StateFilter},
    },
};
use toa_outbox_relay::admin::{OutboxHandle, invalid_arg};

use super::form::Fields;
use crate::app::{outboxes::Outboxes, parse};

/// The parameters of a search. `older_than` is an input only, and is resolved into `until`.
const PARAMS: [&str; 14] = [
    "id",
    "dead_letter",
    "state",
    "sink",
    "event",
    "label",
    "outbox",
    "reason",
    "partition",
    "endpoint",
    "key",
    "field",
    "value",
    "until",
];

/// The parameters whose results would reveal event contents.
const PAYLOAD_PARAMS: [&str; 3] = ["key", "field", "value"];

/// A row filter and the parameters that reproduce it.
///
/// The filter is derived from [`params`](Self::params) alone, and those contain no relative time.
/// A link or form that carries them therefore applies the same filter, however late it is used.
pub(super) struct Search {
    params: Fields,
    filter: RowQuery,
}

impl Search {
    /// Parses the search in `fields`, and resolves an age against the current time. Without any
    /// state, it takes [that of a listing](RowQuery::state).
    ///
    /// # Errors
    ///
    /// Fails if a parameter is invalid or not allowed. Ignoring it would widen an action.
    pub(super) fn parse(
        fields: &Fields,
        default_state: Option<&str>,
        show_payloads: bool,
    ) -> Result<Self> {
        let payload_param = PAYLOAD_PARAMS
            .into_iter()
            .find(|name| fields.get(name).is_some());
        if !show_payloads && let Some(name) = payload_param {
            let problem = "keys and event fields cannot be searched because console_payloads is disabled; use `toa-outbox list`";
            return Err(invalid_arg(name, "", problem));
        }

        let mut params = fields.only(&PARAMS);
        let older_than = fields.parse_field("older_than", parse::timestamp)?;
        let until = fields.parse_field("until", parse::timestamp)?;
        if let Some(earliest) = [older_than, until].into_iter().flatten().min() {
            params = params.with("until", &earliest.to_string());
        }

        // Links name the state, since an action has another default than the list that offers it.
        let listed = Self::from_params(params.clone())?.filter.state().as_str();
        let state = fields.get("state").or(default_state).unwrap_or(listed);
        Self::from_params(params.with("state", state))
    }

    /// Narrows the search to the rows that reached their state before `time`.
    pub(super) fn before(self, time: Date) -> Result<Self> {
        let until = self.filter.until.map_or(time, |until| until.min(time));
        Self::from_params(self.params.with("until", &until.to_string()))
    }

    /// Accepts the name or the table of an outbox, and prefers the name in the parameters. Call
    /// this last.
    pub(super) fn resolve(mut self, outboxes: &Outboxes) -> Result<Self> {
        if let Some(value) = self.params.get("outbox") {
            let name = outboxes.names.get(&outboxes.table("outbox", value)?);
            let value = value.to_owned();
            self.params = self.params.with("outbox", name.selector());
            if self.outboxes(outboxes).is_empty() {
                let expected = "unknown outbox; expected one that the overview lists";
                return Err(invalid_arg("outbox", &value, expected));
            }
        }
        for (outbox, ..) in &mut self.filter.dead_letters {
            *outbox = outboxes.table("dead_letter", outbox)?;
        }
        Ok(self)
    }

    /// Leaves out the deliveries of another tenant's deleted endpoint whose id has been reused. An
    /// application shows the result to the customer who has the endpoint now.
    pub(super) async fn of_present_owner(mut self, outboxes: &Outboxes) -> Result<Self> {
        let Some(id) = self.params.get("endpoint") else {
            return Ok(self);
        };

        let handles = self.outboxes(outboxes).iter();
        for table in handles.filter_map(|outbox| endpoints_of(outbox.name())) {
            let query = EndpointQuery::Ids(&[id]);
            let records = outboxes.database.find_endpoints(table, query).await?;
            if let Some(record) = records.into_iter().find(|record| record.id == id) {
                self.filter.endpoint_tenant = Some(record.tenant);
                break;
            }
        }
        Ok(self)
    }

    /// Builds the search from `params`, in which a relative time must already be resolved to
    /// `until`.
    fn from_params(params: Fields) -> Result<Self> {
        let state = params.parse_field("state", parse_state)?;

        let condition = match (params.get("field"), params.get("value")) {
            (Some(_), Some(value)) => {
                params.parse_field("field", |path| parse::field_equals(path, value))?
            }
            (None, None) => None,
            (name, _) => {
                let problem = "an event field and its value must be given together";
                return Err(invalid_arg("field", name.unwrap_or_default(), problem));
            }
        };

        // Each `dead_letter` is a ticked checkbox, parsed into its outbox, row id and route. Adding
        // the row ids to `ids` makes the store fetch only those rows.
        let dead_letters: Vec<_> = params
            .get_all("dead_letter")
            .map(parse_dead_letter)
            .collect();
        let selected = dead_letters.iter().map(|(_, row, _)| row.clone());
        let ids = params.get_all("id").map(str::to_owned).chain(selected);
        // The filter treats the names of named events and the labels of entity changes, such as
        // `created`, alike.
        let event_names = params.get_all("event").chain(params.get_all("label"));

        let filter = RowQuery {
            ids: ids.collect(),
            dead_letters,
            state,
            sink: params.get_owned("sink"),
            event_names: event_names.map(str::to_owned).collect(),
            reason: params.get_owned("reason"),
            partition: params.get_owned("partition"),
            endpoint: params.get_owned("endpoint"),
            key: params.get_owned("key"),
            condition,
            until: params.parse_field("until", parse::timestamp)?,
            ..RowQuery::default()
        };
        Ok(Self { params, filter })
    }

    /// Returns `true` if [`parse`](Self::parse) reads the parameter `name`.
    pub(super) fn is_param(name: &str) -> bool {
        name == "older_than" || PARAMS.contains(&name)
    }

    /// Returns `true` if the parameter `name` may be repeated, to select any of its values.
    pub(super) fn is_list(name: &str) -> bool {
        matches!(name, "id" | "dead_letter" | "event" | "label")
    }

    pub(super) fn params(&self) -> &Fields {
        &self.params
    }

    pub(super) fn filter(&self) -> &RowQuery {
        &self.filter
    }

    /// Returns the outbox named by the `outbox` parameter, or all outboxes if it is absent.
    pub(super) fn outboxes<'a>(&self, outboxes: &'a Outboxes) -> &'a [OutboxHandle] {
        let handles = &outboxes.handles;
        let Some(name) = self.params.get("outbox") else {
            return handles;
        };

        let tables = outboxes.names.select(name);
        let selected = handles.iter().find(|outbox| tables == [outbox.name()]);
        selected.map_or(&[], std::slice::from_ref)
    }

    /// Returns `true` if the search selects by more than state and time.
    pub(super) fn is_specific(&self) -> bool {
        self.params
            .iter()
            .any(|(name, _)| !matches!(name, "state" | "until"))
    }

    /// Returns the URL of the page that confirms `action` for all matching rows.
    pub(super) fn review_url(&self, action: &str) -> String {
        self.params
            .with("action", action)
            .with("all", "1")
            .url("/review")
    }
}

fn parse_state(text: &str) -> Result<StateFilter, String> {
    let names = StateFilter::VALUES.map(StateFilter::as_str).join(", ");
    StateFilter::VALUES
        .into_iter()
        .find(|state| state.as_str() == text)
        .ok_or_else(|| format!("expected {names}"))
}

/// Parses `<outbox>|<row>|<sink>/<matcher>`. Malformed input matches no dead letter.
fn parse_dead_letter(text: &str) -> (String, String, RouteId) {
    let (outbox, text) = text.split_once('|').unwrap_or_default();
    // A row id can contain both separators, and an event name can contain `|`.
    let (text, matcher) = text.rsplit_once('/').unwrap_or_default();
    let (row, sink) = text.rsplit_once('|').unwrap_or_default();
    (
        outbox.to_owned(),
        row.to_owned(),
        RouteId::new(sink, matcher),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(query: &str) -> Search {
        Search::parse(&Fields::parse(query), Some("dead"), true).unwrap()
    }

    #[test]
    fn review_url_reproduces_filter_with_absolute_time() {
        let shown = search(
            "state=skipped&id=1&sink=a&event=b&label=c&outbox=d&reason=e&key=f&field=g&value=h&older_than=5m",
        );
        let link = shown.review_url("replay");
        assert!(!link.contains("5m"), "{link}");

        let applied = search(link.split_once('?').unwrap().1);
        assert_eq!(applied.params.get("outbox"), Some("d"));
        assert_eq!(
            format!("{:?}", applied.filter),
            format!("{:?}", shown.filter)
        );
    }

    #[test]
    fn earliest_time_bound_applies() {
        let early = Date(1000);
        let narrowed = search("older_than=5m&until=1970-01-01T00:00:01Z").before(Date::now());
        assert_eq!(narrowed.unwrap().filter.until, Some(early));
        let narrowed = search("older_than=5m").before(early);
        assert_eq!(narrowed.unwrap().filter.until, Some(early));
    }

    #[test]
    fn unusable_parameters_are_rejected() {
        for (query, show_payloads) in [
            ("field=a", true),
            ("value=a", true),
            ("field=$comment&value=a", true),
            ("state=gone", true),
            ("key=a", false),
            ("field=a&value=b", false),
        ] {
            let result = Search::parse(&Fields::parse(query), Some("dead"), show_payloads);
            assert!(result.is_err(), "{query}");
        }
    }
}
