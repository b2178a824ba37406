//! Classifies the replies to a batch. Performs no I/O.

use serde::Deserialize;
use toa_outbox_core::sink::{BatchError, Outcome};

use super::{capacity::DENIED_REMEDY, connection::NoReply};

/// A stream's reply to a message, `io.nats.jetstream.api.v1.pub_ack_response`.
#[derive(Deserialize)]
pub(super) struct Ack {
    stream: String,
    seq: u64,
    error: Option<ApiError>,
}

#[derive(Deserialize)]
struct ApiError {
    #[serde(default)]
    err_code: u32,
    #[serde(default)]
    description: String,
}

impl Ack {
    /// Returns `None` for the reply of a plain subscriber.
    pub(super) fn parse(reply: &[u8]) -> Option<Self> {
        let ack = serde_json::from_slice::<Self>(reply).ok();
        ack.filter(|ack| reply.starts_with(b"{") && !ack.stream.is_empty())
    }

    pub(super) fn is_stored(&self) -> bool {
        self.error.is_none() && self.seq > 0
    }

    /// Returns `true` if the stream calls the message a duplicate of one that it has not stored.
    /// A replicated stream of NATS 2.10 remembers the ids of the messages that it has refused.
    pub(super) fn is_id_blocked(&self) -> bool {
        self.error.is_none() && self.seq == 0
    }

    /// Maps this JetStream reply to the outcome of its message. Returns the reason as an error if
    /// the subject is unavailable for every message.
    ///
    /// `are_limits_denied` is `true` if our user may not read the stream's size limits, so that the
    /// message was sent without checking that it can ever fit.
    fn outcome(self, subject: &str, are_limits_denied: bool) -> Result<Outcome, String> {
        let stream = &self.stream;
        let Some(error) = &self.error else {
            // A stream numbers the messages that it stores from 1.
            return Ok(match self.seq {
                0 => Outcome::throttled(format!("stream {stream} has not stored it"), None),
                _ => Outcome::Delivered,
            });
        };

        let code = error.err_code;
        let description = &error.description;
        let reason = format!("stream {stream} refused the message: {description} ({code})");
        match code {
            // The body or the headers are too large.
            10054 | 10097 => Ok(Outcome::Reject(
                format!("{reason}; raise the limit for {subject}").into(),
            )),
            // A file stores no record above 32 MiB. NATS 2.10 says "message to large".
            10077 if description.ends_with(" large") => Ok(Outcome::Reject(reason.into())),
            // Without access to the limits, a full stream looks like a message that can never fit.
            10002 | 10077 if are_limits_denied => Ok(Outcome::throttled(
                format!("{reason}; to reject messages that can never fit, {DENIED_REMEDY}"),
                None,
            )),
            // The account, the server or the stream is full, the id is being replicated, or there
            // are too many requests. A failure to replicate has no code.
            10002 | 10023 | 10077 | 10158 | 10167 | 0 => Ok(Outcome::throttled(reason, None)),
            // The stream has no leader, is not the expected one, is sealed or is offline.
            10008 | 10060 | 10109 | 10118 => Err(reason),
            _ => Ok(Outcome::Retry(reason.into())),
        }
    }
}

/// Returns one outcome per reply, or an error if `subject` was unavailable for all of them.
///
/// `are_limits_denied` is `true` if our user may not read the stream's size limits.
pub(super) fn outcomes(
    subject: &str,
    replies: Vec<Result<Ack, NoReply>>,
    are_limits_denied: bool,
) -> Result<Vec<Outcome>, BatchError> {
    // `Ok` is the outcome of one message. `Err` says why the whole subject seems unavailable.
    let classify = |reply: Result<Ack, NoReply>| match reply {
        Ok(ack) => ack.outcome(subject, are_limits_denied),
        // The message exceeds what the stream could hold even if it were empty.
        Err(NoReply::Oversized(reason)) => Ok(Outcome::Reject(reason.into())),
        Err(error @ NoReply::UnknownLimits(_)) => Err(format!(
            "{error}; check that the cluster and the stream have a leader"
        )),
        // The message exceeds the server's `max_payload`.
        Err(error @ NoReply::TooLarge(_)) => Ok(Outcome::Reject(
            format!("cannot publish to {subject}: {error}; raise the limit").into(),
        )),
        // We did not send it, because our lease on the row ended.
        Err(error @ NoReply::Withheld) => Ok(Outcome::throttled(error.to_string(), None)),
        Err(NoReply::NoResponders) => {
            Err("no stream covers the subject, or it has no leader; create or repair it".into())
        }
        // The request timed out.
        Err(error @ NoReply::Silence(_)) => Err(format!(
            "{error}; check that a stream covers the subject, has a leader and does not set `no_ack`"
        )),
        Err(error @ NoReply::Denied) => Err(format!("{error}; allow the user to publish to it")),
        Err(NoReply::Closed(reason)) => Err(reason),
    };

    let results: Vec<_> = replies.into_iter().map(classify).collect();
    if let Some(Err(reason)) = results.first()
        && results.iter().all(Result::is_err)
    {
        return Err(BatchError::unavailable(reason));
    }

    // Some messages have an outcome, so the batch cannot fail as a whole. The others are retried
    // without counting an attempt.
    let throttle = |reason| Outcome::throttled(reason, None);
    Ok(results
        .into_iter()
        .map(|result| result.unwrap_or_else(throttle))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(replies: &[&str]) -> Result<Vec<Outcome>, BatchError> {
        let parse = |reply: &&str| Ack::parse(reply.as_bytes()).ok_or(NoReply::NoResponders);
        outcomes("a.b", replies.iter().map(parse).collect(), false)
    }

    #[test]
    fn only_a_stored_message_is_delivered() {
        let stored = r#"{"stream":"s","seq":1}"#;
        let duplicate = r#"{"stream":"s","seq":1,"duplicate":true}"#;
        let delivered = Ok(vec![Outcome::Delivered; 2]);
        assert_eq!(classify(&[stored, duplicate]), delivered);

        for reply in [
            r#"{"stream":"s","seq":0,"duplicate":true}"#,
            r#"{"stream":"","seq":1}"#,
            r#"{"seq":1}"#,
            r#"["s",1,null]"#,
            "+OK",
            "",
        ] {
            let outcomes = classify(&[stored, reply]).unwrap();
            let is_kept = matches!(
                outcomes[..],
                [Outcome::Delivered, Outcome::Throttled { .. }]
            );
            assert!(is_kept, "{reply}: {outcomes:?}");
        }
    }

    #[test]
    fn errors_are_classified_by_code() {
        let classify = |code| {
            let reply = format!(r#"{{"error":{{"err_code":{code}}},"stream":"s","seq":0}}"#);
            classify(&[&reply]).map(|mut outcomes| outcomes.remove(0))
        };
        for code in [10002, 10023, 10077, 10158, 10167] {
            assert!(matches!(classify(code), Ok(Outcome::Throttled { .. })));
        }
        for code in [10054, 10097] {
            assert!(matches!(classify(code), Ok(Outcome::Reject(_))));
        }
        for code in [10008, 10060] {
            assert!(matches!(classify(code), Err(BatchError::Unavailable(_))));
        }
        assert!(matches!(classify(10999), Ok(Outcome::Retry(_))));
    }
}
