//! Finds the messages that a stream could not keep even if it were empty.
//!
//! This must happen before they are published. With `discard: old`, a stream acknowledges such a
//! message, and then deletes it along with all others. With `discard: new`, or at the limit of the
//! account, the refusal is the same as that of a stream that is merely full.

use std::{sync::Mutex, time::Duration};

use async_nats::HeaderMap;
use futures::join;
use serde_json::{Value, json};
use toa_outbox_core::{
    model::sink::{HealthIssue, IssueScope},
    telemetry::log::LogThrottle,
    util::lock::lock,
};
use tokio::time::Instant;

use super::{
    connection::{Connection, NoReply},
    encoder::overlap,
};

/// How long limits are cached, and so how long a lowered one may go unnoticed.
const TTL: Duration = Duration::from_secs(2);

/// How long a denial to read the limits is cached. The server logs each one.
const DENIAL_TTL: Duration = Duration::from_secs(30);

/// What a record takes besides its subject, headers and body.
const FILE_OVERHEAD: u64 = 34;
const MEMORY_OVERHEAD: u64 = 16;

/// The JetStream error for a cluster without a leader.
const UNAVAILABLE: u64 = 10008;

const DENIED: &str = "cannot read the limits of NATS streams, so a message that is larger than its \
                      stream would block or erase it";

pub(super) const DENIED_REMEDY: &str =
    "allow the user to publish to $JS.API.STREAM.LIST, or set the stream's `max_msg_size`";

/// Returns the size of a message's subject, headers and body.
pub(super) fn size(subject: &str, headers: &HeaderMap, body: &[u8]) -> u64 {
    let mut size = subject.len() + "NATS/1.0\r\n\r\n".len() + body.len();
    for (name, values) in headers.iter() {
        let name: &str = name.as_ref();
        for value in values {
            size += name.len() + ": \r\n".len() + value.as_str().len();
        }
    }
    size as u64
}

/// The tightest limit on what an empty stream keeps.
#[derive(Clone, Debug)]
pub(super) struct Capacity {
    stream: String,
    /// Names the limit.
    setting: String,
    limit: u64,
    /// What a message takes of the limit, besides its [`size`].
    overhead: u64,
}

impl Capacity {
    /// Finds the tightest limit on the bytes that a stream can hold, from the stream's `config` and
    /// the `account`'s reply to `$JS.API.INFO`, which may be null.
    fn new(config: &Value, account: &Value) -> Self {
        // `storage` is the word for this kind of storage in the names of the account's limits.
        let (storage, overhead) = match config["storage"].as_str() {
            Some("memory") => ("memory", MEMORY_OVERHEAD),
            _ => ("storage", FILE_OVERHEAD),
        };

        let replicas = config["num_replicas"].as_u64().unwrap_or(1).max(1);
        // An account has either limits per tier, such as `R3` for streams with three replicas, or
        // one set of limits. A tier counts each byte once, and the latter once per replica.
        let (account, copies) = match &account["tiers"][format!("R{replicas}")] {
            Value::Null => (&account["limits"], replicas),
            tier => (&tier["limits"], 1),
        };

        // Zero and -1 mean no limit.
        let positive = |limit: &Value| limit.as_u64().filter(|&limit| limit > 0);
        let mut max_bytes = positive(&config["max_bytes"]).unwrap_or(u64::MAX);
        if config["discard"] == "new" {
            // NATS 2.10 refuses a message that would fill the stream exactly.
            max_bytes -= 1;
        }

        let mut tightest = (max_bytes, "the stream's `max_bytes`".to_owned());
        for name in [
            format!("max_{storage}"),
            format!("{storage}_max_stream_bytes"),
        ] {
            if let Some(limit) = positive(&account[&name]) {
                tightest = tightest.min((limit / copies, format!("the account's `{name}`")));
            }
        }

        // A transform lengthens the stored subject by at most its own length.
        let transform = config["subject_transform"]["dest"].as_str();
        let (limit, setting) = tightest;
        Self {
            stream: config["name"].as_str().unwrap_or_default().to_owned(),
            setting,
            limit,
            overhead: overhead + transform.map_or(0, str::len) as u64,
        }
    }

    fn max_size(&self) -> u64 {
        self.limit.saturating_sub(self.overhead)
    }

    /// Fails if a message of this [`size`] can never be kept.
    pub(super) fn check(&self, size: u64) -> Result<(), NoReply> {
        if size <= self.max_size() {
            return Ok(());
        }
        Err(NoReply::Oversized(format!(
            "the message is too large for stream {}: it takes {} bytes with its headers, and the \
             whole stream holds {}; raise {}",
            self.stream,
            size + self.overhead,
            self.limit,
            self.setting,
        )))
    }
}

/// The capacities of the streams that a sink publishes to.
#[derive(Default)]
pub(super) struct Capacities(Mutex<State>);

#[derive(Default)]
struct State {
    streams: Vec<Stream>,
    /// When the user was last denied the list of streams.
    denied_at: Option<Instant>,
    log_throttle: LogThrottle,
}

struct Stream {
    subjects: Vec<String>,
    capacity: Capacity,
    /// Larger messages cause a new lookup. So no cached limit rejects a message, and a limit that
    /// was lowered is noticed at once, unless it no longer fits the usual messages.
    usual_size: u64,
    read_at: Instant,
}

impl Stream {
    fn covers(&self, subject: &str) -> bool {
        self.subjects
            .iter()
            .any(|pattern| overlap(pattern, subject))
    }
}

impl Capacities {
    /// Returns `true` if the user may not read the limits.
    pub(super) fn is_denied(&self) -> bool {
        lock(&self.0).denied_at.is_some()
    }

    pub(super) fn health_issue(&self) -> Option<HealthIssue> {
        self.is_denied().then(|| HealthIssue {
            scope: IssueScope::Limits,
            reason: format!("{DENIED}; the user may not publish to $JS.API.STREAM.LIST").into(),
        })
    }

    /// Returns the capacity to check messages of up to `size` against. `None` means that they fit,
    /// or that this user cannot see the stream.
    ///
    /// # Errors
    ///
    /// Fails if the connection closes, or if JetStream cannot tell the limits for the time being.
    pub(super) async fn get(
        &self,
        connection: &Connection,
        subject: &str,
        size: u64,
    ) -> Result<Option<Capacity>, NoReply> {
        // No lookup is needed if the cache is fresh and shows that `size` fits, or if a lookup was
        // denied recently.
        if !lock(&self.0).begin_lookup(subject, size) {
            return Ok(None);
        }

        let result = look_up(connection, subject).await;
        let state = &mut *lock(&self.0);
        match result {
            Ok(found) => Ok(state.update(subject, size, found)),
            // Our user lacks the permission to list streams. Warn, and send without the check.
            Err(NoReply::Denied) => {
                state.denied_at = Some(Instant::now());
                state.log_throttle.log("denied", |count| {
                    tracing::warn!(subject, count, "{DENIED}; {DENIED_REMEDY}");
                });
                Ok(None)
            }
            // A stream keeps working while the cluster elects the leader that serves the API, so
            // fall back on the cached limits.
            Err(error @ NoReply::UnknownLimits(_)) => {
                let stream = state.streams.iter().find(|stream| stream.covers(subject));
                stream
                    .map(|stream| Some(stream.capacity.clone()))
                    .ok_or(error)
            }
            Err(error) => Err(error),
        }
    }
}

impl State {
    /// Returns `true` if the caller has to read the limits. While it renews an expired entry, other
    /// callers keep using that.
    fn begin_lookup(&mut self, subject: &str, size: u64) -> bool {
        if self.denied_at.is_some_and(|at| at.elapsed() < DENIAL_TTL) {
            return false;
        }

        let Some(stream) = self
            .streams
            .iter_mut()
            .find(|stream| stream.covers(subject))
        else {
            return true;
        };

        let is_expired = stream.read_at.elapsed() >= TTL;
        if is_expired {
            stream.read_at = Instant::now();
        }
        is_expired || size > stream.usual_size
    }

    /// Replaces the cached stream for `subject` with the one that was `found`. A subject without a
    /// stream is not cached, because the next message may find one.
    fn update(&mut self, subject: &str, size: u64, found: Option<Found>) -> Option<Capacity> {
        self.denied_at = None;
        let name = found.as_ref().map(|(_, capacity)| &capacity.stream);
        let is_replaced =
            |stream: &mut Stream| stream.covers(subject) || Some(&stream.capacity.stream) == name;
        let replaced = self.streams.extract_if(.., is_replaced);
        let usual_size = replaced.map(|stream| stream.usual_size).max().unwrap_or(0);

        let (subjects, capacity) = found?;
        let usual_size = usual_size.max(size.next_power_of_two());
        self.streams.push(Stream {
            subjects,
            usual_size: usual_size.min(capacity.max_size()),
            capacity: capacity.clone(),
            read_at: Instant::now(),
        });
        Some(capacity)
    }
}

/// The subjects of a stream, and its capacity.
type Found = (Vec<String>, Capacity);

/// Returns `None` if there is no stream for `subject`, or it is in another account or domain.
async fn look_up(connection: &Connection, subject: &str) -> Result<Option<Found>, NoReply> {
    let (list, account) = join!(
        connection.call("STREAM.LIST", json!({ "subject": subject })),
        // The account's limits refuse messages without harm, so they may stay unknown.
        connection.call("INFO", Value::Null),
    );
    let list = match list {
        Err(error @ NoReply::Silence(_)) if connection.has_jetstream() => {
            return Err(NoReply::UnknownLimits(error.to_string()));
        }
        Err(NoReply::Silence(_) | NoReply::NoResponders) => return Ok(None),
        list => list?,
    };

    if list["error"]["err_code"] == UNAVAILABLE || !list["missing"][0].is_null() {
        return Err(NoReply::UnknownLimits("JetStream is unavailable".into()));
    }

    let config = &list["streams"][0]["config"];
    let subjects = serde_json::from_value(config["subjects"].clone()).ok();
    Ok(subjects.map(|subjects| {
        (
            subjects,
            Capacity::new(config, &account.unwrap_or_default()),
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_without_a_tier_are_shared_by_replicas() {
        let config = json!({ "storage": "memory", "num_replicas": 3, "max_bytes": -1 });
        let limits = json!({ "limits": { "max_memory": 9000, "max_storage": 10 } });
        assert_eq!(Capacity::new(&config, &limits).limit, 3000);
        let tiers = json!({ "limits": { "max_memory": 0 }, "tiers": { "R3": limits } });
        assert_eq!(Capacity::new(&config, &tiers).limit, 9000);
        assert_eq!(Capacity::new(&config, &Value::Null).limit, u64::MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn usual_messages_share_one_lookup_per_stream() {
        let mut state = State::default();
        assert!(state.begin_lookup("a.b", 300));
        let capacity = Capacity::new(&json!({ "name": "a" }), &Value::Null);
        state.update("a.b", 300, Some((vec!["a.>".into()], capacity)));

        assert!(!state.begin_lookup("a.c", 400));
        assert!(state.begin_lookup("a.c", 4000) && state.begin_lookup("b.c", 400));

        tokio::time::advance(TTL).await;
        assert!(state.begin_lookup("a.c", 400) && !state.begin_lookup("a.c", 400));
    }
}
