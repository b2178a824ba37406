//! An outbox whose only sink is a webhook.

use test_support::{Request, WebhookServer, eventually};
use toa_outbox::{HttpBuilder, Outbox, SinkOptions};

use crate::{
    log::LogCapture,
    sinks::{PATH, TIMEOUT, harness::SinkFixture, mongodb, webhook},
};

pub struct Fixture {
    pub base: SinkFixture,
    pub hook: WebhookServer,
    pub log: LogCapture,
    /// The sink's name, which is unique and so identifies its log lines.
    pub name: String,
}

impl Fixture {
    pub async fn new() -> Self {
        let base = SinkFixture::new(&mongodb().await).await;
        Self {
            hook: WebhookServer::start().await,
            log: LogCapture::start(),
            name: base.unique_sink().await,
            base,
        }
    }

    /// Returns a sink for the server, with default settings and a secret.
    pub fn sink(&self) -> HttpBuilder {
        webhook(self.hook.url(PATH))
    }

    pub async fn open(&self, sink: HttpBuilder, options: SinkOptions) -> Outbox {
        let (patterns, sink) = ([self.base.label_pattern()], sink.build().unwrap());
        let builder = self.base.builder();
        let builder = builder.sink_with(&self.name, patterns, sink, options);
        builder.open().await.unwrap()
    }

    pub async fn wait_backlog(&self, rows: u64) {
        let description = format!("{rows} rows are outstanding");
        let is_expected = |backlog| backlog == rows;
        self.base.wait_outstanding(&description, is_expected).await;
    }

    /// Returns the first of the sink's log lines that contains `text`.
    pub async fn wait_log(&self, text: &str) -> String {
        eventually(TIMEOUT, &format!("{text:?} is logged"), async || {
            let lines = self.log.crate_lines(&self.name);
            lines.into_iter().find(|line| line.contains(text))
        })
        .await
    }

    pub async fn wait_requests(&self, count: usize) {
        eventually(TIMEOUT, &format!("{count} requests arrive"), async || {
            self.hook.requests().len() >= count
        })
        .await;
    }

    /// Returns the sorted ids of the entities that were answered with 204, including duplicates.
    pub fn delivered(&self) -> Vec<usize> {
        let accepted = self.hook.requests_with_status(204);
        let mut ids: Vec<usize> = accepted.iter().flat_map(Request::entities).collect();
        ids.sort_unstable();
        ids
    }
}
