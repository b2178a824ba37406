//! The web console: an HTML interface to [`admin`](toa_outbox_relay::admin), mirrored as JSON under
//! `/api`.
//!
//! Pages are rendered on the server and work without JavaScript.

mod action_log;
mod actions;
mod auth;
mod cache;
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
mod scope;
mod search;
mod sinks;
mod tenants;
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
    tenants::{directory::Directory, overview::Overview as TenantsOverview},
};

use crate::app::{config::Config, outboxes::Outboxes, privacy::Privacy};
use actions::Submissions;
use auth::Authenticator;
use cache::Cached;
use form::TENANT_PARAM;
use scope::RecentTenants;
use view::{page_handler, view_routes};

/// State shared by all request handlers.
pub(crate) struct Site {
    auth: Authenticator,
    /// Spaces out the attempts to load the key of the masks.
    mask_key: Cached<()>,
    submissions: Submissions,
    /// The console for a request that selects no tenant.
    main: Arc<Console>,
    recent_tenants: RecentTenants,
}

/// The pages of one database.
struct Console {
    database: DatabaseRef,
    /// Set if the database is a home.
    tenants: Option<Directory>,
    config: Arc<Config>,
    /// Must be applied to everything that a page loads from rows, the registry or the audit log.
    privacy: Privacy,
    audit_log: AuditLog,
    last_hour: Cached<LastHour>,
    outboxes: Cached<Outboxes>,
    status: Cached<Status>,
    tenants_overview: Cached<TenantsOverview>,
}

impl Site {
    /// Creates the console for a listener on `port`.
    pub(crate) fn new(database: &DatabaseRef, config: Arc<Config>, port: u16) -> Result<Self> {
        let tokens = config.process.console_tokens.clone();
        Ok(Self {
            auth: Authenticator::new(tokens, config.process.console_links, port),
            mask_key: Cached::default(),
            submissions: Submissions::default(),
            main: Arc::new(Console::new(database, config)?),
            recent_tenants: RecentTenants::default(),
        })
    }

    /// Returns the routes. The server must provide `ConnectInfo<SocketAddr>`.
    pub(crate) fn router(self) -> Router {
        let site = Arc::new(self);
        Router::new()
            .merge(view_routes::<overview::Overview>("/", "/api/status"))
            .merge(view_routes::<failures::Failures>(
                "/failures",
                "/api/failures",
            ))
            .merge(view_routes::<tenants::TenantList>(
                "/tenants",
                "/api/tenants",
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
            .route_layer(map_request_with_state(site.clone(), share_masks))
            .route("/login", get(auth::login_form).post(auth::login))
            .route("/logout", post(auth::logout))
            .route("/style.css", get(async || asset("text/css", STYLE)))
            .route("/script.js", get(async || asset("text/javascript", SCRIPT)))
            .route("/icon.svg", get(async || asset("image/svg+xml", ICON)))
            .with_state(site)
    }
}

impl Console {
    fn new(database: &DatabaseRef, config: Arc<Config>) -> Result<Self> {
        Ok(Self {
            database: database.clone(),
            tenants: config.directory(database)?,
            privacy: Privacy::new(config.process.console_payloads),
            config,
            audit_log: AuditLog::new(database),
            last_hour: Cached::default(),
            outboxes: Cached::default(),
            status: Cached::default(),
            tenants_overview: Cached::default(),
        })
    }

    /// Returns the state of all tenants, unless this is not their home.
    async fn tenants_overview(&self) -> Result<Option<Arc<TenantsOverview>>> {
        let Some(directory) = &self.tenants else {
            return Ok(None);
        };
        let load = async { Ok(self.privacy.apply(TenantsOverview::load(directory).await?)) };
        self.tenants_overview.get(load).await.map(Some)
    }

    /// Returns the outboxes for a page or an action that is about rows.
    async fn outboxes_with_rows(&self) -> Result<Arc<Outboxes>> {
        let outboxes = self.outboxes().await?;
        outboxes.require_tenant(&self.config, TENANT_PARAM)?;
        Ok(outboxes)
    }

    /// Makes the next page show the effect of an action.
    async fn invalidate(&self) {
        self.status.invalidate().await;
        self.tenants_overview.invalidate().await;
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

async fn share_masks(State(site): State<Arc<Site>>, request: Request) -> Request {
    let console = &site.main;
    let load = async {
        console.privacy.share_masks(&console.database).await;
        Ok::<_, Infallible>(())
    };
    let Ok(_) = site.mask_key.get(load).await;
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
