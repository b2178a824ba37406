//! Polls the group document for changes between heartbeats.
//!
//! This only speeds up rebalancing; safety does not depend on it. A change stream would be faster,
//! but each one makes the server scan the whole oplog, which is costly next to a busy outbox.

use std::time::Duration;

use bson::{Document, doc};
use futures::{Stream, stream};

use super::{GroupStoreRef, codec};
use crate::{error::Result, lease::protocol::PROTOCOL_VERSION, telemetry::log::LogThrottle};

/// Polls per heartbeat interval while the group is stable.
const STABLE_POLLS: u32 = 4;

/// Polls per heartbeat interval during a rebalance.
const REBALANCE_POLLS: u32 = 40;

/// Yields after the first poll, and whenever the epoch or an acknowledgement changes.
pub(crate) fn watch(
    store: GroupStoreRef,
    group: String,
    heartbeat: Duration,
) -> impl Stream<Item = ()> {
    let watcher = GroupWatcher {
        store,
        group,
        heartbeat,
        last: None,
        delay: Duration::ZERO,
        log_throttle: LogThrottle::default(),
    };
    stream::unfold(watcher, |mut watcher| async move {
        watcher.changed().await;
        Some(((), watcher))
    })
}

struct GroupWatcher {
    store: GroupStoreRef,
    group: String,
    heartbeat: Duration,
    /// `None` before the first poll, `Some(None)` if the document does not exist.
    last: Option<Option<Document>>,
    delay: Duration,
    log_throttle: LogThrottle,
}

impl GroupWatcher {
    async fn changed(&mut self) {
        loop {
            tokio::time::sleep(self.delay).await;
            // Longer than the query's timeout, so that the server normally times out first.
            let result = tokio::time::timeout(self.heartbeat * 2, self.load()).await;
            match result {
                Ok(Ok(document)) => {
                    let polls = if document.as_ref().is_none_or(is_stable) {
                        STABLE_POLLS
                    } else {
                        REBALANCE_POLLS
                    };
                    self.delay = self.heartbeat / polls;

                    if self.last.as_ref() != Some(&document) {
                        self.last = Some(document);
                        return;
                    }
                }
                Ok(Err(error)) => self.log_failure(&error.to_string()),
                Err(_) => self.log_failure("timed out"),
            }
        }
    }

    async fn load(&self) -> Result<Option<Document>> {
        let group = self.store.poll_group(&self.group, self.heartbeat);
        Ok(group.await?.as_ref().map(watched_fields))
    }

    /// Throttles on a fixed key, because server errors quote the command and so differ each time.
    fn log_failure(&mut self, reason: &str) {
        self.delay = self.heartbeat;
        let group = &self.group;
        self.log_throttle.log("poll", |count| {
            tracing::debug!(
                group,
                reason,
                count,
                "failed to poll the membership, changes will be noticed at the next heartbeat"
            );
        });
    }
}

/// Returns the fields whose changes matter. Heartbeats leave them unchanged.
fn watched_fields(group: &Document) -> Document {
    let members: Vec<_> = codec::members(group)
        .map(|member| doc! { "ackedEpoch": member.get("ackedEpoch") })
        .collect();
    doc! { "protocol": group.get("protocol"), "epoch": group.get("epoch"), "members": members }
}

/// Returns `true` unless a rebalance is in progress. Affects only the polling rate.
fn is_stable(group: &Document) -> bool {
    if codec::protocol_version(group) != Ok(PROTOCOL_VERSION.into()) {
        return true;
    }

    let epoch = group.get("epoch");
    let members = group.get_array("members").map_or(&[][..], Vec::as_slice);
    members.iter().all(|member| {
        let member = member.as_document();
        member.is_some_and(|member| member.get("ackedEpoch") == epoch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_stable_once_all_ack_epoch() {
        let group = |acked: [i64; 2]| {
            let members = acked.map(|number| doc! { "ackedEpoch": { "number": number } });
            doc! { "protocol": PROTOCOL_VERSION, "epoch": { "number": 7_i64 }, "members": members.to_vec() }
        };
        assert!(is_stable(&group([7, 7])));
        assert!(!is_stable(&group([7, 6])));

        let mut created = group([7, 7]);
        created.insert("members", vec![doc! { "id": "creator" }]);
        assert!(!is_stable(&created));

        created.insert("protocol", PROTOCOL_VERSION + 1);
        assert!(
            is_stable(&created),
            "other protocol versions count as stable"
        );
    }
}
