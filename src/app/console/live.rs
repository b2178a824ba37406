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
    auth::Visitor,
    form::Fields,
    rows::link,
    view::{View, count},
};
use crate::{
    admin::{
        Problem,
        tail::{Committed, Live as Stream},
    },
    error::Result,
    model::lock::locked,
};

/// How often those who look are told, and of how many rows at a time: nobody reads more.
const PACE: Duration = Duration::from_millis(500);
const MOST: usize = 20;

/// How much somebody with a slow connection may be behind before he misses some.
const BEHIND: usize = 16;

/// The page; its script asks for [`rows`].
pub(super) struct Live;

impl View for Live {
    const PAGE: &str = "/live";

    async fn ask(_: &Console, _: &Fields) -> Result<Self, Problem> {
        Ok(Self)
    }

    fn json(&self) -> Value {
        json!({ "events": "/live/rows" })
    }

    fn draw(&self, _: &Visitor) -> Markup {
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
pub(super) type Followers = Mutex<Option<WeakSender<Arc<str>>>>;

/// Lines of the table, as they come.
pub(super) async fn rows(State(console): State<Arc<Console>>, _: Visitor) -> Response {
    let lines = stream::unfold(follow(&console), async |mut lines| {
        loop {
            return match lines.recv().await {
                Ok(line) => Some((Ok::<_, Infallible>(Event::default().data(&*line)), lines)),
                Err(RecvError::Lagged(_)) => continue,
                // The browser asks again.
                Err(RecvError::Closed) => None,
            };
        }
    });
    Sse::new(lines)
        .keep_alive(KeepAlive::default())
        .into_response()
}

/// Joins those who look already, or begins to follow.
fn follow(console: &Arc<Console>) -> Receiver<Arc<str>> {
    let mut known = locked(&console.followers);
    if let Some(others) = known.as_ref().and_then(WeakSender::upgrade) {
        return others.subscribe();
    }
    let (sender, receiver) = broadcast::channel(BEHIND);
    *known = Some(sender.downgrade());
    let console = console.clone();
    tokio::spawn(async move {
        if let Err(error) = tell(&console, &sender).await {
            tracing::warn!("console: {error}");
        }
    });
    receiver
}

/// Tells all who look, until nobody does.
async fn tell(console: &Console, to: &Sender<Arc<str>>) -> Result<()> {
    let outboxes = console.outboxes().await?;
    let all = console.configuration.components.is_empty();
    let mut stream = Stream::open(&outboxes, all, false).await?;
    let (mut rows, mut more, mut told) = (Vec::new(), 0, Instant::now());
    while to.receiver_count() > 0 {
        match stream.next().await? {
            Some(row) if rows.len() < MOST => rows.push(row),
            Some(_) => more += 1,
            None => {}
        }
        if told.elapsed() >= PACE && !rows.is_empty() {
            // Those who look may have gone just now.
            let _ = to.send(lines(&rows, more).into());
            rows.clear();
            (more, told) = (0, Instant::now());
        }
    }
    Ok(())
}

/// The newest first, as the page has them.
fn lines(rows: &[Committed], more: u64) -> String {
    let lines = html! {
        @if more > 0 {
            tr { td colspan="4" { "and " (count(more, false)) " others" } }
        }
        @for row in rows.iter().rev() {
            tr {
                td data-label="Row" { (link(&row.id)) }
                td data-label="Collection" { (row.component) }
                td data-label="Lane" { @match row.lane { Some(lane) => (lane), None => "-" } }
                td data-label="Due" { @match row.pending { Some(due) => (due), None => "-" } }
            }
        }
    };
    lines.into_string()
}
