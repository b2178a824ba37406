//! A look at the document every now and then, which says when it is worth asking by a write. It proves nothing: without it
//! everything takes up to a beat longer.
//!
//! Not a change stream, which would tell at once: for that the server reads the whole of its oplog, for each replica and for
//! each of these streams. Beside a busy outbox it examined as much again for that as for the rows. To find one document by its id
//! takes next to nothing.

use std::time::Duration;

use bson::{Document, doc};
use futures::{Stream, stream};
use mongodb::Collection;

use super::codec;
use crate::{membership::PROTOCOL_VERSION, store::primary, telemetry::log::LogThrottle};

/// Looks within a beat, while all members agree.
const STABLE_POLLS: u32 = 4;

/// While they do not: what one does the others wait for.
const REBALANCE_POLLS: u32 = 40;

/// Yields with the first look, and whenever the document has changed since the last by more than a beat, which alone is no
/// news.
pub(crate) fn watch(
    collection: Collection<Document>,
    group: String,
    heartbeat: Duration,
) -> impl Stream<Item = ()> {
    let watcher = GroupWatcher {
        collection,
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
    collection: Collection<Document>,
    group: String,
    heartbeat: Duration,
    /// What was seen last; the inner one is none while there is no such document.
    last: Option<Option<Document>>,
    /// Until the next look.
    delay: Duration,
    log_throttle: LogThrottle,
}

impl GroupWatcher {
    async fn changed(&mut self) {
        loop {
            tokio::time::sleep(self.delay).await;
            // Long enough for a server that is slow; it gives up first.
            let result = tokio::time::timeout(self.heartbeat * 2, self.load()).await;
            match result {
                Ok(Ok(document)) => {
                    let is_stable = document.as_ref().is_none_or(is_stable);
                    self.delay = self.heartbeat
                        / if is_stable {
                            STABLE_POLLS
                        } else {
                            REBALANCE_POLLS
                        };
                    if self.last.as_ref() != Some(&document) {
                        self.last = Some(document);
                        return;
                    }
                }
                Ok(Err(error)) => self.log_failure(&error.kind.to_string()),
                Err(_) => self.log_failure("no answer in time"),
            }
        }
    }

    async fn load(&self) -> mongodb::error::Result<Option<Document>> {
        self.collection
            .find_one(doc! { "_id": &self.group })
            .projection(doc! { "members.beat": 0 })
            .max_time(self.heartbeat)
            .selection_criteria(primary())
            .await
    }

    /// The server quotes the command, which is another each time.
    fn log_failure(&mut self, reason: &str) {
        self.delay = self.heartbeat;
        let group = &self.group;
        self.log_throttle.log("look", |count| {
            tracing::debug!(
                group,
                reason,
                count,
                "cannot look at the group; its changes are seen with the next beat"
            );
        });
    }
}

/// Whether nothing is to be waited for: every member has seen the epoch, or the group is of another protocol. Only the pace
/// depends on it.
fn is_stable(group: &Document) -> bool {
    if codec::protocol_version(group) != Ok(PROTOCOL_VERSION.into()) {
        return true;
    }
    let epoch = group.get("epoch");
    let members = group.get_array("members").map_or(&[][..], Vec::as_slice);
    members.iter().all(|member| {
        let member = member.as_document();
        member.is_some_and(|member| member.get("seen") == epoch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_stable_once_all_ack_epoch() {
        let group = |acked: [i64; 2]| {
            let members = acked.map(|number| doc! { "seen": { "number": number } });
            doc! { "protocol": PROTOCOL_VERSION, "epoch": { "number": 7_i64 }, "members": members.to_vec() }
        };
        assert!(is_stable(&group([7, 7])));
        assert!(!is_stable(&group([7, 6])));
        let mut created = group([7, 7]);
        created.insert("members", vec![doc! { "id": "without seen" }]);
        assert!(!is_stable(&created));
        created.insert("protocol", PROTOCOL_VERSION + 1);
        assert!(is_stable(&created), "of another protocol");
    }
}
