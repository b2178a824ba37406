//! The Live page. All viewers share one change stream, which closes when the last one disconnects.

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
use futures::{StreamExt, stream};
use maud::{Markup, html};
use serde_json::{Value, json};
use tokio::sync::broadcast::{self, Receiver, Sender, WeakSender, error::RecvError};

use super::{
    Console,
    auth::Session,
    form::Fields,
    rows::{event_name, row_key, row_link},
    view::{View, format_count},
};
use crate::{
    app::tail::{CommittedRow, RowTail},
    error::Result,
    util::{lock::lock, task::spawn},
};

const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of rows per flush. Further rows are only counted.
const MAX_ROWS: usize = 20;

/// The number of flushes that a slow client can lag behind before it misses some.
const CHANNEL_CAPACITY: usize = 16;

/// An empty table that the page's script fills from [`stream_rows`].
pub(super) struct Live;

impl View for Live {
    const PAGE: &str = "/live";

    async fn load(_: &Console, _: &Fields) -> Result<Self> {
        Ok(Self)
    }

    fn to_json(&self) -> Value {
        json!({ "events": "/live/rows" })
    }

    fn render(&self, _: &Session) -> Markup {
        html! {
            p.lead { "New rows appear here as they are committed, newest first." }
            noscript { p.error { "This page requires JavaScript. Use " code { "toa-outbox tail" } " instead." } }
            div.list { table {
                thead { tr { th scope="col" { "Row" } th scope="col" { "Outbox" } th scope="col" { "Event" } th scope="col" { "Key" } th scope="col" { "Lane" } th scope="col" { "Due" } } }
                tbody data-live="/live/rows" {}
            } }
        }
    }
}

/// The broadcast task holds the only strong sender, so client streams end when the task does.
pub(super) type Subscribers = Mutex<Option<WeakSender<Arc<str>>>>;

/// Streams HTML table rows as server-sent events, until the login ends.
pub(super) async fn stream_rows(State(console): State<Arc<Console>>, session: Session) -> Response {
    let events = stream::unfold(subscribe(&console), async |mut events| {
        loop {
            return match events.recv().await {
                Ok(line) => Some((Ok::<_, Infallible>(Event::default().data(&*line)), events)),
                Err(RecvError::Lagged(_)) => continue,
                // The browser's `EventSource` reconnects.
                Err(RecvError::Closed) => None,
            };
        }
    });
    Sse::new(events.take_until(session.ended()))
        .keep_alive(KeepAlive::default())
        .into_response()
}

/// Subscribes to the broadcast task, starting it if necessary.
fn subscribe(console: &Arc<Console>) -> Receiver<Arc<str>> {
    let mut shared = lock(&console.subscribers);
    if let Some(sender) = shared.as_ref().and_then(WeakSender::upgrade) {
        return sender.subscribe();
    }
    let (sender, receiver) = broadcast::channel(CHANNEL_CAPACITY);
    *shared = Some(sender.downgrade());
    let console = console.clone();
    spawn(async move {
        if let Err(error) = broadcast_rows(&console, &sender).await {
            tracing::warn!(%error, "console live stream failed");
        }
    });
    receiver
}

async fn broadcast_rows(console: &Console, sender: &Sender<Arc<str>>) -> Result<()> {
    let outboxes = console.outboxes().await?;
    let watch_all = console.config.components.is_empty();
    let mut tail = RowTail::open(&outboxes, watch_all, false).await?;
    let (mut rows, mut omitted, mut last_flush) = (Vec::new(), 0, Instant::now());
    while sender.receiver_count() > 0 {
        match tail.next().await? {
            Some(row) if rows.len() < MAX_ROWS => rows.push(console.privacy.apply(row)),
            Some(_) => omitted += 1,
            None => {}
        }
        if last_flush.elapsed() >= FLUSH_INTERVAL && !rows.is_empty() {
            // Fails only if the last subscriber has just disconnected.
            let _ = sender.send(render_rows(&rows, omitted).into());
            rows.clear();
            (omitted, last_flush) = (0, Instant::now());
        }
    }
    Ok(())
}

fn render_rows(rows: &[CommittedRow], omitted: u64) -> String {
    let markup = html! {
        @if omitted > 0 {
            tr { td colspan="6" { "and " (format_count(omitted, false)) " more" } }
        }
        @for row in rows.iter().rev() {
            tr {
                td data-label="Row" { (row_link(&row.id)) }
                td data-label="Outbox" { (row.component) }
                td data-label="Event" { (event_name(row.name.as_deref())) }
                td data-label="Key" { (row_key(row.key.as_deref())) }
                td data-label="Lane" { @match row.lane { Some(lane) => (lane), None => "-" } }
                td data-label="Due" { @match row.pending { Some(due) => (due), None => "-" } }
            }
        }
    };
    markup.into_string()
}
