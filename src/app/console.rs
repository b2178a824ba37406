//! The web console: an HTML interface to [`admin`](toa_outbox_relay::admin), mirrored as JSON under
//! `/api`.
//!
//! Pages are rendered on the server and work without JavaScript.

mod action_log;
mod actions;
mod auth;
mod cache;
mod causes;
mod chart;
mod failures;
mod find;
mod form;
mod issues;
mod overview;
mod perform;
mod request;
mod response;
mod review;
mod row;
mod rows;
mod search;
mod sinks;
mod view;

use std::{convert::Infallible, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    middleware::map_request_with_state,
    response::IntoResponse,
    routing::{get, post},
};
use toa_outbox_core::{error::Result, store::DatabaseRef};
use toa_outbox_relay::{
    admin::{audit_log::AuditLog, stats::LastHour, status::Status},
    health::sink::MAX_COUNT,
};

use crate::app::{config::Config, outboxes::Outboxes, privacy::Privacy};
use actions::Submissions;
use auth::Authenticator;
use cache::Cached;
use view::{page_handler, view_routes};

/// State shared by all request handlers.
pub(crate) struct Console {
    database: DatabaseRef,
    config: Arc<Config>,
    auth: Authenticator,
    /// Must be applied to everything that a page loads from rows, the registry or the audit log.
    privacy: Privacy,
    /// Spaces out the attempts to load the key of the masks.
    mask_key: Cached<()>,
    audit_log: AuditLog,
    submissions: Submissions,
    last_hour: Cached<LastHour>,
    outboxes: Cached<Outboxes>,
    status: Cached<Status>,
}

impl Console {
    /// Creates the console for a listener on `port`.
    pub(crate) fn new(database: &DatabaseRef, config: Arc<Config>, port: u16) -> Self {
        let tokens = config.process.console_tokens.clone();
        Self {
            database: database.clone(),
            privacy: Privacy::new(config.process.console_payloads),
            auth: Authenticator::new(tokens, config.process.console_links, port),
            config,
            mask_key: Cached::default(),
            audit_log: AuditLog::new(database),
            submissions: Submissions::default(),
            last_hour: Cached::default(),
            outboxes: Cached::default(),
            status: Cached::default(),
        }
    }

    /// Returns the routes. The server must provide `ConnectInfo<SocketAddr>`.
    pub(crate) fn router(self) -> Router {
        let console = Arc::new(self);
        Router::new()
            .merge(view_routes::<overview::Overview>("/", "/api/status"))
            .merge(view_routes::<failures::Failures>(
                "/failures",
                "/api/failures",
            ))
            .merge(rows::routes())
            .merge(view_routes::<row::RowPage>("/row", "/api/row"))
            .merge(view_routes::<sinks::Sinks>("/sinks", "/api/sinks"))
            .merge(view_routes::<action_log::ActionLog>(
                "/actions",
                "/api/actions",
            ))
            .merge(view_routes::<review::Review>("/review", "/api/review"))
            .route("/review", post(page_handler::<review::Review>))
            .route("/search", get(find::find_row_or_key))
            .route("/actions", post(actions::handle_action))
            .route("/api/actions", post(actions::handle_action))
            // Applies to the routes above, which are all that show or accept a mask.
            .route_layer(map_request_with_state(console.clone(), share_masks))
            .route("/login", get(auth::login_form).post(auth::login))
            .route("/logout", post(auth::logout))
            .route("/style.css", get(async || asset("text/css", STYLE)))
            .route("/script.js", get(async || asset("text/javascript", SCRIPT)))
            .route("/icon.svg", get(async || asset("image/svg+xml", ICON)))
            .with_state(console)
    }

    async fn last_hour(&self) -> Result<Arc<LastHour>> {
        self.last_hour.get(LastHour::load(&self.database)).await
    }

    async fn outboxes(&self) -> Result<Arc<Outboxes>> {
        let load = Outboxes::find(&self.database, &self.config, &[]);
        self.outboxes.get(load).await
    }

    /// Returns the cached status, with each count capped at [`MAX_COUNT`].
    async fn status(&self) -> Result<Arc<Status>> {
        let load = async {
            let outboxes = self.outboxes().await?;
            let (backlogs, observed) = outboxes.status(&self.config, Some(MAX_COUNT)).await?;
            let observed = self.privacy.apply(observed);
            let mask = self.privacy.error_mask();
            Status::new(&outboxes.handles, backlogs, observed, mask).await
        };
        self.status.get(load).await
    }
}

async fn share_masks(State(console): State<Arc<Console>>, request: Request) -> Request {
    let load = async {
        console.privacy.share_masks(&console.database).await;
        Ok::<_, Infallible>(())
    };
    let Ok(_) = console.mask_key.get(load).await;
    request
}

const STYLE: &str = include_str!("console/assets/style.css");
const SCRIPT: &str = include_str!("console/assets/script.js");
const ICON: &str = include_str!("console/assets/icon.svg");

/// Serves an embedded asset. `no-cache` makes browsers pick up a new version after an upgrade.
fn asset(content_type: &'static str, content: &'static str) -> impl IntoResponse {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-cache")];
    (headers, content)
}
