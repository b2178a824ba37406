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
        failures::{Failure, failures},
        history::History,
        sinks::MOST,
        status::{Status, status},
    },
    app::config::Configuration,
    error::Result,
    store::audit_log::Journal,
};
use actions::Running;
use auth::Access;
use cache::Cached;
use live::Followers;
use view::{page, shown};

/// The console has one of these, which all pages read.
pub(crate) struct Console {
    database: Database,
    configuration: Arc<Configuration>,
    access: Access,
    journal: Journal,
    running: Running,
    followers: Followers,
    history: Arc<History>,
    outboxes: Cached<Outboxes>,
    status: Cached<Status>,
    failures: Cached<Vec<Failure>>,
}

impl Console {
    /// The pages for one database, to be served at an address.
    pub(crate) fn new(
        database: &Database,
        configuration: Arc<Configuration>,
        address: SocketAddr,
    ) -> Self {
        let tokens = configuration.program.console_tokens.clone();
        Self {
            database: database.clone(),
            configuration,
            access: Access::new(tokens, address.ip().is_loopback()),
            journal: Journal::new(database),
            running: Running::default(),
            followers: Followers::default(),
            history: Arc::default(),
            outboxes: Cached::default(),
            status: Cached::default(),
            failures: Cached::default(),
        }
    }

    /// Answers at every address of the console.
    pub(crate) fn router(self) -> Router {
        let console = Arc::new(self);
        let first = console.clone();
        // Whoever opens the first page need not wait until all is counted. Without MongoDB, that page says so.
        tokio::spawn(async move { first.failures().await.map(drop) });
        Router::new()
            .merge(shown::<overview::Overview>("/", "/api/status"))
            .merge(shown::<failures::Failures>("/failures", "/api/failures"))
            .merge(shown::<rows::Rows>("/rows", "/api/rows"))
            .merge(shown::<row::Row>("/row", "/api/row"))
            .merge(shown::<sinks::Sinks>("/sinks", "/api/sinks"))
            .merge(shown::<live::Live>("/live", "/api/live"))
            .merge(shown::<actions::Actions>("/actions", "/api/actions"))
            .merge(shown::<actions::Review>("/review", "/api/review"))
            .route("/review", post(page::<actions::Review>))
            .route("/live/rows", get(live::rows))
            .route("/act", post(actions::act))
            .route("/api/act", post(actions::act))
            .route("/login", get(auth::form).post(auth::login))
            .route("/logout", post(auth::logout))
            .route("/style.css", get(async || asset("text/css", STYLE)))
            .route("/script.js", get(async || asset("text/javascript", SCRIPT)))
            .route("/icon.svg", get(async || asset("image/svg+xml", ICON)))
            .with_state(console)
    }

    async fn outboxes(&self) -> Result<Arc<Outboxes>> {
        let topology = self.configuration.topology();
        let asked = Outboxes::find(&self.database, &topology, &[]);
        self.outboxes.get(asked).await
    }

    /// What waits, and who sees to it, counted up to [`MOST`] rows of a kind.
    async fn status(&self) -> Result<Arc<Status>> {
        let asked = async {
            let outboxes = self.outboxes().await?;
            status(&outboxes, Some(MOST)).await
        };
        self.status.get(asked).await
    }

    async fn failures(&self) -> Result<Arc<Vec<Failure>>> {
        let asked = async {
            let (outboxes, status) = (self.outboxes().await?, self.status().await?);
            failures(&outboxes.collections, &status.sinks).await
        };
        self.failures.get(asked).await
    }

    /// Has the next page show what an action has changed.
    async fn changed(&self) {
        self.status.forget().await;
        self.failures.forget().await;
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
