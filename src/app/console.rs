//! Pages for operators: they show what [`operate`](crate::admin) returns, and do what it can do. The same is there as JSON under `/api`.
//!
//! | part | what it knows |
//! | --- | --- |
//! | [`access`] | who may look, who may act, and whether a request comes from a page of ours |
//! | [`view`] | one question with two answers: a page, and JSON |
//! | [`overview`], [`rows`], [`row`], [`failures`], [`sinks`], [`live`] | the pages |
//! | [`actions`] | what was begun from a page: it goes on without it, and is written down |
//! | [`cached`] | answers of the database that many pages share |
//!
//! A page has no logic of its own, and works without its script: that only draws it again from time to time.

mod actions;
mod auth;
mod cache;
mod chart;
mod failures;
mod form;
mod live;
mod overview;
mod row;
mod rows;
mod sinks;
mod view;

use std::{net::SocketAddr, sync::Arc};

use axum::{
    Router,
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    response::IntoResponse,
    routing::{get, post},
};
use mongodb::Database;

use crate::{
    admin::{
        Outboxes,
        failures::{FailureSummary, failure_groups},
        history::History,
        sinks::MAX_COUNT,
        status::{Status, load_status},
    },
    app::config::Config,
    error::Result,
    store::audit_log::AuditLog,
};
use actions::RunningActions;
use auth::Authenticator;
use cache::Cached;
use live::Subscribers;
use view::{page_handler, view_routes};

/// The console has one of these, which all pages read.
pub(crate) struct Console {
    database: Database,
    config: Arc<Config>,
    auth: Authenticator,
    audit_log: AuditLog,
    running: RunningActions,
    subscribers: Subscribers,
    history: Arc<History>,
    outboxes: Cached<Outboxes>,
    status: Cached<Status>,
    failures: Cached<Vec<FailureSummary>>,
}

impl Console {
    /// The pages for one database, to be served at an address.
    pub(crate) fn new(database: &Database, config: Arc<Config>, address: SocketAddr) -> Self {
        let tokens = config.process.console_tokens.clone();
        Self {
            database: database.clone(),
            config,
            auth: Authenticator::new(tokens, address.ip().is_loopback()),
            audit_log: AuditLog::new(database),
            running: RunningActions::default(),
            subscribers: Subscribers::default(),
            history: Arc::default(),
            outboxes: Cached::default(),
            status: Cached::default(),
            failures: Cached::default(),
        }
    }

    /// Answers at every address of the console.
    pub(crate) fn router(self) -> Router {
        let console = Arc::new(self);
        let prefetch = console.clone();
        // Whoever opens the first page need not wait until all is counted. Without MongoDB, that page says so.
        tokio::spawn(async move { prefetch.failures().await.map(drop) });
        Router::new()
            .merge(view_routes::<overview::Overview>("/", "/api/status"))
            .merge(view_routes::<failures::Failures>(
                "/failures",
                "/api/failures",
            ))
            .merge(view_routes::<rows::Rows>("/rows", "/api/rows"))
            .merge(view_routes::<row::Row>("/row", "/api/row"))
            .merge(view_routes::<sinks::Sinks>("/sinks", "/api/sinks"))
            .merge(view_routes::<live::Live>("/live", "/api/live"))
            .merge(view_routes::<actions::Actions>("/actions", "/api/actions"))
            .merge(view_routes::<actions::Review>("/review", "/api/review"))
            .route("/review", post(page_handler::<actions::Review>))
            .route("/live/rows", get(live::stream_rows))
            .route("/act", post(actions::handle_action))
            .route("/api/act", post(actions::handle_action))
            .route("/login", get(auth::login_form).post(auth::login))
            .route("/logout", post(auth::logout))
            .route("/style.css", get(async || asset("text/css", STYLE)))
            .route("/script.js", get(async || asset("text/javascript", SCRIPT)))
            .route("/icon.svg", get(async || asset("image/svg+xml", ICON)))
            .with_state(console)
    }

    async fn outboxes(&self) -> Result<Arc<Outboxes>> {
        let topology = self.config.topology();
        let load = Outboxes::find(&self.database, &topology, &[]);
        self.outboxes.get(load).await
    }

    /// What waits, and who sees to it, counted up to [`MOST`] rows of a kind.
    async fn status(&self) -> Result<Arc<Status>> {
        let load = async {
            let outboxes = self.outboxes().await?;
            load_status(&outboxes, Some(MAX_COUNT)).await
        };
        self.status.get(load).await
    }

    async fn failures(&self) -> Result<Arc<Vec<FailureSummary>>> {
        let load = async {
            let (outboxes, status) = (self.outboxes().await?, self.status().await?);
            failure_groups(&outboxes.collections, &status.sinks).await
        };
        self.failures.get(load).await
    }

    /// Has the next page show what an action has changed.
    async fn invalidate_caches(&self) {
        self.status.invalidate().await;
        self.failures.invalidate().await;
    }
}

const STYLE: &str = include_str!("console/assets/style.css");
const SCRIPT: &str = include_str!("console/assets/script.js");
const ICON: &str = include_str!("console/assets/icon.svg");

/// The same until the program is replaced by another, which browsers ask about.
fn asset(content_type: &'static str, content: &'static str) -> impl IntoResponse {
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-cache")];
    (headers, content)
}
