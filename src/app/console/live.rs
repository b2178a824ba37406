//! Rows as they are committed, for everybody who looks at the same time by one change stream. It ends with the last who does.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{
    extract::State,
    response::{
        IntoResponse, Response,
        sse::{Event, KeepAlive, Sse},
    },
};
use futures::stream;
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::sync::broadcast::{self, Receiver, Sender, WeakSender, error::RecvError};

use super::{
    Console,
    auth::Session,
    form::Fields,
    rows::row_link,
    view::{View, format_count},
};
use crate::{
    admin::{
        AdminError,
        tail::{CommittedRow, RowTail as Stream},
    },
    error::Result,
    model::lock::lock,
};

/// How often those who look are told, and of how many rows at a time: nobody reads more.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
const MAX_ROWS: usize = 20;

/// How much somebody with a slow connection may be behind before he misses some.
const CHANNEL_CAPACITY: usize = 16;

/// The page; its script asks for [`rows`].
pub(super) struct Live;

impl View for Live {
    const PAGE: &str = "/live";

    async fn load(_: &Console, _: &Fields) -> Result<Self, AdminError> {
        Ok(Self)
    }

    fn to_json(&self) -> Value {
        json!({ "events": "/live/rows" })
    }

    fn render(&self, _: &Session) -> Markup {
        html! {
            p.lead { "Rows appear here as services commit them, the newest first. The list stays empty until then." }
            noscript { p.problem { "This page needs its script. The command " code { "toa-outbox tail" } " shows the same." } }
            table {
                thead { tr { th scope="col" { "Row" } th scope="col" { "Collection" } th scope="col" { "Lane" } th scope="col" { "Due" } } }
                tbody data-live="/live/rows" {}
            }
        }
    }
}

/// The browsers that show the live page; none while nobody looks. The task that sends them rows has the only sender, so their streams end
/// with it.
pub(super) type Subscribers = Mutex<Option<WeakSender<Arc<str>>>>;

/// Lines of the table, as they come.
pub(super) async fn stream_rows(State(console): State<Arc<Console>>, _: Session) -> Response {
    let events = stream::unfold(subscribe(&console), async |mut events| {
        loop {
            return match events.recv().await {
                Ok(line) => Some((Ok::<_, Infallible>(Event::default().data(&*line)), events)),
                Err(RecvError::Lagged(_)) => continue,
                // The browser asks again.
                Err(RecvError::Closed) => None,
            };
        }
    });
    Sse::new(events)
        .keep_alive(KeepAlive::default())
        .into_response()
}

/// Joins those who look already, or begins to follow.
fn subscribe(console: &Arc<Console>) -> Receiver<Arc<str>> {
    let mut shared = lock(&console.subscribers);
    if let Some(sender) = shared.as_ref().and_then(WeakSender::upgrade) {
        return sender.subscribe();
    }
    let (sender, receiver) = broadcast::channel(CHANNEL_CAPACITY);
    *shared = Some(sender.downgrade());
    let console = console.clone();
    tokio::spawn(async move {
        if let Err(error) = broadcast_rows(&console, &sender).await {
            tracing::warn!("console: {error}");
        }
    });
    receiver
}

/// Tells all who look, until nobody does.
async fn broadcast_rows(console: &Console, sender: &Sender<Arc<str>>) -> Result<()> {
    let outboxes = console.outboxes().await?;
    let watch_all = console.config.components.is_empty();
    let mut stream = Stream::open(&outboxes, watch_all, false).await?;
    let (mut rows, mut omitted, mut last_flush) = (Vec::new(), 0, Instant::now());
    while sender.receiver_count() > 0 {
        match stream.next().await? {
            Some(row) if rows.len() < MAX_ROWS => rows.push(row),
            Some(_) => omitted += 1,
            None => {}
        }
        if last_flush.elapsed() >= FLUSH_INTERVAL && !rows.is_empty() {
            // Those who look may have gone just now.
            let _ = sender.send(render_rows(&rows, omitted).into());
            rows.clear();
            (omitted, last_flush) = (0, Instant::now());
        }
    }
    Ok(())
}

/// The newest first, as the page has them.
fn render_rows(rows: &[CommittedRow], omitted: u64) -> String {
    let markup = html! {
        @if omitted > 0 {
            tr { td colspan="4" { "and " (format_count(omitted, false)) " others" } }
        }
        @for row in rows.iter().rev() {
            tr {
                td data-label="Row" { (row_link(&row.id)) }
                td data-label="Collection" { (row.component) }
                td data-label="Lane" { @match row.lane { Some(lane) => (lane), None => "-" } }
                td data-label="Due" { @match row.pending { Some(due) => (due), None => "-" } }
            }
        }
    };
    markup.into_string()
}
