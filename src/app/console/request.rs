//! Parses the parameters of an action strictly, because ignoring any of them could widen it.

use clap::ValueEnum;
use toa_outbox_core::{error::Result, store::inspect::StateFilter};
use toa_outbox_relay::admin::{
    invalid_arg,
    limits::{ActionLimits, parse_approval},
    replay::RowAction,
};

use super::{form::Fields, search::Search};

/// The optional inputs of the confirmation form, which a browser submits even if they are empty.
pub(super) const OPTIONAL_INPUTS: [&str; 2] = ["max_rows", "approval"];

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ActionKind {
    Replay,
    Discard,
    Pause,
    Resume,
    Retry,
}

/// A valid request for an action.
pub(super) enum ActionRequest {
    Rows(Box<RowsRequest>),
    Pause {
        sink: String,
        reason: String,
    },
    Resume {
        sink: String,
        circuit: String,
        limits: ActionLimits,
    },
}

/// A replay, discard or retry.
pub(super) struct RowsRequest {
    pub(super) kind: ActionKind,
    pub(super) search: Search,
    pub(super) limits: ActionLimits,
    /// The number of deliveries that the operator has confirmed. More of them are refused.
    pub(super) reviewed: Option<u64>,
}

impl ActionKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Replay => "replay",
            Self::Discard => "discard",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Retry => "retry",
        }
    }

    /// Returns `true` if a request for this action may have the parameter `name`.
    fn accepts(self, name: &str) -> bool {
        match (self, name) {
            (_, "action" | "csrf_token" | "request_id" | "sink") => true,
            (Self::Replay | Self::Resume, "approval" | "canary" | "max_rows") => true,
            (Self::Replay | Self::Discard, "reviewed" | "selection") => true,
            (Self::Pause, _) => name == "reason",
            (Self::Resume, _) => name == "circuit",
            _ => name == "all" || Search::is_param(name),
        }
    }

    /// Returns the states that the action accepts. The first one is the default.
    fn states(self) -> &'static [&'static str] {
        match self {
            Self::Replay => &["dead", "skipped", "delivered"],
            Self::Retry => &["retrying", "pending", "backlog"],
            Self::Discard => &[
                "dead",
                "backlog",
                "pending",
                "retrying",
                "scheduled",
                "skipped",
                "unreadable",
            ],
            Self::Pause | Self::Resume => &[],
        }
    }
}

impl ActionRequest {
    /// # Errors
    ///
    /// Fails if a parameter is missing, empty, repeated, invalid or meant for another action, or if
    /// a search has no filter and lacks `all`.
    pub(super) fn parse(fields: &Fields, show_payloads: bool) -> Result<Self> {
        let expected = "expected replay, discard, pause, resume or retry";
        let kind = required(fields, "action")?;
        let ignore_case = false;
        let kind = ActionKind::from_str(&kind, ignore_case)
            .map_err(|_| invalid_arg("action", &kind, expected))?;
        check_names(fields, |name| kind.accepts(name))?;

        let limits = ActionLimits {
            max_rows: fields.parse_field("max_rows", |text| parse_count(text, 1))?,
            canary: flag(fields, "canary")?,
            approval: fields.parse_field("approval", parse_approval)?,
            ..ActionLimits::default()
        };
        Ok(match kind {
            ActionKind::Pause => Self::Pause {
                sink: required(fields, "sink")?,
                reason: fields
                    .get("reason")
                    .unwrap_or("paused by an operator")
                    .to_owned(),
            },
            ActionKind::Resume => Self::Resume {
                sink: required(fields, "sink")?,
                circuit: required(fields, "circuit")?,
                limits,
            },
            ActionKind::Replay | ActionKind::Discard | ActionKind::Retry => {
                Self::Rows(Box::new(RowsRequest {
                    kind,
                    search: parse_search(kind, fields, show_payloads)?,
                    limits,
                    reviewed: fields.parse_field("reviewed", |text| parse_count(text, 0))?,
                }))
            }
        })
    }

    pub(super) fn kind(&self) -> ActionKind {
        match self {
            Self::Rows(request) => request.kind,
            Self::Pause { .. } => ActionKind::Pause,
            Self::Resume { .. } => ActionKind::Resume,
        }
    }
}

impl RowsRequest {
    pub(super) fn operation(&self) -> RowAction {
        if self.kind == ActionKind::Discard {
            RowAction::Discard
        } else {
            RowAction::Replay
        }
    }
}

/// Returns the id of the action that `fields` ask to stop, or `None` if they ask for something
/// else.
pub(super) fn parse_stop(fields: &Fields) -> Result<Option<String>> {
    if fields.submitted().all(|(name, _)| name != "stop") {
        return Ok(None);
    }
    check_names(fields, |name| {
        matches!(name, "stop" | "csrf_token" | "request_id")
    })?;
    Ok(fields.get_owned("stop"))
}

/// Fails unless every parameter is accepted, has a value, and is given once or is a list.
fn check_names(fields: &Fields, accepts: impl Fn(&str) -> bool) -> Result<()> {
    for (name, value) in fields.submitted() {
        // A client with a bearer token has no CSRF token to put in a form.
        let problem = if !accepts(name) {
            "this action has no such parameter; see docs/operations/console.md"
        } else if value.is_empty() && name != "csrf_token" {
            "the value is empty; give one, or omit the parameter"
        } else if !Search::is_list(name) && fields.get_all(name).nth(1).is_some() {
            "this parameter may be given only once"
        } else {
            continue;
        };
        return Err(invalid_arg(name, "", problem));
    }
    Ok(())
}

fn required(fields: &Fields, name: &str) -> Result<String> {
    let missing = || invalid_arg(name, "", "this parameter is required, in form encoding");
    fields.get_owned(name).ok_or_else(missing)
}

fn flag(fields: &Fields, name: &str) -> Result<bool> {
    let parse = |text: &str| match text {
        "1" | "true" => Ok(()),
        _ => Err("expected 1; to turn it off, omit the parameter".to_owned()),
    };
    Ok(fields.parse_field(name, parse)?.is_some())
}

fn parse_count(text: &str, min: u64) -> Result<u64, String> {
    let count = text.parse().ok().filter(|&count| count >= min);
    count.ok_or_else(|| format!("expected a whole number of at least {min}"))
}

fn parse_search(kind: ActionKind, fields: &Fields, show_payloads: bool) -> Result<Search> {
    let states = kind.states();
    let params = fields.filter(|name, _| Search::is_param(name));
    // An application that redelivers a row for its customer need not know what became of it.
    let is_redelivery = kind == ActionKind::Replay
        && ["id", "endpoint"]
            .iter()
            .all(|name| fields.get(name).is_some());
    let default_state = if is_redelivery {
        Some("all")
    } else {
        states.first().copied()
    };
    let search = Search::parse(&params, default_state, show_payloads)?;

    if let Some(state) = fields.get("state").filter(|state| !states.contains(state)) {
        let expected = format!("expected {} for this action", states.join(" or "));
        return Err(invalid_arg("state", state, expected));
    }
    // A form with checkboxes sends `selection`, and one `dead_letter` for each ticked box. With
    // none ticked, the search would match every row in the list.
    if flag(fields, "selection")? && fields.get("dead_letter").is_none() {
        let problem = "no rows are selected; go back and select at least one";
        return Err(invalid_arg("selection", "", problem));
    }
    // No cutoff keeps a filter from matching rows that are scheduled after the preview.
    if search.filter().state() == StateFilter::Scheduled && search.filter().ids.is_empty() {
        let problem = "this state requires row ids";
        return Err(invalid_arg("state", "scheduled", problem));
    }
    // A search is specific if it filters by more than state and time.
    if !flag(fields, "all")? && !search.is_specific() {
        let problem = "a filter is required: give row ids, a sink, an event, a reason, a key or an \
                       outbox, or pass all=1 to match all rows in the state";
        return Err(invalid_arg("all", "", problem));
    }

    Ok(search)
}
