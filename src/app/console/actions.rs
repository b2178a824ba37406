//! Starts and stops operator actions. Each runs as a background task, and is recorded in the audit
//! log.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse, Redirect, Response},
};
use serde_json::json;
use toa_outbox_core::{
    error::{Error, Result},
    model::canonical::digest,
    util::lock::lock,
};
use toa_outbox_relay::admin::{
    audit::{Actor, Audit},
    invalid_arg,
};
use tokio::{sync::OnceCell, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Console, Site,
    auth::Session,
    form::{Fields, url},
    perform::{describe, perform},
    request::{ActionRequest, OPTIONAL_INPUTS, parse_stop},
    response::{HttpError, json_response},
    review::Review,
    view::page_handler,
};

/// How long a request waits for its action, so that quick actions appear as already finished.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

const MAX_REMEMBERED_REQUESTS: usize = 1000;
const MAX_REQUEST_ID_LEN: usize = 128;

/// The id of the action that a request has started, and the digest of its parameters.
type Started = Arc<OnceCell<(String, [u8; 32])>>;

/// The latest requests by user and `request_id`, so that a form that is submitted twice starts one
/// action. Memory suffices, because a form is valid only for a login of this process.
#[derive(Default)]
pub(super) struct Submissions(Mutex<VecDeque<(String, String, Started)>>);

impl Submissions {
    fn entry(&self, user: &str, request_id: &str) -> Started {
        let mut requests = lock(&self.0);
        let known = requests
            .iter()
            .find(|(name, id, _)| name == user && id == request_id);
        if let Some((.., started)) = known {
            return started.clone();
        }

        let started = Started::default();
        requests.push_front((user.to_owned(), request_id.to_owned(), started.clone()));
        requests.truncate(MAX_REMEMBERED_REQUESTS);
        started
    }
}

/// Who has sent a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Browser,
    Api,
}

/// Why a request has started no action.
enum Refusal {
    /// The operator must see the confirmation page again, as the rows have changed.
    Review,
    Error(Error),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Starts an action, or stops the one whose id is in the `stop` field.
pub(super) async fn handle_action(
    State(site): State<Arc<Site>>,
    session: Session,
    uri: Uri,
    headers: HeaderMap,
    mut fields: Fields,
) -> Response {
    let client = if uri.path().starts_with("/api/") {
        Client::Api
    } else {
        fields = fields.filter(|name, value| !value.is_empty() || !OPTIONAL_INPUTS.contains(&name));
        Client::Browser
    };
    let fail = |error: HttpError| match client {
        Client::Api => error.into_json(),
        Client::Browser => error.into_response(),
    };

    let user = match session.authorize_write(&headers, &fields) {
        Ok(user) => user.to_owned(),
        Err(error) => return fail(error),
    };
    if let Some((name, _)) = Fields::parse(uri.query().unwrap_or_default())
        .submitted()
        .next()
    {
        let problem = "this parameter belongs in the body of the request, not in its URL";
        return fail(invalid_arg(name, "", problem).into());
    }

    // A browser abandons a request when the button is clicked again, which must not cancel it.
    let task = tokio::spawn(submit(site.clone(), client, user, fields.clone()));
    match task.await {
        Ok(Ok((_, id))) if client == Client::Api => json_response(&json!({ "id": id })),
        Ok(Ok((console, id))) => {
            let entry = site.render(&console, || url("/actions", [("id", id.as_str())]));
            Redirect::to(&entry).into_response()
        }
        Ok(Err(Refusal::Review)) => page_handler::<Review>(State(site), session, fields)
            .await
            .into_response(),
        Ok(Err(Refusal::Error(error))) => fail(error.into()),
        Err(error) => fail(HttpError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
        )),
    }
}

/// Returns the id of the action that `fields` start or stop, or have started before, with the
/// console whose audit log has it.
async fn submit(
    site: Arc<Site>,
    client: Client,
    user: String,
    fields: Fields,
) -> Result<(Arc<Console>, String), Refusal> {
    let params = digest(fields.url("").as_bytes());
    let (console, fields) = site.select(&fields).await?;

    if let Some(id) = parse_stop(&fields)? {
        console.audit_log.request_stop(&id, &user).await?;
        tracing::info!(user, id, "console action asked to stop");
        return Ok((console, id));
    }

    let request = ActionRequest::parse(&fields, console.privacy.show_payloads)?;
    let started = match fields.get("request_id") {
        Some(id) if id.len() > MAX_REQUEST_ID_LEN => {
            let expected = format!("expected at most {MAX_REQUEST_ID_LEN} bytes");
            return Err(invalid_arg("request_id", "", expected).into());
        }
        Some(id) => site.submissions.entry(&user, id),
        None => Started::default(),
    };

    let first = started.get_or_try_init(|| async {
        if client == Client::Browser && Review::objects_to(&console, &fields).await? {
            return Err(Refusal::Review);
        }
        Ok((start(&console, &user, request).await?, params))
    });

    let (id, first_params) = first.await?;
    if *first_params != params {
        return Err(Refusal::Error(Error::action_failed(format!(
            "this form or `request_id` has already started action {id}, with other parameters; \
             reload the page, or use a new id"
        ))));
    }
    Ok((console, id.clone()))
}

/// Records the action in the audit log, then spawns it. Returns its id.
async fn start(console: &Arc<Console>, user: &str, mut request: ActionRequest) -> Result<String> {
    if let ActionRequest::Rows(mut rows) = request {
        rows.search = rows.search.resolve(&*console.outboxes_with_rows().await?)?;
        request = ActionRequest::Rows(rows);
    }

    let actor = Actor {
        name: user.into(),
        warn: |problem| tracing::warn!("{problem}"),
    };
    let stop = CancellationToken::new();
    let intent = describe(&request, &stop);
    let audit = Audit::require(&console.database, Some(&actor), intent).await?;
    let id = audit.id().unwrap_or_default().to_owned();

    let console = console.clone();
    let task = tokio::spawn(async move {
        let result = perform(&console, &request, &audit, &stop).await;
        tracing::info!(
            user = &*actor.name,
            id = audit.id(),
            tenant = console.database.tenancy().map(|it| it.tenant.as_str()),
            kind = request.kind().as_str(),
            affected = result.affected,
            outcome = result.outcome,
            "console action finished"
        );

        console.invalidate().await;
        audit.finish(result).await;
    });
    // The task keeps running after the timeout.
    let _ = timeout(RESPONSE_TIMEOUT, task).await;
    Ok(id)
}
